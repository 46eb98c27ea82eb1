"""The I/O of one link, an authenticated TLS connection to a peer. All protocol decisions are in the core.

The messages of one read are delivered together. Messages that the node sends during a turn (one batch of inputs)
are queued. At the end of the turn, as much as the kernel accepts is written directly, and a writer task sends the
rest.

A link closes when the peer disconnects, violates the framing or sends CLOSE, or when this node closes it. When this
node closes it, the last frame is a CLOSE with the reason, written within `CLOSE_S` or not at all.
"""

import ssl
from collections.abc import Callable, Iterable, Iterator

import msgspec
import trio

from peernode.protocol.errors import CloseReason, ProtocolViolation
from peernode.protocol.limits import FRAME_BYTES_MAX
from peernode.protocol.membership.detector.evidence import TcpAckState
from peernode.protocol.types import LinkId, NodeId
from peernode.protocol.wire.frames import HEADER, FrameDecoder, FrameKind
from peernode.protocol.wire.hello import parse_close_reason, read_close

from ..limits import CLOSE_S, COMPRESSED_RECEIVE_BYTES_MAX, LINK_WINDOW_BITS
from .compression import FrameCompression
from .lingering_close import lingering_close
from .outbox import Outbox
from .read_loop import ReadLoop
from .tcp_info import PathStats, read_ack_state, read_path_stats
from .tls_stream import TlsStream

EnvelopeHandler = Callable[[LinkId, tuple[bytes, ...]], None]


class LinkClosedByPeer(Exception):
    """The peer closed the link, or the connection broke.

    `reason` comes from the peer's CLOSE frame, if it sent one, and `proof` is the evidence for that reason.
    """

    def __init__(self, detail: str, reason: CloseReason | None = None, proof: bytes = b"") -> None:
        super().__init__(detail)
        self.detail = detail
        self.reason = reason
        self.proof = proof


class TrafficCounters(msgspec.Struct):
    """Bytes sent and received on all links of one node, before encryption."""

    received: int = 0
    sent: int = 0


