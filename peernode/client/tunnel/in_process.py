"""Tunnels that run inside an application, in one trio thread per process.

They serve blocking, asyncio and trio clients alike. Clients connect through socket pairs, so no socket file is left
behind, however the process exits.
"""

import atexit
import shutil
import socket
import tempfile
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path
from threading import TIMEOUT_MAX, Event

import trio

from ...system.signal_safe_lock import SignalSafeLock
from ...system.unix_listener import open_listener
from ..errors import NoDaemon
from ..transport.confinement import check_ticket_cluster
from ..transport.connection import CONNECT_RETRY_S
from ..transport.fork_safety import BackgroundThread, OwnedSocket, PerProcess, this_process
from ..transport.login import Password
from ..transport.virtual_socket_paths import TUNNELS
from .client_certificate import Credential, credential_for_sync, read_ticket
from .member_addresses import follow_members
from .tunnel import forward_connection, serve

TunnelTask = Callable[[], Awaitable[None]]

TUNNEL_PATHS: dict[tuple[str, str | None], Path] = {}
"""The virtual tunnel path for each (ticket, member address).

Entries are never removed, because subscriptions may outlive their client.
"""
REDEMPTIONS: PerProcess[dict[str, Future[Credential]]] = PerProcess(dict)
"""The latest attempt of lazy clients to redeem each ticket. `REDEMPTION_LOCK` guards it."""
REDEMPTION_LOCK = PerProcess(SignalSafeLock)
THREADS: PerProcess[list[TunnelThread]] = PerProcess(list)
"""The last one serves the tunnels. The others are kept, because collecting one would close its descriptor numbers."""
THREADS_LOCK = PerProcess(SignalSafeLock)


def path_for(
    ticket: str, address: str | None, password: Password = None, wait_s: float | None = None
) -> Path:
    """Return the virtual path of a tunnel to the cluster of `ticket`, or to its member at `address`.

    The tunnel is created on first use. It needs `password` only to list the members, because clients log in
    themselves. `wait_s` limits the wait for the ticket to be redeemed. Raises `PeernodeError`.
    """
    if (ticket, address) not in TUNNEL_PATHS:
        credential = credential_for_sync(ticket) if wait_s is None else redeem_within(ticket, wait_s)
        name = f"ticket:{read_ticket(ticket).ticket_id.hex()}"
        path = Path(name if address is None else f"{address} by {name}")
        TUNNELS.setdefault(
            path, InProcessTunnel(credential if address is None else credential.pinned_to(address))
        )
        TUNNEL_PATHS[ticket, address] = path
    if password is not None and isinstance(tunnel := TUNNELS[TUNNEL_PATHS[ticket, address]], InProcessTunnel):
        tunnel.password = password
    return TUNNEL_PATHS[ticket, address]


def redeem_within(ticket: str, wait_s: float) -> Credential:
    """Redeem `ticket` in a thread, which all callers share, and which continues after `wait_s`.

    Members that drop packets take seconds each, which no request of a server should wait for. Raises `PeernodeError`.
    """
    with REDEMPTION_LOCK():
        redemption = REDEMPTIONS().get(ticket)
        if redemption is None or (redemption.done() and redemption.exception()):
            executor = ThreadPoolExecutor(1)
            redemption = REDEMPTIONS()[ticket] = executor.submit(credential_for_sync, ticket)
            executor.shutdown(wait=False)
    if not wait([redemption], min(wait_s, TIMEOUT_MAX)).done:
        text = f"no member has accepted the ticket within {wait_s:g} s"
        raise NoDaemon(text, hint="check that a member is running, and accepts connections from this machine")
    return redemption.result()


class InProcessTunnel:
    """A tunnel to a remote cluster or member, served by a background thread of the application."""

    def __init__(self, credential: Credential) -> None:
        self._credential = credential
        self.password: Password = None
        self._connections: dict[object, dict[socket.socket, trio.CancelScope]] = defaultdict(dict)
        """The open connections of each thread, mapped to the cancel scope of its `_follow_members`."""
        self._file = PerProcess(self._open_file)

    def connect(self) -> socket.socket:
        check_ticket_cluster(self._credential.cluster)
        client_end, tunnel_end = (OwnedSocket(end.detach()) for end in socket.socketpair())
        start_soon(partial(self._forward, tunnel_end))
        return client_end

    def socket_file(self) -> Path:
        return self._file()

    async def _forward(self, tunnel_end: OwnedSocket) -> None:
        """Forward one client connection to a member until it closes.

        Member addresses are tracked only while a connection is open, so an application that has closed all its
        clients makes no dials.
        """
        if not tunnel_end.is_owned():
            return
        connections = self._connections[trio.lowlevel.current_trio_token()]
        if (follow_scope := next(iter(connections.values()), None)) is None:
            start_soon(partial(self._follow_members, follow_scope := trio.CancelScope()))
        connections[tunnel_end] = follow_scope
        await forward_connection(self._credential, socket.socket(fileno=tunnel_end.detach()))
        del connections[tunnel_end]
        if not connections:
            follow_scope.cancel()

    async def _follow_members(self, follow_scope: trio.CancelScope) -> None:
        with follow_scope:
            await follow_members(self._credential, self.password)

    def _open_file(self) -> Path:
        directory, owner = tempfile.mkdtemp(prefix="peernode-"), this_process()

        @atexit.register
        def remove() -> None:
            if owner == this_process():
                shutil.rmtree(directory, ignore_errors=True)

        listener = OwnedSocket(open_listener(Path(directory, "sock")).detach())
        listener.setblocking(False)
        start_soon(partial(serve, self._credential, listener))
        return Path(directory, "sock")


class TunnelThread(trio.abc.Instrument):
    """The thread that runs the tasks of all tunnels, until the application closes all descriptors.

    It then halts for good, because trio would use their numbers even to clean up.
    """

    def __init__(self) -> None:
        self.canary = OwnedSocket()
        """Is closed together with trio's descriptors, or when the thread ends."""
        self.start_task: Callable[[TunnelTask], None] | None = None
        """A thread-safe function that starts a task, or None while the thread is starting."""
        BackgroundThread(self._run).ensure_started()

    def before_io_wait(self, timeout: float) -> None:
        if not self.canary.is_owned():
            Event().wait()

    after_io_wait = before_io_wait

    def _run(self, _: object) -> None:
        with self.canary:
            trio.run(self._serve, instruments=[self])

    async def _serve(self) -> None:
        async with trio.open_nursery() as nursery:
            token = trio.lowlevel.current_trio_token()
            self.start_task = lambda work: token.run_sync_soon(nursery.start_soon, work)
            await trio.sleep_forever()


def start_soon(work: TunnelTask) -> None:
    """Start `work` as a task in this process's tunnel thread."""
    while (start_task := working_thread().start_task) is None:
        time.sleep(CONNECT_RETRY_S)
    start_task(work)


def working_thread() -> TunnelThread:
    """Return this process's tunnel thread, starting one if needed."""
    with THREADS_LOCK():
        threads = THREADS()
        if not (threads and threads[-1].canary.is_owned()):
            threads.append(TunnelThread())
        return threads[-1]
