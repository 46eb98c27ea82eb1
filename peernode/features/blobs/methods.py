"""The `blob.*` methods, which upload and read blobs one chunk at a time.

A request that waits for the disk or for other members runs in a task of its own. The connection's limits on pending
requests and bytes bound these tasks.
"""

from collections.abc import Awaitable, Callable
from contextlib import ExitStack, nullcontext
from typing import Annotated, TypedDict

import msgspec

from peernode.protocol.core.blob_format import (
    BLOB_BYTES_MAX,
    BlobRef,
    Chunk,
    pack_chunk_list,
    reference_in,
    split_chunk_list,
    unpack_chunk_list,
)
from peernode.protocol.errors import RequestError
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE
from peernode.protocol.limits import CHUNK_BYTES_MAX

from ...api.api import Api
from ...api.data.kv import Acks
from ...api.rpc_types import EmptyResponse, Params, Responder
from ...api.subscriptions import NotificationSink
from ...limits import SMALL_MESSAGE_BYTES
from .handles import HANDLES, Handle
from .keyspaces import keyspace_id
from .limits import BLOB_PACED_REST_MAX_S, BLOB_WAIT_MS_MAX
from .service import blob_service
from .types import BlobError, Replication
from .uploads import Upload

CHUNKS_AT_ONCE_MAX = 256
"""The chunks of an offer that are decoded and looked up in one step."""
WaitMs = Annotated[int, msgspec.Meta(ge=0, le=BLOB_WAIT_MS_MAX)]


class BlobCheck(Params, frozen=True):
    keyspace: str = DEFAULT_KEYSPACE


class BlobBegin(Params, frozen=True):
    """Parameters of `blob.begin`. `size` is the disk space that the client expects to need."""

    size: Annotated[int, msgspec.Meta(ge=0, le=BLOB_BYTES_MAX)]
    keyspace: str = DEFAULT_KEYSPACE
    acks: Acks = 0


class BlobChunks(Params, frozen=True):
    """Parameters of `blob.offer` and `blob.seal`. `chunks` is a packed chunk list."""

    handle: int
    chunks: bytes
    keyspace: str = DEFAULT_KEYSPACE


class BlobPut(Params, frozen=True):
    handle: int
    data: Annotated[bytes, msgspec.Meta(min_length=1, max_length=CHUNK_BYTES_MAX)]
    keyspace: str = DEFAULT_KEYSPACE


class BlobReplicate(Params, frozen=True):
    handle: int
    keyspace: str = DEFAULT_KEYSPACE
    acks: Acks = 0
    wait_ms: WaitMs = 0


class BlobPin(Params, frozen=True):
    """Parameters of `blob.pin`. Without `ref`, the blobs of all keyspaces are pinned."""

    ref: bytes | None = None
    keyspace: str = DEFAULT_KEYSPACE


class BlobClose(Params, frozen=True):
    handle: int


class BlobQuery(Params, frozen=True):
    ref: bytes
    keyspace: str = DEFAULT_KEYSPACE
    wait_ms: WaitMs = 0


class BlobGet(Params, frozen=True):
    ref: bytes
    hash: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
    size: Annotated[int, msgspec.Meta(ge=1, le=CHUNK_BYTES_MAX)]
    keyspace: str = DEFAULT_KEYSPACE
    wait_ms: WaitMs = 0


class CheckResponse(TypedDict):
    reason: str


class HandleResponse(TypedDict):
    handle: int


class OfferResponse(TypedDict):
    missing: bytes


class StoredResponse(TypedDict):
    hash: bytes


class SealResponse(TypedDict):
    ref: bytes


class StateResponse(TypedDict):
    size: int
    bytes_held: int
    is_complete: bool
    error: str
    pause_ms: int


class ListResponse(TypedDict):
    chunks: bytes
    directory: bytes


class ChunkResponse(TypedDict):
    data: bytes


# Uploads


def check(api: Api, params: BlobCheck, respond: Responder[CheckResponse]) -> None:
    """Report why blobs cannot be stored in a keyspace. The reason is empty if they can."""

    async def work(keyspace: int) -> CheckResponse:
        error = blob_service(api.runtime).unsupported(keyspace)
        return {"reason": "" if error is None else error.message}

    _run(api, params.keyspace, work, respond)


def begin(api: Api, params: BlobBegin, respond: Responder[HandleResponse], sink: NotificationSink) -> None:
    """Open an upload, whose chunks are kept until it is closed."""

    async def work(keyspace: int) -> HandleResponse:
        upload = blob_service(api.runtime).open_upload(keyspace, params.size, params.acks)
        return {"handle": HANDLES.get(api).add(sink, Handle(keyspace, upload.close, upload))}

    _run(api, params.keyspace, work, respond)


def offer(api: Api, params: BlobChunks, respond: Responder[OfferResponse], sink: NotificationSink) -> None:
    """Add chunks to an upload by their hashes, and report those whose content the client has to send."""

    async def work(upload: Upload) -> OfferResponse:
        parts = split_chunk_list(params.chunks, CHUNKS_AT_ONCE_MAX) or [b""]
        missing = [pack_chunk_list(await upload.missing(_parse_chunks(part))) for part in parts]
        return {"missing": b"".join(missing)}

    _run_on_upload(api, sink, params, work, respond)


