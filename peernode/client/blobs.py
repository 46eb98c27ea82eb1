"""Uploads and reads blobs: byte strings that are too large for a value.

A blob is stored as chunks, and lives as long as a value in its keyspace starts with its reference:

    blobs = Blobs(client, "photos")
    with blobs.upload(path.stat().st_size) as upload, path.open("rb") as file:
        while data := file.read(CHUNK_BYTES_MAX):
            upload.add(data)
        client.put("cat", upload.finish().packed, keyspace="photos")

Requests are pipelined on the client's connection, so only a few chunks are in memory at a time. A client that
may open the daemon's chunk files reads and verifies them itself, which costs far less than the socket.
"""

import os
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from typing import Any, NamedTuple

from ..system.boot_clock import monotonic_s
from .blob_format import (
    BLOB_BYTES_MAX,
    BLOB_CHUNKS_MAX,
    REF_BYTES,
    BlobRef,
    Chunk,
    chunk_of,
    pack_chunk_list,
    reference_of,
    split_value,
    unpack_chunk_list,
)
from .blocking import Client
from .calls.requests import Duration, RpcRequest, seconds
from .errors import NoDaemon, NotAllowed, PeernodeError, TimedOut
from .limits import CHUNK_BYTES_MAX, CHUNKS_IN_FLIGHT_MAX, OFFERED_CHUNKS_MAX
from .transport.channel import Channel
from .transport.connection import is_from_signal_handler
from .transport.virtual_socket_paths import TUNNELS
from .transport.wait_observer import report_wait

__all__ = [
    "BLOB_BYTES_MAX",
    "BLOB_CHUNKS_MAX",
    "CHUNK_BYTES_MAX",
    "REF_BYTES",
    "BlobRef",
    "BlobState",
    "Blobs",
    "Chunk",
    "MissingChunks",
    "Upload",
    "chunk_of",
    "reference_of",
    "split_value",
]

STALL_S = 30.0
"""The default time without progress after which a transfer fails."""
POLL_S = 0.1
"""The longest time for which one request waits for other members, and thus the interval of progress reports."""
PACE_CHECK_CHUNKS = 16
"""How many chunk files are read before the daemon is asked again whether to pause between them."""

Progress = Callable[[int, int], object]
"""Receives the bytes done and the bytes remaining. It may raise an exception to cancel the transfer."""


class BlobState(NamedTuple):
    """How much of a blob the daemon holds. `error` says why fetching the rest is stuck, or is empty."""

    size: int
    bytes_held: int
    is_complete: bool
    error: str


class MissingChunks(PeernodeError):
    """The daemon lacks chunks that were passed to `Upload.add_known`."""

    code = "unavailable"