class Link:
    """Reads and writes frames on an authenticated connection to one peer.

    `early_frames` arrived together with the handshake, and `decoder` may hold the start of the next frame.
    """

    def __init__(
        self,
        link: LinkId,
        peer: NodeId,
        stream: TlsStream,
        decoder: FrameDecoder,
        early_frames: list[tuple[FrameKind, bytes]],
        traffic: TrafficCounters,
        read_loop: ReadLoop,
        *,
        is_compressed: bool = False,
    ) -> None:
        self.id, self.peer = link, peer
        self._read_loop = read_loop
        self._traffic = traffic
        self._stream = stream
        self._decoder = decoder
        self._early_frames = early_frames
        self._compression = FrameCompression(LINK_WINDOW_BITS, FRAME_BYTES_MAX) if is_compressed else None
        self._unpacked, self._parts = FrameDecoder(), FrameDecoder()
        self.outbox = Outbox(self._compression)
        self._parked = trio.lowlevel.ParkingLot()
        self._closing = self._has_backlog = False
        self._scope = trio.CancelScope()

    def send(self, frame: bytes, *, bulk: bool) -> bool:
        """Queue a frame for `flush`. Return False if the queue has overflowed and the link must be closed.

        The peer's core gets the frame in a `Received` input.
        """
        return self._closing or self.outbox.put(frame, bulk=bulk)

    def remote_host(self) -> str | None:
        """Return the IP address at the other end, or None if the connection has broken."""
        return self._stream.peer_host.removeprefix("::ffff:") or None

    def flush(self, *, is_urgent: bool = False) -> None:
        """Write as many queued bytes as the kernel accepts now, and leave the rest to the writer task.

        With `is_urgent`, write even if that task has a backlog, because it will not get to run for a while.
        """
        if self._closing or (self._has_backlog and not is_urgent) or not self.outbox:
            return
        try:
            while (is_done := self._stream.send_now(self._dequeue())) and self.outbox:
                pass
        except trio.BrokenResourceError:
            return  # the reading task reports the error
        if not is_done:
            self._has_backlog = True
            self._parked.unpark()

    def ack_state(self) -> TcpAckState | None:
        """Return whether and when the peer's kernel acknowledged our TCP segments, or None if unknown."""
        return read_ack_state(self._stream.socket)

    def path_stats(self) -> PathStats | None:
        """Return the kernel's round-trip time and retransmission count, or None if unavailable."""
        return read_path_stats(self._stream.socket)

    def close(self, final_frame: bytes) -> None:
        """Start closing the link, with `final_frame` giving the reason. Further incoming frames are discarded.

        A write in progress may finish, because cancelling it would break the stream before the final frame.
        """
        if not self._closing:
            self._closing = True
            self.outbox.close(final_frame)
            self._scope.deadline = trio.current_time() + CLOSE_S
            self._parked.unpark()

    async def run(
        self, receive: EnvelopeHandler, on_violation: Callable[[LinkId, ProtocolViolation], None]
    ) -> LinkClosedByPeer | None:
        """Serve the link until it closes. Return how the peer closed it, or None if this node closed it.

        `on_violation` is called when the peer violates the framing, and must call `close`.
        """
        peer_close: LinkClosedByPeer | None = None
        with self._scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._write)
                try:
                    await self._read(receive)
                except LinkClosedByPeer as closed:
                    peer_close = closed
                except ProtocolViolation as violation:
                    on_violation(self.id, violation)
                if not self._closing:
                    nursery.cancel_scope.cancel()
        await lingering_close(self._stream, self.outbox.take() if self._closing else b"")
        return None if self._closing else peer_close

    async def _read(self, receive: EnvelopeHandler) -> None:
        def on_chunk(chunk: bytes) -> None:
            if not chunk:
                raise LinkClosedByPeer("the peer closed the connection")
            self._traffic.received += len(chunk)
            self._deliver(self._decoder.feed(chunk), receive)

        if self._compression is not None:
            self._stream.receive_bytes_max = COMPRESSED_RECEIVE_BYTES_MAX
        if self._early_frames:
            self._deliver(self._early_frames, receive)
        try:
            await self._stream.receive_all(self._read_loop, on_chunk, lambda: self._deliver([], receive))
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise LinkClosedByPeer(_describe_error(error)) from None

    def _deliver(self, frames: list[tuple[FrameKind, bytes]], receive: EnvelopeHandler) -> None:
        if self._closing:
            return
        envelopes: list[bytes] = []
        size = 0
        for kind, payload in self._unwrap(frames):
            if kind is FrameKind.ENVELOPE:
                if size > FRAME_BYTES_MAX:  # one read can expand a thousandfold
                    receive(self.id, tuple(envelopes))
                    envelopes, size = [], 0
                envelopes.append(payload)
                size += HEADER.size + len(payload)
                continue
            if envelopes:
                receive(self.id, tuple(envelopes))
            if kind is FrameKind.CLOSE:
                close = read_close(payload)
                raise LinkClosedByPeer(
                    f"the peer closed the link: {close.text}", parse_close_reason(close.fault), close.proof
                )
            raise ProtocolViolation(
                CloseReason.MALFORMED, f"unexpected frame of kind {kind.name} on an established link"
            )
        receive(self.id, tuple(envelopes))  # even without a complete message, the bytes are a sign of life

    def _unwrap(self, frames: Iterable[tuple[FrameKind, bytes]]) -> Iterator[tuple[FrameKind, bytes]]:
        """Yield the frames inside COMPRESSED frames, and the large frames that PART frames add up to.

        Any other nesting is yielded as it is, and the caller treats it as a protocol violation.
        """
        for outer in frames:
            inner = [outer]
            if outer[0] is FrameKind.COMPRESSED and self._compression is not None:
                inner = self._unpacked.feed(self._compression.unpack(outer[1]))
            for kind, payload in inner:
                if kind is FrameKind.PART:
                    yield from self._parts.feed(payload)
                else:
                    yield kind, payload

    async def _write(self) -> None:
        while True:
            while not self._has_backlog and not self._closing:
                await self._parked.park()
            if self._closing:
                self._scope.cancel()  # `run` writes the last frame
                return
            try:
                await self._stream.send_all(b"")
            except trio.BrokenResourceError, trio.ClosedResourceError:
                return  # the reading task reports the error
            self._has_backlog = False
            self.flush()

    def _dequeue(self) -> bytes:
        queued = self.outbox.take()
        self._traffic.sent += len(queued)
        return queued


def _describe_error(error: BaseException) -> str:
    cause = error.__cause__ or error
    if isinstance(cause, ssl.SSLEOFError):
        return "the connection ended without a close message"
    return f"the connection broke: {cause}"
