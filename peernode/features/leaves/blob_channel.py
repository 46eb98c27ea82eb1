"""The channel on which each end of a leaf link asks the other for chunks of blobs.

A leaf's fetcher asks for the blobs that its rows name. A member asks for the blob of an uploaded row, which the core
holds back meanwhile. Both ends serve a chunk only as a part of a blob that a key within the leaf's grants refers to.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count
from typing import Annotated
from weakref import WeakValueDictionary

import msgspec
import trio

from peernode.protocol.core.blob_format import BlobRef, pack_chunk_list, unpack_reference
from peernode.protocol.errors import CloseReason, ProtocolViolation
from peernode.protocol.features.blobs.delta import encode
from peernode.protocol.features.blobs.messages import GetDelta, PackedRef
from peernode.protocol.features.leaves.link import FetchLeafBlob, LeafBlobFetched
from peernode.protocol.limits import CHUNK_BYTES_MAX
from peernode.protocol.network_profile import LEAF_PING_S, Network
from peernode.protocol.types import LinkId

from ...api.api import Api
from ...limits import CHUNK_DOWNLOADS_MAX
from ...net.bulk_connection import BulkError
from ..blobs.service import blob_service
from ..blobs.types import BlobError, unavailable
from .blob_transfers import LeafTransfers, rest_after
from .limits import LEAF_CHUNK_WAIT_S, LEAF_TRANSFERS_MAX
from .link import DETAIL_CHARS_MAX, LeafLink, decode
from .switchboard import SWITCHBOARD, ChannelHandler

NOT_NAMED = "no key in the leaf's ranges names a blob with this chunk"


class Ask(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """A request on a leaf link for a chunk of the blob `ref`, or for its chunk list."""

    id: int
    ref: PackedRef
    request: GetDelta


class Answer(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The response to a request for a blob's chunk on a leaf link: the encoded chunk, or why it is not served."""

    id: int
    encoded: Annotated[bytes, msgspec.Meta(max_length=2 * CHUNK_BYTES_MAX)]
    error: Annotated[str, msgspec.Meta(max_length=DETAIL_CHARS_MAX)] = ""


class Message(msgspec.Struct, frozen=True, array_like=True):
    content: Ask | Answer


class Transfers:
    """The requests for chunks that are open on one leaf link, in both directions."""

    def __init__(self, link: LeafLink, channel: int) -> None:
        self.link, self._channel = link, channel
        self.serving = 0
        self.scopes: set[trio.CancelScope] = set()
        self._ids = count()
        self._asked: dict[int, trio.MemorySendChannel[Answer]] = {}
        self._is_down = False

    def send(self, content: Ask | Answer, on_sent: Callable[[], Awaitable[None]] | None = None) -> None:
        self.link.send(self._channel, msgspec.msgpack.encode(Message(content)), on_sent)

    async def ask(self, ref: BlobRef, request: GetDelta) -> Answer:
        sender, receiver = trio.open_memory_channel[Answer](1)
        self._asked[number := next(self._ids)] = sender
        self.send(Ask(number, ref.packed, request))
        if self._is_down:
            self.close()
        return await receiver.receive()

    def on_answer(self, answer: Answer) -> None:
        if (sender := self._asked.pop(answer.id, None)) is None:
            raise ProtocolViolation(CloseReason.MALFORMED, "a chunk that was not asked for")
        sender.send_nowait(answer)

    def close(self) -> None:
        self._is_down = True
        for scope in self.scopes:
            scope.cancel()
        for number in list(self._asked):
            self.on_answer(Answer(number, b"", "the link was closed"))


class BlobOnLink:
    """Fetches the chunks of one blob from the other end of a leaf link. It implements `LinkSource`."""

    def __init__(self, transfers: Transfers, ref: BlobRef) -> None:
        self._transfers, self._ref = transfers, ref
        self.is_remote = transfers.link.ping_s > LEAF_PING_S[Network.LAN]

    async def ask(self, request: GetDelta) -> bytes:
        answer = await self._transfers.ask(self._ref, request)
        if answer.error:
            raise BulkError(answer.error)
        return answer.encoded