def put(api: Api, params: BlobPut, respond: Responder[StoredResponse], sink: NotificationSink) -> None:
    """Store one chunk of an upload."""

    async def work(upload: Upload) -> StoredResponse:
        return {"hash": (await upload.add(params.data)).hash}

    _run_on_upload(api, sink, params, work, respond)


def seal(api: Api, params: BlobChunks, respond: Responder[SealResponse], sink: NotificationSink) -> None:
    """Store the chunk list of an upload, and respond when the whole blob is durable on this node."""

    async def work(upload: Upload) -> SealResponse:
        is_long = len(params.chunks) > SMALL_MESSAGE_BYTES
        async with HANDLES.get(api).long_lists if is_long else nullcontext():
            return {"ref": (await upload.seal(_parse_chunks(params.chunks))).packed}

    _run_on_upload(api, sink, params, work, respond)


def replicate(
    api: Api, params: BlobReplicate, respond: Responder[Replication], sink: NotificationSink
) -> None:
    """Have other members copy a sealed blob, and report their progress."""

    async def work(upload: Upload) -> Replication:
        return await upload.replicate(params.acks, params.wait_ms / 1000)

    _run_on_upload(api, sink, params, work, respond)


def close(api: Api, params: BlobClose, respond: Responder[EmptyResponse], sink: NotificationSink) -> None:
    """End an upload or a pin. A handle that is not open is ignored."""
    HANDLES.get(api).close(sink, params.handle)
    respond({})


# Reads


def pin(api: Api, params: BlobPin, respond: Responder[HandleResponse], sink: NotificationSink) -> None:
    """Keep one blob, or all blobs, from being collected on this node."""

    async def work(keyspace: int) -> HandleResponse:
        pins = ExitStack()
        if params.ref is None:
            pins.enter_context(blob_service(api.runtime).collection_paused())
        else:
            pins.callback(blob_service(api.runtime).pin(keyspace, _parse_ref(params.ref)))
        return {"handle": HANDLES.get(api).add(sink, Handle(keyspace, pins.close))}

    _run(api, params.keyspace, work, respond)


def state(api: Api, params: BlobQuery, respond: Responder[StateResponse]) -> None:
    """Report how much of a blob this node holds, after waiting for it to be complete."""

    async def work(keyspace: int) -> StateResponse:
        blobs = blob_service(api.runtime)
        held = await blobs.state(keyspace, _parse_ref(params.ref), params.wait_ms / 1000)
        return {
            "size": held.size,
            "bytes_held": held.bytes_held,
            "is_complete": held.is_complete,
            "error": held.error,
            "pause_ms": round(1000 * BLOB_PACED_REST_MAX_S) if blobs.pacer.is_active else 0,
        }

    _run(api, params.keyspace, work, respond)


def list_chunks(
    api: Api, params: BlobQuery, respond: Responder[ListResponse], sink: NotificationSink
) -> None:
    """Read the chunk list of a blob. A client that has named no user also learns where the chunks are stored."""

    async def work(keyspace: int) -> ListResponse:
        blobs = blob_service(api.runtime)
        chunks = await blobs.chunk_list(keyspace, _parse_ref(params.ref), params.wait_ms / 1000)
        directory = b"" if sink.login else bytes(blobs.files.root.absolute() / str(keyspace))
        return {"chunks": pack_chunk_list(chunks), "directory": directory}

    _run(api, params.keyspace, work, respond)


def get(api: Api, params: BlobGet, respond: Responder[ChunkResponse]) -> None:
    """Read and verify one chunk of a blob."""

    async def work(keyspace: int) -> ChunkResponse:
        ref, chunk = _parse_ref(params.ref), Chunk(params.hash, params.size)
        return {
            "data": await blob_service(api.runtime).read_chunk(keyspace, ref, chunk, params.wait_ms / 1000)
        }

    _run(api, params.keyspace, work, respond)


def _run_on_upload[T](
    api: Api,
    sink: NotificationSink,
    params: BlobChunks | BlobPut | BlobReplicate,
    work: Callable[[Upload], Awaitable[T]],
    respond: Responder[T],
) -> None:
    async def with_upload(keyspace: int) -> T:
        with HANDLES.get(api).upload(sink, keyspace, params.handle) as upload:
            return await work(upload)

    _run(api, params.keyspace, with_upload, respond)


def _run[T](api: Api, name: str, work: Callable[[int], Awaitable[T]], respond: Responder[T]) -> None:
    """Call `work` in a new task with the id of the keyspace `name`, and respond with its result or its error."""

    async def task(keyspace: int) -> None:
        try:
            respond(await work(keyspace))
        except BlobError as failure:
            respond(failure.error)
        api.runtime.flush_clients()

    try:
        # Resolve the name now, so that it means the keyspace for which the user's grants were checked.
        api.runtime.nursery.start_soon(task, keyspace_id(api, name))
    except BlobError as failure:
        respond(failure.error)


def _parse_ref(value: bytes) -> BlobRef:
    if (ref := reference_in(value)) is None:
        hint = "pass the `ref` that blob.seal returned, or a value that starts with it"
        raise BlobError(RequestError("invalid", "`ref` is not a reference to a blob", hint))
    return ref


def _parse_chunks(packed: bytes) -> list[Chunk]:
    try:
        return unpack_chunk_list(packed)
    except ValueError as error:
        hint = "for each chunk, send its BLAKE3 hash and then its size as 4 bytes in big-endian order"
        raise BlobError(RequestError("invalid", str(error), hint)) from None
