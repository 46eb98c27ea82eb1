"""Fault injection for tests: packet loss, latency, crashes and stalls. It is off by default.

It is enabled when the environment variable PEERNODE_FAULTS names a file. The file is read at startup, so that a
restart does not heal a partition, and again by the socket method `faults.reload`. Peers are identified by their
advertised address. The settings are:

- `{"deaf_to": ["HOST:PORT", ...]}`: drop all packets that arrive from these peers.
- `{"loses": {"HOST:PORT": PERCENT}}`: drop this share of a peer's packets, at random.
- `{"late_ms": {"HOST:PORT": MS}}`: delay the data from a peer by this time.
- `{"holds": ["HOST:PORT", ...]}`: hold back the data from these peers until the setting is removed. This makes a
  partition without the privilege to drop packets. The kernel still acknowledges, so the peers appear stalled.
- `{"dies_on_vote": true}`: kill this daemon with SIGKILL as soon as another node's YES vote arrives. That is
  between the two phases of a transaction that it coordinates: the voters hold locks, and the outcome is in doubt.
- `{"blocks_s": SECONDS}`: block the event loop each time the file is read, as slow Python code would. The kernel
  still accepts connections and acknowledges data.

**Packets are dropped at the receiver**, by a socket filter that runs before TCP sees them. Nothing is acknowledged,
connections are not established, and a FIN or a reset is lost, so both ends see exactly a broken network path. The
usual alternative, a proxy that stops forwarding, is unrealistic in three ways. Its kernel keeps acknowledging, so a
partition looks like a stalled peer. It accepts connections for a dead node, which hides "connection refused". And
all links take a detour even when no fault is active. With socket filters, links are always direct.

**Delays are added where a link is read**, because a filter cannot hold packets back. Received data is queued in
order while reading continues, which raises latency without lowering throughput. Signals between the kernels are not
delayed: accepting or refusing a connection, resets and acknowledgements.

A symmetric partition needs `deaf_to` on both nodes. On one node alone it is one-way, except that an incoming
connection from the peer is still served until the peer has identified itself.

The listening socket is neither filtered nor delayed, because a SYN does not identify the peer. In a symmetric
partition this does not matter, since the dialling node drops the response. A socket that is closed while filtered
keeps dropping packets until the kernel frees it, even if the partition heals earlier.
"""

from __future__ import annotations

import array
import errno
import math
import os
import signal
import socket
import struct
import sys
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Annotated, Protocol

import msgspec
import trio

from peernode.protocol.commit.messages import ROUTES, Steps, Vote
from peernode.protocol.wire.envelope import read_header

from ..limits import DELAYED_BYTES_MAX, INJECTED_DELAY_MS_MAX

FAULTS_VARIABLE = "PEERNODE_FAULTS"

CANNOT_DROP_PACKETS = (
    "this daemon cannot cut links to simulate network failures, "
    "because it may not attach a filter to a TCP socket: that needs Linux, and on "
    "some kernels root or the capability CAP_NET_ADMIN"
)

SO_ATTACH_FILTER, SO_DETACH_FILTER = 26, 27
"""Linux socket options that the `socket` module does not define."""

LOAD, JUMP_IF_AT_LEAST, RETURN = 0x20, 0x35, 0x06
RANDOM = 0xFFFFF000 + 56
"""Classic BPF: three opcodes, and the address from which a random 32-bit number is loaded (SKF_AD_RANDOM)."""

DROP, KEEP = 0, 0xFFFFFFFF
"""Return values of a socket filter: the number of bytes of the packet to keep."""

HOLD_POLL_S = 0.02
"""How often a socket whose data is held back checks whether the fault has been removed."""


class FaultInjectionError(Exception):
    """The fault file cannot be read, or it requests packet loss on a system that cannot filter sockets."""


class FaultFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The faults to inject, as configured in the file that PEERNODE_FAULTS names."""

    deaf_to: frozenset[str] = frozenset()
    loses: dict[str, Annotated[int, msgspec.Meta(ge=0, le=100)]] = {}
    late_ms: dict[str, Annotated[int, msgspec.Meta(ge=0, le=INJECTED_DELAY_MS_MAX)]] = {}
    holds: frozenset[str] = frozenset()
    dies_on_vote: bool = False
    blocks_s: Annotated[float, msgspec.Meta(ge=0, le=60)] = 0.0

    def loss_percent(self, address: str | None) -> int:
        """Return the percentage of the packets from `address` that are to be dropped."""
        return 100 if address in self.deaf_to else self.loses.get(address or "", 0)

    def delay_s(self, address: str | None) -> float:
        """Return the delay of the data from `address`, which is infinite while that data is held back."""
        return math.inf if address in self.holds else self.late_ms.get(address or "", 0) / 1000


class FilterableSocket(Protocol):
    """The socket methods needed to attach a packet filter. Both trio and standard sockets have them."""

    def fileno(self) -> int: ...
    def setsockopt(self, level: int, option: int, value: bytes | int, /) -> None: ...


class FaultInjector:
    """Tracks the sockets of all links and dials, and drops or delays their input as the fault file specifies.

    Raises `FaultInjectionError` if the file requests a fault that this system does not support.
    """

    def __init__(self, file: Path) -> None:
        self._file = file
        self._watched: dict[FilterableSocket, Callable[[], str | None]] = {}
        self._loss_percents: dict[FilterableSocket, int] = {}
        self.config = FaultFile()
        self.reload()

    def reload(self) -> None:
        """Read the fault file again and apply it. A missing file means no faults.

        On failure, raises `FaultInjectionError` and keeps the previous settings.
        """
        config = read_fault_file(self._file)
        if (config.deaf_to or config.loses) and not can_drop_packets():
            raise FaultInjectionError(CANNOT_DROP_PACKETS)
        self.config = config
        self.refresh()
        time.sleep(config.blocks_s)

    def on_received(self, envelopes: Iterable[bytes]) -> None:
        """Kill this process if `dies_on_vote` is set and a message has a YES vote, before the core sees it."""
        if self.config.dies_on_vote and any(map(has_yes_vote, envelopes)):
            os.kill(os.getpid(), signal.SIGKILL)

    def watch(self, sock: FilterableSocket, address: Callable[[], str | None]) -> None:
        """Apply the configured faults to `sock` until it is closed.

        `address` returns the peer's address, or None while that is unknown.
        """
        self._watched[sock] = address
        self.refresh()

    def refresh(self) -> None:
        """Reapply the configured faults to all open sockets, as needed when a peer's address is new or changed."""
        for sock, address in list(self._watched.items()):
            if sock.fileno() < 0:
                del self._watched[sock]
                self._loss_percents.pop(sock, None)
                continue
            loss = self.config.loss_percent(address())
            if loss != self._loss_percents.get(sock, 0):
                set_packet_loss(sock, loss)
                self._loss_percents[sock] = loss
            if isinstance(sock, trio.socket.SocketType) and self._delay_s(sock) and "recv" not in vars(sock):
                receiver = DelayedReceiver(sock.recv, partial(self._delay_s, sock))
                sock.recv = receiver.recv  # type: ignore[method-assign, assignment]

    def _delay_s(self, sock: FilterableSocket) -> float:
        # A socket that was closed while its data is held is no longer watched.
        address = self._watched.get(sock)
        return self.config.delay_s(address and address())