class Blobs:
    """The blobs of one keyspace on one node.

    A value must be written on the node that took the upload, so `client` should not be a pool of several nodes.
    A transfer that makes no progress for `stall_s` raises a retryable error.
    """

    def __init__(
        self, client: Client | Channel, keyspace: str | None = None, *, stall_s: Duration = STALL_S
    ) -> None:
        self._calls = _BlobCalls(client, keyspace, seconds(stall_s))

    def unsupported_reason(self) -> str:
        """Return why this client cannot store blobs in the keyspace at present, or "" if it can."""
        try:
            return str(self._calls.call("blob.check")["reason"])
        except NotAllowed as error:
            return error.message

    @contextmanager
    def upload(self, size: int, *, acks: int | None = None, offers: bool | None = None) -> Iterator[Upload]:
        """Start an upload of about `size` bytes, or raise if they do not fit on the daemon's disk.

        Write the value that names the blob inside the block, because the chunks may be collected afterwards.
        `acks` is the default for `Upload.finish`, and lets other members fetch chunks during the upload.

        With `offers`, the client hashes each chunk, and sends only those that the daemon lacks. This is the default
        for a connection with a ticket. On a local socket, sending a chunk is cheaper than hashing it a second time.
        """
        with self._calls.handle("blob.begin", size=size, acks=acks) as handle:
            upload = Upload(self._calls, handle, acks, self._calls.is_remote if offers is None else offers)
            try:
                yield upload
            finally:
                upload.discard_pending()

    def pinned(self, ref: BlobRef | None = None) -> AbstractContextManager[object]:
        """Keep the daemon from collecting a blob, or all blobs, until the block ends or the connection is lost."""
        return self._calls.handle("blob.pin", ref=ref and ref.packed)

    def state(self, ref: BlobRef, wait_s: Duration = 0) -> BlobState:
        """Return how much of a blob the daemon holds, after waiting up to `wait_s` for it to be complete."""
        deadline_s = monotonic_s() + seconds(wait_s)
        while True:
            wait_ms = _wait_ms(deadline_s - monotonic_s())
            response = self._calls.call("blob.state", ref=ref.packed, wait_ms=wait_ms)
            state = BlobState(*(response[name] for name in BlobState._fields))
            if state.is_complete or monotonic_s() >= deadline_s:
                return state

    def chunks(self, ref: BlobRef) -> list[Chunk]:
        """Return the chunk list of a blob, waiting for the daemon to fetch it if necessary."""
        return unpack_chunk_list(self._list(ref)["chunks"])

    def read(self, ref: BlobRef, chunks: Iterable[Chunk] | None = None) -> Generator[bytes]:
        """Yield the verified content of a blob's chunks, or only of the given ones.

        The read follows a transfer that is still in progress. Close the generator if you do not exhaust it.
        """
        with self.pinned(ref):
            listing = self._list(ref)
            directory = b"" if self._calls.is_remote else listing["directory"]
            chunks = unpack_chunk_list(listing["chunks"]) if chunks is None else chunks
            if directory and _read_file(directory, Chunk(ref.hash, len(listing["chunks"]))):
                yield from self._read_files(ref, chunks, directory)
            else:
                yield from self._request_chunks(ref, chunks)

    def _list(self, ref: BlobRef) -> Any:
        return self._when_fetched(
            ref, "blob.list", {"ref": ref.packed, "wait_ms": _wait_ms(self._calls.stall_s)}
        )

    def _read_files(self, ref: BlobRef, chunks: Iterable[Chunk], directory: bytes) -> Iterator[bytes]:
        """Read chunks from the daemon's files. Requesting a missing or corrupt one makes the daemon fetch it."""
        for chunk in self._paced(ref, chunks):
            if (data := _read_file(directory, chunk)) is None:
                self.state(ref, min(POLL_S, self._calls.stall_s))  # let a running transfer get ahead
                data = _read_file(directory, chunk)
            yield from self._request_chunks(ref, [chunk]) if data is None else [data]

    def _paced(self, ref: BlobRef, chunks: Iterable[Chunk]) -> Iterator[Chunk]:
        """Yield the chunks with the pauses that the daemon asks for while it serves many small writes."""
        pause_ms = 0
        for index, chunk in enumerate(chunks):
            if index % PACE_CHECK_CHUNKS == 1:
                pause_ms = self._calls.call("blob.state", ref=ref.packed)["pause_ms"]
            if pause_ms:
                time.sleep(pause_ms / 1000)
            yield chunk

    def _request_chunks(self, ref: BlobRef, chunks: Iterable[Chunk]) -> Iterator[bytes]:
        pending: deque[tuple[int, dict[str, object]]] = deque()
        common = {"ref": ref.packed, "wait_ms": _wait_ms(self._calls.stall_s)}

        def next_chunk() -> bytes:
            msgid, params = pending.popleft()
            return bytes(self._when_fetched(ref, "blob.get", params, msgid)["data"])

        try:
            for chunk in chunks:
                params = {**common, "hash": chunk.hash, "size": chunk.size}
                pending.append((self._calls.send("blob.get", **params), params))
                if len(pending) >= CHUNKS_IN_FLIGHT_MAX:
                    yield next_chunk()
            while pending:
                yield next_chunk()
        finally:
            self._calls.discard(msgid for msgid, _ in pending)

    def _when_fetched(self, ref: BlobRef, method: str, params: dict[str, object], msgid: int = 0) -> Any:
        """Return the result of a read, repeating it while the blob arrives. `msgid` is an attempt already sent."""
        stall = self._calls.stall_timer(method)
        while True:
            sent_s = monotonic_s()
            try:
                return self._calls.result(msgid or self._calls.send(method, **params))
            except PeernodeError as error:
                is_late = error.code in ("unavailable", "overloaded") and error.retryable
                if not is_late or stall.is_stalled(self.state(ref).bytes_held):
                    raise
            if not msgid:
                time.sleep(max(0.0, sent_s + POLL_S - monotonic_s()))
            msgid = 0


