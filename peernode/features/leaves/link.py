"""The leaf link: one TLS connection from a leaf to a member, which carries payloads on numbered channels.

The leaf sends the byte `L` before the TLS handshake. Each end then sends a HELLO frame, or a CLOSE frame with the
reason of a refusal. A payload travels as PART frames and a last ENVELOPE frame, each of which begins with the number
of its channel. The channels take turns, so a large payload delays the others by one part.

An empty ENVELOPE is a ping. The ends of an idle link ping alternately. That costs half as much as a ping with a
response, and still shows each end that the other's process is running.
"""

from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Annotated, NamedTuple

import msgspec
import trio

from peernode.protocol.errors import CloseReason, ProtocolViolation, rejecting_malformed
from peernode.protocol.features.leaves.link import PAYLOAD_BYTES_MAX, LeafCloseReason
from peernode.protocol.network_profile import LEAF_PING_S, LEAF_SILENT_PINGS, Network
from peernode.protocol.types import LinkId, NodeId
from peernode.protocol.wire.frames import FrameDecoder, FrameKind, frame

from ...net.address import STREAM_ERRORS
from ...net.compression import FrameCompression
from ...net.lingering_close import lingering_close
from ...net.tls_stream import RECORD_BYTES_MAX, TlsStream
from .limits import LEAF_PART_BYTES, LEAF_QUEUE_BYTES_MAX, LEAF_WINDOW_BITS

LEAF_PREFIX = b"L"
DETAIL_CHARS_MAX = 500
PING = frame(FrameKind.ENVELOPE, b"")


class Hello(msgspec.Struct, frozen=True, array_like=True):
    """The first frame that each end of a leaf link sends. The link uses the slower of the two network profiles."""

    network: Network
    compresses: bool


class LinkEnd(msgspec.Struct, frozen=True, array_like=True):
    """Why a link has ended, which is also the content of a CLOSE frame. Only a refusal has a `reason`."""

    reason: LeafCloseReason | None
    detail: Annotated[str, msgspec.Meta(max_length=DETAIL_CHARS_MAX)]


class QueuedPayload(NamedTuple):
    rest: memoryview
    on_sent: Callable[[], Awaitable[None]] | None


PayloadHandler = Callable[["LeafLink", int, bytes], Awaitable[None]]
"""A callback for each received payload, with its link and channel.

It may raise `ProtocolViolation`, and the link reads nothing while it runs.
"""