class DelayedReceiver:
    """Replaces a socket's `recv` to inject latency: each chunk is returned `delay_s()` after it arrived.

    A chunk that arrives while the delay is infinite is returned as soon as the delay is finite again.
    """

    def __init__(self, recv: Callable[[int], Awaitable[bytes]], delay_s: Callable[[], float]) -> None:
        self._recv, self._delay_s = recv, delay_s
        self._queue: deque[tuple[float, bytes]] = deque()

    async def recv(self, size: int) -> bytes:
        if not self._queue:
            chunk = await self._recv(size)
            if not self._delay_s():
                return chunk
            self._enqueue(chunk)
        while (wait_s := self._wait_s()) > 0:
            with trio.move_on_after(wait_s):
                if self._is_full:
                    await trio.sleep_forever()
                self._enqueue(await self._recv(size))
        return self._queue.popleft()[1]

    def _wait_s(self) -> float:
        """Return how long to wait before checking again whether the oldest chunk is due."""
        if (due_s := self._queue[0][0]) < math.inf:
            return due_s - trio.current_time()
        return HOLD_POLL_S if self._delay_s() == math.inf else 0

    def _enqueue(self, chunk: bytes) -> None:
        self._queue.append((trio.current_time() + self._delay_s(), chunk))

    @property
    def _is_full(self) -> bool:
        """Whether reading must stop, because the delay queue is over its size limit or holds the
        end of the stream.
        """
        return not self._queue[-1][1] or sum(len(chunk) for _, chunk in self._queue) > DELAYED_BYTES_MAX


def read_fault_file(file: Path) -> FaultFile:
    """Parse the fault file. A missing file means no faults. Raises `FaultInjectionError`."""
    try:
        return msgspec.json.decode(file.read_bytes(), type=FaultFile)
    except FileNotFoundError:
        return FaultFile()
    except (OSError, msgspec.MsgspecError) as error:
        raise FaultInjectionError(
            f"{FAULTS_VARIABLE} names {file}, which cannot be used: {error!r}"
        ) from None


def has_yes_vote(envelope: bytes) -> bool:
    """Return whether an encoded peer message contains a YES vote on a transaction."""
    header = read_header(envelope).header
    if header.type != ROUTES[0].number:
        return False
    steps = msgspec.msgpack.decode(header.payload, type=Steps).steps
    return any(isinstance(step, Vote) and step.yes for step in steps)


def can_drop_packets() -> bool:
    """Return whether this process may attach a packet filter to a socket, by trying it."""
    if sys.platform != "linux":
        return False  # the option numbers have other meanings on other systems
    with socket.socket() as probe:
        try:
            set_packet_loss(probe, 100)
        except OSError:
            return False
    return True


def set_packet_loss(sock: FilterableSocket, percent: int) -> None:
    """Drop `percent` of the packets that arrive on `sock` from now on. Raises `OSError` if unsupported.

    The peer retransmits unacknowledged data, which therefore arrives once packets are no longer dropped.
    """
    if percent == 0:
        detach_filter(sock)
        return
    draw, drop = (LOAD, 0, 0, RANDOM), (RETURN, 0, 0, DROP)
    keep_from = (JUMP_IF_AT_LEAST, 1, 0, percent * 2**32 // 100)
    program = [drop] if percent == 100 else [draw, keep_from, drop, (RETURN, 0, 0, KEEP)]
    instructions = array.array("B", b"".join(struct.pack("HBBI", *instruction) for instruction in program))
    pointer, _ = instructions.buffer_info()
    sock.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", len(program), pointer))


def detach_filter(sock: FilterableSocket) -> None:
    """Stop dropping packets for this socket."""
    try:
        sock.setsockopt(socket.SOL_SOCKET, SO_DETACH_FILTER, 0)
    except OSError as error:
        if error.errno != errno.ENOENT:  # ENOENT: no filter was attached
            raise
