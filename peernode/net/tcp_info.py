"""Reads the kernel's TCP state of a connection. It is available only on Linux, and not in simulations.

Whether the remote kernel still acknowledges segments (TCP_INFO) distinguishes a paused process from a lost machine.
Whether a connection was refused by a reset or by an ICMP message distinguishes an exited process from a firewall.

TCP_USER_TIMEOUT is never set on a link. It would close the link to a paused process whose receive buffer is full,
although its kernel acknowledges everything, and so make a stall look like a lost machine.
"""

import socket
import struct
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import NamedTuple

import trio

from peernode.protocol.membership.detector.evidence import TcpAckState

from ..limits import REMOTE_CLIENT_PROBE_MAX_S, REMOTE_CLIENT_SILENCE_S

TCP_INFO = struct.Struct("=3xB20xI28xI")
"""Fields of `tcp_info` in linux/tcp.h: probes (unanswered zero-window probes), unacked, last_ack_recv in ms."""


def _read_fields(
    sock: socket.socket | trio.socket.SocketType, fields: struct.Struct
) -> tuple[int, ...] | None:
    """Return fields of `tcp_info`, or None if the system refuses. An old kernel or an emulator may report too few."""
    with suppress(OSError, struct.error):
        if sys.platform == "linux":
            return fields.unpack(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, fields.size))
    return None


def read_ack_state(sock: trio.socket.SocketType) -> TcpAckState | None:
    """Return the time since the last TCP ACK and the number of unacknowledged segments, or None if unknown."""
    if (fields := _read_fields(sock, TCP_INFO)) is None:
        return None
    probes, unacked, ago_ms = fields
    # Tolerate one unanswered probe: a kernel with a full receive buffer answers only two per second.
    return TcpAckState(ago_ms / 1000, unacked + max(0, probes - 1))


def reset_if_unacked(sock: trio.socket.SocketType) -> None:
    """Make `close` reset the connection if it has unacknowledged data (SO_LINGER, socket(7)).

    A FIN would queue behind that data, which is retransmitted with exponential backoff. After a period in which
    large packets were lost, the peer would keep the connection for minutes and take this node for a paused process
    (see parked_connections.py).
    """
    if (acks := read_ack_state(sock)) is not None and acks.unacked:
        with suppress(OSError):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


class PathStats(NamedTuple):
    """The kernel's measurements of a TCP connection. `sent` and `retransmitted` count packets."""

    round_trip_s: float
    retransmitted: int
    sent: int


PATH_STATS = struct.Struct("=68xI28xI32xI")
"""Fields of `tcp_info`: rtt in microseconds, total_retrans, and segs_out (since Linux 4.2)."""


def read_path_stats(sock: trio.socket.SocketType) -> PathStats | None:
    if (fields := _read_fields(sock, PATH_STATS)) is None:
        return None
    round_trip_us, retransmitted, sent = fields
    return PathStats(round_trip_us / 1e6, retransmitted, sent)


LAST_RECEIVED = struct.Struct("=52xI")
"""The field last_data_recv of `tcp_info`, in ms."""


def received_ago_s(sock: socket.socket) -> float | None:
    """Return the seconds since data last arrived on a socket, even if still unread, or None if unknown."""
    fields = _read_fields(sock, LAST_RECEIVED)
    return None if fields is None else fields[0] / 1000


TCP_KEEPALIVE_S = 1
"""The interval between TCP keepalive probes on an idle connection: see TCP_KEEPIDLE in tcp(7)."""
KEEP_IDLE, KEEP_INTERVAL = (
    (0x10, 0x101) if sys.platform == "darwin" else (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL)
)


def enable_keepalive(sock: socket.socket | trio.socket.SocketType, interval_s: int = TCP_KEEPALIVE_S) -> None:
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, KEEP_IDLE, interval_s)
    sock.setsockopt(socket.IPPROTO_TCP, KEEP_INTERVAL, interval_s)