class LeafLink:
    """One end of a leaf link, after the TLS handshake. `peer` is the leaf's client id, or the member's node id.

    The owner calls `greet` and then `run`, calls `keep_alive` periodically, and finally calls `aclose`.
    """

    def __init__(self, stream: TlsStream, link_id: LinkId, peer: NodeId, nursery: trio.Nursery) -> None:
        self.stream = stream
        self.id = link_id
        self.peer = peer
        self._nursery = nursery
        stream.receive_bytes_max = RECORD_BYTES_MAX  # OpenSSL's memory buffers never shrink
        self.user = ""
        """On a member, the user as whom the leaf is logged in."""
        self.cluster = b""
        """On a leaf, the id of the member's cluster."""
        self.end: LinkEnd | None = None
        self._tells_peer = False
        self.ping_s = LEAF_PING_S[Network.METERED]
        self._compression: FrameCompression | None = None
        self._decoder, self._frames = FrameDecoder(), deque[tuple[FrameKind, bytes]]()
        self._parts: dict[int, bytearray] = {}
        """The beginning of the payload that each channel is receiving."""
        self._queues: dict[int, deque[QueuedPayload]] = {}
        """The channels that have payloads to send, in round-robin order."""
        self._queued_bytes = self._partial_bytes = 0
        self._is_writing = self._is_handling = False
        self._sent_s = self.received_s = trio.current_time()
        self._reader, self._writer = trio.CancelScope(), trio.CancelScope()

    async def greet(self, own: Hello) -> bool:
        """Exchange HELLO frames, and return whether the link is up. If it is not, `end` says why."""
        await self._until_closed(lambda: self._exchange_hellos(own))
        return self.end is None

    async def run(self, handle: PayloadHandler) -> None:
        """Pass all received payloads to `handle`, until the link ends."""
        await self._until_closed(lambda: self._read(handle))

    def send(
        self, channel: int, payload: bytes, on_sent: Callable[[], Awaitable[None]] | None = None
    ) -> None:
        """Queue a payload. `on_sent` is awaited once the kernel has all of it, and holds up further payloads."""
        if self.end is not None:
            return
        self._queues.setdefault(channel, deque()).append(QueuedPayload(memoryview(payload), on_sent))
        self._queued_bytes += len(payload)
        if self._queued_bytes > LEAF_QUEUE_BYTES_MAX:
            self.close(LeafCloseReason.UNAVAILABLE, "the other end does not read what is sent to it")
        elif not self._is_writing:
            self._write(self._next_part()[0] if on_sent is None else b"")

    def close(self, reason: LeafCloseReason | None, detail: str, *, tells_peer: bool = False) -> None:
        """End the link. No further payload is sent or handled.

        The other end is told why if there is a `reason`, or with `tells_peer`.
        """
        if self.end is None:
            self.end = LinkEnd(reason, detail[:DETAIL_CHARS_MAX])
            self._tells_peer = tells_peer or reason is not None
        self._queues.clear()
        self._reader.cancel()
        self._writer.cancel()

    async def aclose(self) -> None:
        """Close the connection, after trying to tell the other end the reason."""
        self.close(None, "the daemon is stopping")
        assert self.end is not None
        await trio.lowlevel.cancel_shielded_checkpoint()  # the writer leaves the socket
        last = frame(FrameKind.CLOSE, msgspec.msgpack.encode(self.end)) if self._tells_peer else b""
        await lingering_close(self.stream, last)

    def keep_alive(self, now_s: float, delay_s: float = 0.0) -> float:
        """Send a ping if one is due, or close the link if it is silent. Return when to call this again.

        `delay_s` postpones this end's pings. One end must use it, or both would keep sending at the same moment.
        """
        if self._is_handling:
            self.received_s = now_s
        if now_s >= self.received_s + self.silence_s:
            self.close(None, f"nothing was received for {self.silence_s:g} s")
        due_s = self._sent_s + 2 * self.ping_s
        if self.received_s >= self._sent_s:
            due_s = min(due_s, self.received_s + self.ping_s + delay_s)
        if now_s >= due_s and self.end is None and not self._is_writing:
            self._sent_s = now_s
            self._write(PING)
        return min(due_s if due_s > now_s else now_s + self.ping_s, now_s + self.ping_s / 2)

    @property
    def silence_s(self) -> float:
        """The time without input after which the link is closed."""
        return LEAF_SILENT_PINGS * self.ping_s

    @property
    def buffered_bytes(self) -> int:
        """The size of the payloads that wait to be sent, and of those that are partly received."""
        return self._queued_bytes + self._partial_bytes

    async def _until_closed(self, work: Callable[[], Awaitable[None]]) -> None:
        if self.end is not None:
            return
        try:
            with trio.CancelScope() as self._reader:
                await work()
        except ProtocolViolation as violation:
            self.close(LeafCloseReason.PROTOCOL, violation.detail)
        except STREAM_ERRORS:
            self.close(None, "the connection was closed")

    async def _exchange_hellos(self, own: Hello) -> None:
        await self.stream.send_all(frame(FrameKind.HELLO, msgspec.msgpack.encode(own)))
        kind, content = await self._next_frame()
        if kind is not FrameKind.HELLO:
            raise ProtocolViolation(CloseReason.MALFORMED, "the first frame is no HELLO")
        other = decode(content, Hello)
        self.ping_s = max(LEAF_PING_S[own.network], LEAF_PING_S[other.network])
        if own.compresses and other.compresses and {own.network, other.network} != {Network.LAN}:
            self._compression = FrameCompression(LEAF_WINDOW_BITS, RECORD_BYTES_MAX)

    async def _read(self, handle: PayloadHandler) -> None:
        while self.end is None:
            kind, content = await self._next_frame()
            if kind not in (FrameKind.PART, FrameKind.ENVELOPE):
                raise ProtocolViolation(CloseReason.MALFORMED, f"an unexpected frame of kind {kind.name}")
            if not content:
                continue
            self._parts.setdefault(channel := content[0], bytearray()).extend(content[1:])
            self._partial_bytes += len(content) - 1
            if self._partial_bytes > 2 * PAYLOAD_BYTES_MAX or len(self._parts[channel]) > PAYLOAD_BYTES_MAX:
                raise ProtocolViolation(CloseReason.TOO_LARGE, f"a payload exceeds {PAYLOAD_BYTES_MAX} bytes")
            if kind is FrameKind.ENVELOPE:
                self._is_handling = True
                self._partial_bytes -= len(self._parts[channel])
                await handle(self, channel, bytes(self._parts.pop(channel)))
                self._is_handling = False

    async def _next_frame(self) -> tuple[FrameKind, bytes]:
        if self._frames:
            await trio.lowlevel.checkpoint()  # one read can hold thousands of frames
        while not self._frames:
            if not (chunk := await self.stream.receive_some()):
                raise trio.BrokenResourceError
            self.received_s = trio.current_time()
            self._frames.extend(self._decoder.feed(chunk))
        kind, content = self._frames.popleft()
        if kind is FrameKind.COMPRESSED and self._compression is not None:
            if len(frames := FrameDecoder().feed(self._compression.unpack(content))) != 1:
                raise ProtocolViolation(CloseReason.MALFORMED, "a compressed frame must hold one frame")
            kind, content = frames[0]
        if kind is FrameKind.CLOSE:
            end = decode(content, LinkEnd)
            self.close(end.reason, end.detail)
            raise trio.BrokenResourceError
        return kind, content

    def _write(self, frames: bytes) -> None:
        """Write frames to the socket at once, and start a task only if something remains to be written.

        A changed row that goes to many leaves thus needs no task for each of them.
        """
        with suppress(*STREAM_ERRORS):  # the task meets the error again
            if self.stream.send_now(frames) and not self._queues:
                return
        self._is_writing, self._writer = True, trio.CancelScope()
        self._nursery.start_soon(self._write_queued)

    async def _write_queued(self) -> None:
        try:
            with self._writer:
                await self.stream.send_all(b"")
                while self._queues:
                    part, on_sent = self._next_part()
                    await self.stream.send_all(part)
                    if on_sent is not None:
                        await on_sent()
        except STREAM_ERRORS:
            self._queues.clear()  # the reader ends the link, after any CLOSE frame that is still unread
        else:
            self._is_writing = False

    def _next_part(self) -> tuple[bytes, Callable[[], Awaitable[None]] | None]:
        """Remove the next frame from the queues. Return it with its payload's `on_sent`, if it is the last one."""
        queue = self._queues.pop(channel := next(iter(self._queues)))
        rest, on_sent = queue.popleft()
        part, kind = rest[:LEAF_PART_BYTES], FrameKind.ENVELOPE
        if len(rest) > LEAF_PART_BYTES:
            queue.appendleft(QueuedPayload(rest[LEAF_PART_BYTES:], on_sent))
            kind, on_sent = FrameKind.PART, None
        if queue:
            self._queues[channel] = queue
        self._queued_bytes -= len(part)
        self._sent_s = trio.current_time()
        packed = frame(kind, bytes([channel]) + part)
        return self._compression.pack(packed) if self._compression else packed, on_sent


def decode[T](content: bytes, message_type: type[T]) -> T:
    """Decode a message from the other end of a leaf link. Raises `ProtocolViolation`."""
    with rejecting_malformed("a malformed message"):
        return msgspec.msgpack.decode(content, type=message_type)
