"""Fetches the snapshot blocks that the core requests, and verifies their signatures."""

from collections.abc import Callable

import msgspec

from peernode.protocol.antientropy.snapshot.transfer import BlockFetched, FetchBlock
from peernode.protocol.identity.keys import Ed25519Keys
from peernode.protocol.identity.signatures import SIGNATURE_BYTES
from peernode.protocol.inputs import Input, ShardInput
from peernode.protocol.wiring import Components

from ...net.bulk_connection import BulkError
from ...store.reader import StoreReader
from ..bulk import BulkTransport
from .donor import BULK_KIND, SnapshotDonor, signed_message


class SnapshotService:
    """Serves blocks, performs the effect `FetchBlock`, and reports the progress of all snapshots."""

    def __init__(
        self,
        components: Components,
        bulk: BulkTransport,
        reader: StoreReader,
        keys: Ed25519Keys,
        dispatch: Callable[[Input], None],
    ) -> None:
        self._components = components
        self._bulk = bulk
        self._keys = keys
        self._dispatch = dispatch
        bulk.serve(BULK_KIND, SnapshotDonor(components, reader, keys).serve, is_large=True)

    def progress(self) -> tuple[int, int]:
        """Return the bytes (done, remaining) of the snapshots that are being fetched. The second is an estimate."""
        shards = (replica.components for replica in self._components.sharding.replicas.replicas.values())
        counts = [store.sync_receiver.snapshot_bytes for store in (self._components, *shards)]
        return sum(done for done, _ in counts), sum(remaining for _, remaining in counts)

    async def fetch(self, effect: FetchBlock) -> None:
        """Fetch one block, and pass it or the error to the store that requested it."""
        request = effect.request
        try:
            result = BlockFetched(request, await self._request(effect))
        except BulkError as error:
            result = BlockFetched(request, b"", str(error))
        self._dispatch(result if request.shard is None else ShardInput(request.shard, result))

    async def _request(self, effect: FetchBlock) -> bytes:
        body = msgspec.msgpack.encode(effect.request)
        response = await self._bulk.request(effect.peer, BULK_KIND, body)
        signature, block = response[:SIGNATURE_BYTES], response[SIGNATURE_BYTES:]
        if not self._keys.verify(effect.peer, signature, signed_message(self._keys.node_id, body, block)):
            raise BulkError("a block does not match its signature")
        return block