class Upload:
    """A blob that is being uploaded: see `Blobs.upload`. After `finish`, `chunks` is its chunk list."""

    def __init__(self, calls: _BlobCalls, handle: int, acks: int | None, offers: bool) -> None:
        self._calls = calls
        self._handle = handle
        self._acks = acks
        self._makes_offers = offers
        self.chunks: list[Chunk] = []
        self.bytes_sent = 0
        self._with_content: set[Chunk] = set()
        self._offers: deque[tuple[int, int, bytes]] = deque()
        """The pending offers: (message id, index in `chunks`, content)."""
        self._puts: deque[tuple[int, int]] = deque()

    def add(self, data: bytes | bytearray | memoryview) -> None:
        """Append a chunk. An error may surface only in a later call."""
        content, index = bytes(data), len(self.chunks)
        if not self._makes_offers:
            self.add_known(Chunk(b"", len(content)))  # the daemon responds with the hash
            self._put(index, content)
            return
        self.add_known(chunk := chunk_of(content))
        if chunk not in self._with_content:
            self._with_content.add(chunk)
            self._offers.append((self._offer([chunk]), index, content))
            if len(self._offers) > CHUNKS_IN_FLIGHT_MAX:
                self._finish_offer()

    def add_known(self, chunk: Chunk) -> None:
        """Append a chunk that the daemon already has. If it does not, `finish` raises `MissingChunks`."""
        if not 0 < chunk.size <= CHUNK_BYTES_MAX:
            text = f"a chunk must have between 1 and {CHUNK_BYTES_MAX} bytes, not {chunk.size}"
            raise PeernodeError(text, code="too_large" if chunk.size > 0 else "invalid")
        if len(self.chunks) >= BLOB_CHUNKS_MAX:
            text = f"a blob may have at most {BLOB_CHUNKS_MAX} chunks"
            raise PeernodeError(text, code="too_large", hint="use larger chunks, or several blobs")
        self.chunks.append(chunk)

    def missing(self, chunks: Sequence[Chunk]) -> list[Chunk]:
        """Return those of `chunks` that the daemon lacks. It keeps the others for `add_known`."""
        missing: list[Chunk] = []
        for start in range(0, len(chunks), OFFERED_CHUNKS_MAX):
            response = self._calls.result(self._offer(chunks[start : start + OFFERED_CHUNKS_MAX]))
            missing += unpack_chunk_list(response["missing"])
        return missing

    def finish(self, acks: int | None = None, progress: Progress | None = None) -> BlobRef:
        """Return the blob's reference once the daemon and `acks` other members have it on disk.

        In a coordinated keyspace, this also waits for a majority of the voters. `progress` follows the copies.
        """
        while self._offers:
            self._finish_offer()
        while self._puts:
            self._finish_put()
        if missing := self.missing(list(set(self.chunks) - self._with_content)):
            text = f"the daemon lacks {len(missing)} of the chunks that were added without their content"
            raise MissingChunks(text, hint="upload the blob again with its content", retryable=True)
        self._calls.call("blob.seal", handle=self._handle, chunks=pack_chunk_list(self.chunks))
        self._replicate(self._acks if acks is None else acks, progress)
        return reference_of(self.chunks)

    def discard_pending(self) -> None:
        """Ignore the responses that are still outstanding. The end of the `upload` block calls this."""
        self._calls.discard([put[0] for put in self._puts] + [offer[0] for offer in self._offers])

    def _offer(self, chunks: Iterable[Chunk]) -> int:
        return self._calls.send("blob.offer", handle=self._handle, chunks=pack_chunk_list(chunks))

    def _finish_offer(self) -> None:
        msgid, index, content = self._offers.popleft()
        if self._calls.result(msgid)["missing"]:
            self._put(index, content)

    def _put(self, index: int, content: bytes) -> None:
        if len(self._puts) >= CHUNKS_IN_FLIGHT_MAX:
            self._finish_put()
        self._puts.append((self._calls.send("blob.put", handle=self._handle, data=content), index))
        self.bytes_sent += len(content)

    def _finish_put(self) -> None:
        msgid, index = self._puts.popleft()
        self.chunks[index] = self.chunks[index]._replace(hash=self._calls.result(msgid)["hash"])
        self._with_content.add(self.chunks[index])

    def _replicate(self, acks: int | None, progress: Progress | None) -> None:
        stall = self._calls.stall_timer("blob.replicate")
        while True:
            state = self._calls.call(
                "blob.replicate", handle=self._handle, acks=acks, wait_ms=_wait_ms(POLL_S)
            )
            if progress is not None:
                progress(state["bytes_done"], state["bytes_remaining"])
            if state["is_done"]:
                return
            if stall.is_stalled(state["bytes_done"]):
                raise PeernodeError(
                    f"the blob has {state['copies']} of the {state['copies_needed']} copies that it needs, "
                    f"and copying has made no progress for {self._calls.stall_s:g} s",
                    code="unavailable",
                    hint="to check the other members, run: peernode health",
                    retryable=True,
                )


