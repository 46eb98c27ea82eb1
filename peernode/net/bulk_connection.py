"""A bulk connection: concurrent requests and responses of up to a megabyte, in both directions, over one TLS stream.

Each end limits its unanswered requests, so the other end can always keep reading, and the two cannot deadlock. Data
is encrypted and decrypted in small pieces, between which the event loop serves links and clients.
"""

import socket
from collections.abc import Awaitable, Callable, Mapping
from contextlib import nullcontext, suppress
from enum import IntEnum
from struct import Struct
from typing import NamedTuple

import msgspec
import trio

from peernode.protocol.errors import DECODE_ERRORS
from peernode.protocol.types import NodeId

from ..limits import (
    BULK_BODY_BYTES_MAX,
    BULK_IDLE_S,
    BULK_LARGE_RESPONSES_MAX,
    BULK_PIECE_BYTES,
    BULK_REQUESTS_MAX,
)
from .link import TrafficCounters
from .tls_stream import RECORD_BYTES_MAX, TCP_NOTSENT_LOWAT, TlsStream

BULK_PREFIX = b"B"
"""The byte that precedes the TLS handshake of a bulk connection."""

HEADER = Struct(">BBBI")
"""A frame's type, its request id, and the lengths of the request's kind and of the body, which follow."""


class FrameType(IntEnum):
    REQUEST = 0
    RESPONSE = 1
    ERROR = 2


class BulkError(Exception):
    """A bulk request failed. If a handler raises this, the requesting node raises it with the same message."""


BulkHandler = Callable[[NodeId, bytes], Awaitable[bytes]]
"""Returns the response to a peer's request within `BULK_IDLE_S`. It is cancelled if the connection closes."""


class BulkService(NamedTuple):
    """The handler of one kind of request. Few handlers with `is_large` responses run at a time on a connection."""

    handler: BulkHandler
    is_large: bool


class PendingRequest:
    """A request that keeps its id until the peer responds, even if its caller has been cancelled."""

    def __init__(self) -> None:
        self.done = trio.Event()
        self.outcome: bytes | str = b""
        """The response, or the message of an error."""


