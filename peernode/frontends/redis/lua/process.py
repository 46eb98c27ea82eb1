"""The daemon's side of Lua scripting. Starts the worker process on first use, and again after it has exited."""

import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any

import msgpack
import msgspec

from ....limits import KEEPALIVE_INTERVAL_S, RECEIVE_BYTES_MAX, REQUEST_CPU_S
from ..request_budget import OUT_OF_TIME, RequestBudget, RequestStopped
from ..resp.encoder import CommandError
from . import CALL, COMPILE, COMPILED_MAX, MESSAGE_BYTES_MAX, RUN, STOPPED
from .bytecode import Bytecode
from .evaluator import Evaluator

RESPONSE_TIMEOUT_S = 30.0
"""The wall-clock timeout for a response from the Lua worker.

It catches a worker that is suspended or gets no CPU time.
"""
CRASHED = "the script crashed Lua by nesting too deeply or using too much memory"

EVALUATES_IN_DAEMON = True
"""Tests turn this off, to compare the results of the evaluator with those of Lua alone."""

CHECK_ONLY = 0
"""Sent instead of a RESP version when a script only asks whether its user may run a command."""

CommandCallback = Callable[[list[bytes], int], bytes]
"""A function that executes a command for a script.

It takes the arguments and the RESP version, and returns the encoded reply.
"""


class LuaRunner:
    """Compiles scripts in the Lua worker process, and runs them there unless the `Evaluator` can finish them.

    Calls block until the worker responds. They raise `CommandError` on failure, or `RequestStopped` if a limit is
    exceeded.
    """

    def __init__(self, budget: RequestBudget) -> None:
        self._budget = budget
        self._worker: LuaProcess | None = None

    def compile(self, sha: bytes, text: bytes) -> None:
        if error := self._request(self._worker_for(sha), sha, (COMPILE, sha, text), lambda *_: b""):
            raise CommandError(error.decode(errors="surrogateescape"))

    def run(
        self,
        sha: bytes,
        text: bytes,
        keys: list[bytes],
        argv: list[bytes],
        protocol: int,
        call: CommandCallback,
    ) -> bytes:
        def call_in_time(arguments: list[bytes]) -> bytes:
            reply = call(arguments, 2)
            self._remaining_s()
            return reply

        worker, evaluator = self._worker_for(sha), Evaluator(call_in_time)
        bytecode = worker.compiled.get(sha) if EVALUATES_IN_DAEMON else None
        if bytecode and (reply := evaluator.run(bytecode, keys, argv, protocol)):
            return reply
        source = None if sha in worker.compiled else text
        return self._request(worker, sha, (RUN, sha, source, keys, argv, protocol, evaluator.executed), call)

    def close(self) -> None:
        if self._worker is not None:
            self._worker.kill()
            self._worker = None

    def _worker_for(self, sha: bytes) -> LuaProcess:
        """Return a worker that can run a script. Raises `RequestStopped` if the request has no time left for it."""
        self._remaining_s()
        if self._worker is not None and not self._worker.can_run(sha):
            self.close()
        self._worker = self._worker or LuaProcess(self._budget.keep_alive)
        return self._worker

    def _request(
        self, worker: LuaProcess, sha: bytes, request: tuple[object, ...], call: CommandCallback
    ) -> bytes:
        try:
            kind, *payload = self._exchange(worker, request)
            while kind == CALL:
                reply = call(*payload)
                kind, *payload = self._exchange(worker, (reply,))
            if kind == STOPPED:
                raise RequestStopped(payload[0])
        except RequestStopped:
            self.close()
            raise
        reply, is_compiled, bytecode = payload
        if is_compiled and sha not in worker.compiled:
            worker.compiled[sha] = bytecode and Bytecode(*bytecode)
        return bytes(reply)

    def _exchange(self, worker: LuaProcess, message: tuple[object, ...]) -> Any:
        """Send a message to the worker, charge its CPU time to the request, and return its response.

        If the worker fails, all of the remaining time is charged.
        """
        remaining_s = self._remaining_s()
        self._budget.lua_s += remaining_s
        used_s, *payload = worker.exchange((remaining_s, *message))
        self._budget.lua_s += used_s - remaining_s
        return payload

    def _remaining_s(self) -> float:
        """Return the script's remaining CPU time, which the daemon and the worker share.

        Raises `RequestStopped` if no time remains.
        """
        budget = self._budget
        remaining_s = budget.remaining_s - budget.lua_s if budget.is_active else REQUEST_CPU_S
        if remaining_s <= 0:
            raise RequestStopped(OUT_OF_TIME)
        budget.checkpoint()
        return remaining_s


class LuaProcess:
    """The daemon's handle on the Lua worker process.

    `on_wait` is called periodically while the daemon waits for the worker. `exchange` raises `RequestStopped` if
    the worker dies, times out or sends too much.
    """

    def __init__(self, on_wait: Callable[[], None]) -> None:
        self.compiled: dict[bytes, Bytecode | None] = {}
        """The SHA-1 of each script that the worker has compiled, and its bytecode if the script is short."""
        self._on_wait = on_wait
        self._messages = msgpack.Unpacker(max_buffer_size=MESSAGE_BYTES_MAX)
        try:
            self._socket, worker_socket = socket.socketpair()
            with worker_socket:
                command = [sys.executable, "-P", "-m", f"{__package__}.worker"]
                self._process = subprocess.Popen(
                    command, stdin=worker_socket.fileno(), stdout=subprocess.DEVNULL, start_new_session=True
                )
        except OSError as error:
            raise CommandError(f"ERR Lua cannot be started: {error.strerror}") from None
        self._socket.settimeout(KEEPALIVE_INTERVAL_S)

    def can_run(self, sha: bytes) -> bool:
        """Return whether the worker is alive, and has compiled the script or has capacity to compile it."""
        return self._process.poll() is None and (sha in self.compiled or len(self.compiled) < COMPILED_MAX)

    def exchange(self, message: object) -> Any:
        unsent = memoryview(msgspec.msgpack.encode(message))
        deadline_s = time.monotonic() + RESPONSE_TIMEOUT_S
        while time.monotonic() < deadline_s:
            try:
                while unsent:
                    self._on_wait()
                    unsent = unsent[self._socket.send(unsent) :]
                return self._receive()
            except TimeoutError:
                self._on_wait()
            except msgpack.BufferFull:
                raise RequestStopped(
                    f"the script sent more than {MESSAGE_BYTES_MAX >> 20} MiB at once"
                ) from None
            except ConnectionError:
                raise RequestStopped(OUT_OF_TIME if self.kill() == -signal.SIGPROF else CRASHED) from None
        raise RequestStopped(
            f"the Lua process did not answer within {RESPONSE_TIMEOUT_S} s; the machine may be overloaded"
        )

    def kill(self) -> int:
        self._socket.close()
        self._process.kill()
        return self._process.wait()

    def _receive(self) -> Any:
        while chunk := self._socket.recv(RECEIVE_BYTES_MAX):
            self._messages.feed(chunk)
            for message in self._messages:
                return message
            self._on_wait()
        raise ConnectionResetError