class AckMonitor:
    """Notices that the remote machine has stopped acknowledging the TCP segments of a connection.

    Keepalive probes alone are not enough, because they are not sent while data is in flight. They also cost traffic,
    so their interval grows with the time since the last `on_use`, except while `is_urgent` returns True.
    """

    def __init__(self, sock: trio.socket.SocketType, is_urgent: Callable[[], bool]) -> None:
        self._sock, self._is_urgent = sock, is_urgent
        self._idle_s = TCP_KEEPALIVE_S
        self._used_s = self._resumed_s = trio.current_time()
        self._pause = trio.CancelScope()

    def on_use(self) -> None:
        self._used_s = trio.current_time()
        if self._idle_s > TCP_KEEPALIVE_S:
            self._resumed_s = self._used_s
            self._probe_after(TCP_KEEPALIVE_S)
            self._pause.cancel()

    async def wait_for_silence(self) -> None:
        with suppress(OSError):  # already broken: the next read reports the error
            enable_keepalive(self._sock)
        while (acks := read_ack_state(self._sock)) is not None:
            now_s = trio.current_time()
            overdue_s = min(acks.since_ack_s - (self._idle_s - TCP_KEEPALIVE_S), now_s - self._resumed_s)
            if acks.unacked and overdue_s > REMOTE_CLIENT_SILENCE_S:
                return
            # A longer interval would also postpone the repetition of an unanswered probe.
            if not acks.unacked and acks.since_ack_s <= self._idle_s and not self._is_urgent():
                self._probe_after(
                    max(TCP_KEEPALIVE_S, min(int(now_s - self._used_s), REMOTE_CLIENT_PROBE_MAX_S))
                )
            with trio.move_on_after(
                max(TCP_KEEPALIVE_S, self._idle_s + 0.5 - acks.since_ack_s)
            ) as self._pause:
                await trio.sleep_forever()
        await trio.sleep_forever()

    def _probe_after(self, idle_s: int) -> None:
        if idle_s != self._idle_s:
            self._idle_s = idle_s
            with suppress(OSError):
                self._sock.setsockopt(socket.IPPROTO_TCP, KEEP_IDLE, idle_s)


@asynccontextmanager
async def while_acknowledged(
    sock: trio.socket.SocketType, is_urgent: Callable[[], bool] = lambda: False
) -> AsyncIterator[AckMonitor]:
    """Cancel the `async with` block when the remote machine stops acknowledging TCP segments."""

    async def watch() -> None:
        await monitor.wait_for_silence()
        nursery.cancel_scope.cancel()

    monitor = AckMonitor(sock, is_urgent)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch)
        yield monitor
        nursery.cancel_scope.cancel()


RECEIVE_ERRORS = {socket.AF_INET: (socket.IPPROTO_IP, 11), socket.AF_INET6: (socket.IPPROTO_IPV6, 25)}
"""The options IP_RECVERR and IPV6_RECVERR of Linux."""


class FirewallRejected(OSError):
    """A firewall on the network path rejected a connection attempt."""


@contextmanager
def detect_firewall_rejection(sock: trio.socket.SocketType) -> Iterator[None]:
    """Wrap a connect, and raise `FirewallRejected` if a firewall refused it rather than a closed port.

    Firewalls respond with an ICMP message, which connect() also reports as ECONNREFUSED. Unlike a TCP reset, that
    message appears in the socket's error queue. (A firewall that forges resets cannot be detected.) IP_RECVERR is
    switched off afterwards, because an ICMP message would otherwise close a working connection: see ip(7).
    """
    option = RECEIVE_ERRORS.get(sock.family) if sys.platform == "linux" else None
    if option is None:
        yield
        return
    with suppress(OSError):  # a sandbox may lack the option, and then queues no errors
        sock.setsockopt(*option, 1)
    try:
        yield
    except ConnectionRefusedError:
        if has_queued_error(sock.fileno()):
            raise FirewallRejected("a firewall rejects connections") from None
        raise
    with suppress(OSError):
        sock.setsockopt(*option, 0)


def has_queued_error(fd: int) -> bool:
    borrowed = socket.socket(fileno=fd)
    try:
        borrowed.recvmsg(1, 0, socket.MSG_ERRQUEUE)
    except OSError:
        return False
    finally:
        borrowed.detach()  # leave the descriptor open for its owner
    return True
