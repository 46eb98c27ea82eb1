"""A daemon with limited memory that records the pauses of its event loop, and the clients that load it."""

import os
import re
import select
import signal
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from peernode.admin.method_needs import METHOD_NEEDS

from ...e2e.access.users import add_user
from ...e2e.harness.daemons import daemons_in
from ...e2e.harness.patched_daemon import ONE_GIB, patched
from ...e2e.http.http_client import HttpClient
from ...e2e.redis.resp import RespClient, encode
from ...e2e.redis.servers import free_port
from ...waiting import DEADLINE_S
from .cases import AUTHORIZATION, OWN_ADDRESS, Case, call

CALLERS = ("anonymous", "guest", "admin")
"""A client without a login, a user without grants, and a user with all grants."""
GRANTS = (
    "admin --all-keyspaces",
    "admin --status",
    "write --topics ''",
    "write --cache ''",
    "write --scripts",
)
IDLE_S = 0.1
"""A request may wait for hours. It is abandoned if the daemon has been idle for this long."""

RECORD_PAUSES = """
import os, time, trio
from peernode.runtime.keepalives import Keepalives

class Pauses(trio.abc.Instrument):
    started_s = heard_s = silence_s = 0.0

    def after_io_wait(self, timeout):
        self.started_s = self.heard_s = time.thread_time()
        self.silence_s = 0.0

    def on_keepalive(self):
        self.silence_s = max(self.silence_s, time.thread_time() - self.heard_s)
        self.heard_s = time.thread_time()

    def before_io_wait(self, timeout):
        self.on_keepalive()
        if self.heard_s - self.started_s > 0.002:
            with open(%r, "a") as file:
                print(self.heard_s - self.started_s, self.silence_s, file=file)

pauses, run, send = Pauses(), trio.run, Keepalives.send
trio.run = lambda *arguments, **options: run(*arguments, **options, instruments=[pauses])
Keepalives.send = lambda self: (pauses.on_keepalive(), send(self))[1]
"""


class Pause(NamedTuple):
    """CPU times of the main thread. Votes wait for `loop_s`, and peers hear nothing for `silence_s`."""

    loop_s: float
    silence_s: float


class MeasuredNode:
    """Sends cases to a daemon that requires a login on all its ports."""

    def __init__(self, home: Path, stack: ExitStack) -> None:
        path = home / "pauses"
        self._pauses = stack.enter_context(path.open("w+"))
        web = HttpClient(stack.enter_context(daemons_in(home))("a"))
        self._ports = {"http": web.port, "redis": free_port()}
        prefix = patched(ONE_GIB + RECORD_PAUSES % str(path))
        self.daemon = web.start("--require-user", "--redis", str(self._ports["redis"]), prefix=prefix).daemon
        self._owner = stack.enter_context(self.daemon.connect())
        self._passwords = {
            "guest": add_user(self._owner, "guest"),
            "admin": add_user(self._owner, "admin", *GRANTS),
        }
        add_user(self._owner, "k0")
        self._settle()

    @property
    def peak_mib(self) -> int:
        status = Path(f"/proc/{self.daemon.pid}/status").read_text()
        return int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) >> 10

    def send(self, case: Case, request: bytes, caller: str) -> tuple[Pause, bytes]:
        """Return the longest pause that a request causes, and the beginning of its response, if there is one."""
        if case.frontend == "http" and caller in self._passwords:
            header = f"Authorization: Bearer {self._passwords[caller]}\r\n"
            request = request.replace(AUTHORIZATION, header.encode(), 1)
        host, _, port = self.daemon.address.rpartition(":")
        request = request.replace(OWN_ADDRESS.encode(), f"{host}:{int(port):05}".encode())
        with ExitStack() as stack:
            opened = [stack.enter_context(self._connect(case, caller)) for _ in range(case.connections)]
            self._send_together(opened, request)
            responses = [self._receive(sock) for sock in opened]
            pauses = self._settle()
        pauses += self._settle()
        if case.target == "keyspace.create":  # the replicas of many shards would slow down later cases
            for keyspace in self._owner.keyspaces():
                if keyspace.get("placement"):
                    self._owner.call("keyspace.drop", name=keyspace["name"], id=keyspace["id"], purge=True)
            self._settle()
        if case.frontend == "redis" and caller == "admin":
            with RespClient(self._ports["redis"]) as redis:
                redis.ask(("AUTH", caller, self._passwords[caller]), ("FLUSHALL",))
            self._settle()
        return Pause(*map(max, zip(Pause(0, 0), *pauses, strict=True))) if pauses else Pause(0, 0), responses[
            0
        ]

    def _send_together(self, opened: list[socket.socket], request: bytes) -> None:
        """Send a request on each connection. Several become complete at once, while the daemon is stopped."""
        if len(opened) == 1:
            with suppress(ConnectionError):  # the daemon may refuse a request before its end
                opened[0].sendall(request)
            return
        for sock in opened:
            with suppress(ConnectionError):
                sock.sendall(request[:-1])
            self._owner.call("auth.whoami")  # the HTTP port accepts one connection per pass of the loop
        os.kill(self.daemon.pid, signal.SIGSTOP)
        for sock in opened:
            with suppress(ConnectionError):
                sock.sendall(request[-1:])
        os.kill(self.daemon.pid, signal.SIGCONT)

    @contextmanager
    def _connect(self, case: Case, caller: str) -> Iterator[socket.socket]:
        port, password = self._ports.get(case.frontend), self._passwords.get(caller)
        with socket.socket(socket.AF_INET if port else socket.AF_UNIX) as sock:
            sock.settimeout(DEADLINE_S)
            sock.connect(("127.0.0.1", port) if port else str(self.daemon.directory / "sock"))
            needs_owner = caller == "admin" and case.target not in METHOD_NEEDS
            if case.frontend == "socket" and not needs_owner:
                # This process owns the socket, and loses those rights only by trying to log in.
                sock.sendall(call("auth.login", {"password": password or "wrong"}))
                assert sock.recv(1 << 16)
            elif case.frontend == "redis" and password:
                sock.sendall(encode(("AUTH", caller, password)))
                assert sock.recv(100) == b"+OK\r\n"
            yield sock

    def _receive(self, sock: socket.socket) -> bytes:
        poll, ticks = select.poll(), -2
        poll.register(sock, select.POLLIN)
        deadline_s = time.monotonic() + 3 * DEADLINE_S
        while not poll.poll(IDLE_S * 1000):
            if time.monotonic() > deadline_s:
                raise TimeoutError("the daemon stays busy, and does not respond")
            self._owner.call("auth.whoami")
            previous, ticks = ticks, self._cpu_ticks()
            if ticks - previous < 2:
                return b""
        with suppress(ConnectionError):
            return sock.recv(1 << 16)
        return b""

    def _cpu_ticks(self) -> int:
        return sum(map(int, Path(f"/proc/{self.daemon.pid}/stat").read_text().split()[13:15]))

    def _settle(self) -> list[Pause]:
        """Wait until the daemon has finished its work, and return the pauses since the last call."""
        pauses: list[Pause] = []
        for _ in range(20):
            self._owner.call("auth.whoami")
            self._owner.call("auth.whoami")
            if not (lines := self._pauses.readlines()):
                break
            pauses += [Pause(*map(float, line.split())) for line in lines]
        return pauses