class BlobChannel(ChannelHandler):
    """Both ends of the blob channel. Each user has one transfer at a time in each direction, at a limited rate."""

    def __init__(self, api: Api, channel: int) -> None:
        self._api = api
        self._blobs = blob_service(api.runtime)
        self._channel = channel
        self._leaf_transfers = LeafTransfers(self._blobs.context, self._blobs.exchange)
        self._board = SWITCHBOARD.get(api)
        self._transfers: dict[LinkId, Transfers] = {}
        self._sending, self._receiving = Turns(), Turns()
        api.runtime.subscribe(FetchLeafBlob, self._on_fetch)

    def on_up(self, link: LeafLink) -> None:
        if self._api.node.config.is_leaf:
            self._blobs.set_uplink(partial(BlobOnLink, self._transfers_of(link)))

    def on_payload(self, link: LeafLink, payload: bytes) -> None:
        message, transfers = decode(payload, Message).content, self._transfers_of(link)
        if isinstance(message, Answer):
            transfers.on_answer(message)
        elif transfers.serving > CHUNK_DOWNLOADS_MAX:
            raise ProtocolViolation(CloseReason.TOO_LARGE, "too many requests for chunks at once")
        else:
            transfers.serving += 1
            self._start(transfers, self._sending, partial(self._serve, transfers, message))

    def on_down(self, link: LeafLink) -> None:
        if (transfers := self._transfers.pop(link.id, None)) is not None:
            transfers.close()
        if self._api.node.config.is_leaf:
            self._blobs.set_uplink(None)

    def _transfers_of(self, link: LeafLink) -> Transfers:
        return self._transfers.get(link.id) or self._transfers.setdefault(
            link.id, Transfers(link, self._channel)
        )

    def _start(self, transfers: Transfers, turns: Turns, work: Callable[[], Awaitable[None]]) -> None:
        """Start a task that runs `work` once the link's user has no other transfer, and that ends with the link."""
        transfers.scopes.add(scope := trio.CancelScope())

        async def task() -> None:
            with scope:
                async with turns.of_user(transfers.link.user), turns.slots:
                    await work()
            transfers.scopes.remove(scope)

        self._api.runtime.start_task(task)

    def _may_read(self, link: LeafLink, keyspace: int) -> Callable[[bytes], bool]:
        return partial(self._api.node.leaf_may_read, link.id, keyspace)

    async def _serve(self, transfers: Transfers, ask: Ask) -> None:
        request = ask.request
        sent = trio.Event()
        chunk = b""
        started_s = trio.current_time()
        try:
            chunk = await self._read(transfers.link, unpack_reference(ask.ref), request)
            may_compress = request.may_compress and self._api.node.config.compresses
            encoded = await self._blobs.run_blocking(
                lambda: encode(chunk, request.checksums, may_compress=may_compress)
            )
            answer = Answer(ask.id, encoded)
        except BlobError as error:
            answer = Answer(ask.id, b"", str(error)[:DETAIL_CHARS_MAX])

        async def on_sent() -> None:
            sent.set()

        self._blobs.counters.bytes_sent += len(answer.encoded)
        transfers.send(answer, on_sent)
        await sent.wait()
        transfers.serving -= 1
        if transfers.link.user:
            await rest_after(started_s, len(chunk))

    async def _read(self, link: LeafLink, ref: BlobRef, request: GetDelta) -> bytes:
        keyspace, blobs = request.keyspace, self._blobs
        if self._leaf_transfers.is_readable(keyspace, ref, self._may_read(link, keyspace)):
            chunks = await blobs.chunk_list(keyspace, ref, LEAF_CHUNK_WAIT_S)
            if request.hash == ref.hash:
                return pack_chunk_list(chunks)
            for chunk in chunks:
                if chunk.hash == request.hash:
                    return await blobs.read_chunk(keyspace, ref, chunk, LEAF_CHUNK_WAIT_S)
        raise unavailable(NOT_NAMED)

    def _on_fetch(self, effect: FetchLeafBlob) -> None:
        if (link := self._board.links.get(effect.link)) is not None:
            transfers = self._transfers_of(link)
            self._start(transfers, self._receiving, partial(self._fetch, transfers, effect))

    async def _fetch(self, transfers: Transfers, effect: FetchLeafBlob) -> None:
        link = transfers.link
        problem = ""
        source, may_read = BlobOnLink(transfers, effect.ref), self._may_read(link, effect.keyspace)
        try:
            await self._leaf_transfers.receive(source, link.peer, effect, may_read)
        except (BlobError, BulkError) as error:
            problem = f"the member cannot fetch the blob that a write names: {error}"
        await rest_after(trio.current_time(), 0)
        self._api.runtime.dispatch(LeafBlobFetched(link.id, problem))


class Turns:
    """Bounds the transfers in one direction: one for each user, and `LEAF_TRANSFERS_MAX` in all."""

    def __init__(self) -> None:
        self.slots = trio.Semaphore(LEAF_TRANSFERS_MAX)
        self._users = WeakValueDictionary[str, trio.Lock]()

    def of_user(self, user: str) -> trio.Lock:
        return self._users.setdefault(user, trio.Lock())