class BulkConnection:
    """Sends requests to one authenticated peer, and serves its requests, for as long as `run` is running."""

    def __init__(
        self, peer: NodeId, stream: TlsStream, services: Mapping[str, BulkService], traffic: TrafficCounters
    ) -> None:
        self._peer = peer
        self._stream = stream
        self._services = services
        self._traffic = traffic
        self._pending: dict[int, PendingRequest] = {}
        self._free_ids = trio.Semaphore(BULK_REQUESTS_MAX)
        self._to_send, self._unsent = trio.open_memory_channel[tuple[int, str, bytes]](BULK_REQUESTS_MAX)
        self._serving: set[int] = set()
        self._large_responses = trio.Semaphore(BULK_LARGE_RESPONSES_MAX)
        self._writing = trio.StrictFIFOLock()
        self._active_s = trio.current_time()
        self._scope = trio.CancelScope()
        self.close_reason = ""
        """Why the connection was closed, or "" while it is open."""
        stream.receive_bytes_max = BULK_PIECE_BYTES
        if TCP_NOTSENT_LOWAT is not None:
            with suppress(OSError):  # no urgent message has to overtake the bytes in the kernel's buffer
                stream.socket.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, BULK_BODY_BYTES_MAX)

    async def request(self, kind: str, body: bytes) -> bytes:
        """Send a request and return the response. Raises `BulkError`. Cancellation does not affect other requests."""
        assert len(body) <= BULK_BODY_BYTES_MAX, len(body)
        await self._free_ids.acquire()
        if self.close_reason:
            self._free_ids.release()
            raise BulkError(self.close_reason)
        if not self._pending:
            self._on_activity()
        request_id = next(number for number in range(BULK_REQUESTS_MAX) if number not in self._pending)
        self._pending[request_id] = pending = PendingRequest()
        try:
            self._to_send.send_nowait((request_id, kind, body))
        except trio.WouldBlock:
            self.close("the peer answered requests that were not sent yet")
        await pending.done.wait()
        if isinstance(pending.outcome, str):
            raise BulkError(pending.outcome)
        return pending.outcome

    async def run(self) -> None:
        """Serve the connection until it breaks, is idle for too long, or is closed."""
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._send_requests)
                    nursery.start_soon(self._close_when_idle)
                    try:
                        while True:
                            await self._read_frame(nursery)
                    except BulkError as error:
                        self.close(str(error))
                    except trio.BrokenResourceError as error:
                        self._on_broken(error)
        finally:
            self.close("the daemon is stopping")
            self._stream.socket.close()

    def close(self, reason: str) -> None:
        """Close the connection, and fail the unanswered requests with `reason`."""
        self.close_reason = self.close_reason or reason
        self._scope.cancel()
        for request_id in list(self._pending):
            self._finish(request_id, self.close_reason)

    def _on_broken(self, error: trio.BrokenResourceError) -> None:
        self.close(f"the bulk connection broke: {error.__cause__ or error}")

    def _finish(self, request_id: int, outcome: bytes | str) -> None:
        pending = self._pending.pop(request_id)
        pending.outcome = outcome
        pending.done.set()
        self._free_ids.release()

    async def _close_when_idle(self) -> None:
        while (deadline_s := self._active_s + BULK_IDLE_S) > trio.current_time():  # noqa: ASYNC110
            await trio.sleep_until(deadline_s)
        self.close(f"the bulk connection carried no data for {BULK_IDLE_S:g} s")

    async def _read_frame(self, nursery: trio.Nursery) -> None:
        frame_type, request_id, kind_bytes, body_bytes = HEADER.unpack(await self._read(HEADER.size))
        if (
            frame_type > FrameType.ERROR
            or request_id >= BULK_REQUESTS_MAX
            or body_bytes > BULK_BODY_BYTES_MAX
        ):
            raise BulkError("the peer sent a malformed frame")
        kind, body = await self._read(kind_bytes), await self._read(body_bytes)
        if frame_type == FrameType.REQUEST and request_id not in self._serving:
            self._serving.add(request_id)
            nursery.start_soon(self._serve, request_id, kind.decode(errors="replace"), body)
        elif frame_type == FrameType.RESPONSE and request_id in self._pending:
            self._finish(request_id, body)
        elif frame_type == FrameType.ERROR and request_id in self._pending:
            self._finish(request_id, body.decode(errors="replace"))
        else:
            raise BulkError("the peer sent a frame with an unexpected request id")

    async def _read(self, size: int) -> bytes:
        data = await self._stream.receive_exactly(size, self._on_activity)
        self._traffic.received += len(data)
        if len(data) < size:
            raise BulkError("the peer closed the bulk connection")
        return data

    def _on_activity(self) -> None:
        self._active_s = trio.current_time()

    async def _serve(self, request_id: int, kind: str, body: bytes) -> None:
        service = self._services.get(kind)
        async with self._large_responses if service and service.is_large else nullcontext():
            try:
                if service is None:
                    raise BulkError(f"the peer does not serve the bulk request {kind!r}")
                frame_type, body = FrameType.RESPONSE, await service.handler(self._peer, body)
            except BulkError as error:
                frame_type, body = FrameType.ERROR, str(error).encode(errors="replace")
            assert len(body) <= BULK_BODY_BYTES_MAX, (kind, len(body))
            async with self._writing:
                self._serving.remove(request_id)  # the peer may reuse the id before `_write` returns
                await self._write(frame_type, request_id, b"", body)

    async def _send_requests(self) -> None:
        async for request_id, kind, body in self._unsent:
            async with self._writing:
                await self._write(FrameType.REQUEST, request_id, kind.encode(), body)

    async def _write(self, frame_type: FrameType, request_id: int, kind: bytes, body: bytes) -> None:
        header = HEADER.pack(frame_type, request_id, len(kind), len(body)) + kind
        self._traffic.sent += len(header) + len(body)
        try:
            first = RECORD_BYTES_MAX - len(header)
            if not self._stream.send_now(header + body[:first]):
                await self._stream.send_all(b"")
            for start in range(first, len(body), BULK_PIECE_BYTES):
                await self._stream.send_all(memoryview(body)[start : start + BULK_PIECE_BYTES])
                self._on_activity()
        except trio.BrokenResourceError as error:
            self._on_broken(error)


def decode_body[T](body: bytes, body_type: type[T]) -> T:
    """Decode the body of a request or a response. Raises `BulkError`."""
    try:
        return msgspec.msgpack.decode(body, type=body_type)
    except DECODE_ERRORS as error:
        raise BulkError(f"the {body_type.__name__} message is malformed: {error}") from None