class _BlobCalls:
    """Sends `blob.*` requests for one keyspace. A response may take `stall_s` longer than the client's timeout."""

    def __init__(self, client: Client | Channel, keyspace: str | None, stall_s: float) -> None:
        self._channel = client if isinstance(client, Channel) else client._channels.call_channel()
        self._keyspace, self.stall_s = keyspace, stall_s
        self.is_remote = self._channel.path in TUNNELS

    def call(self, method: str, **params: object) -> Any:
        return self.result(self.send(method, **params))

    def send(self, method: str, **params: object) -> int:
        if "data" in params:
            self._channel.drain()
        return self._channel.send(RpcRequest(method, {"keyspace": self._keyspace, **params}))

    def result(self, msgid: int) -> Any:
        response = self._channel.wait_response(msgid, self.stall_s)
        if isinstance(response, PeernodeError):
            raise response
        return response

    def stall_timer(self, method: str) -> _StallTimer:
        return _StallTimer(self.stall_s, partial(report_wait, self._channel.path, method))

    def discard(self, msgids: Iterable[int]) -> None:
        self._channel.discard(msgids)

    @contextmanager
    def handle(self, method: str, **params: object) -> Iterator[int]:
        """Open an upload or a pin, and close it afterwards. The daemon closes it if the connection is lost."""
        handle = self.call(method, **params)["handle"]
        try:
            yield handle
        finally:
            with suppress(NoDaemon, TimedOut):
                if not self._channel.is_lost():
                    self._channel.call_raw(RpcRequest("blob.close", {"handle": handle}))


class _StallTimer:
    """Detects that a count of bytes has not changed for `stall_s`, and reports how long it has not."""

    def __init__(self, stall_s: float, report: Callable[[float], None]) -> None:
        self._stall_s = stall_s
        self._report = report
        self._count = 0
        self._changed_s = monotonic_s()

    def is_stalled(self, count: int) -> bool:
        if count != self._count:
            self._count, self._changed_s = count, monotonic_s()
        self._report(monotonic_s() - self._changed_s)
        return monotonic_s() - self._changed_s >= self._stall_s


def _read_file(directory: bytes, chunk: Chunk) -> bytes | None:
    """Return a chunk from the daemon's directory, or None if its file is inaccessible or has other content."""
    try:
        file = os.open(
            b"%b/%b" % (directory, chunk.hash.hex().encode()), os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
        )
        try:
            data = os.pread(file, min(chunk.size, CHUNK_BYTES_MAX) + 1, 0)
        finally:
            os.close(file)
    except OSError as error:
        if is_from_signal_handler(error):
            raise
        return None
    return data if chunk_of(data) == chunk else None


def _wait_ms(limit_s: float) -> int:
    return round(max(0.0, min(limit_s, POLL_S)) * 1000)
