"""Reads and signs the blocks of a snapshot that this node has offered.

A block is read from the live store in short steps in the main thread. No read transaction outlasts a step, so a slow
receiver does not make the WAL grow, and nothing is written to the disk.
"""

from contextlib import closing

import msgspec
import trio

from peernode.protocol.antientropy.snapshot.blocks import BlockBuilder, BlockRequest
from peernode.protocol.core.blob_format import chunk_of
from peernode.protocol.identity.keys import Ed25519Keys
from peernode.protocol.limits import SYNC_ROWS_MAX
from peernode.protocol.replica.store import CorruptRow
from peernode.protocol.types import NodeId
from peernode.protocol.wiring import Components

from ...limits import SNAPSHOT_STEP_ROWS
from ...net.bulk_connection import BulkError
from ...store.reader import StoreReader
from ...store.reads.table_reader import TableReader

BULK_KIND = "snapshot"
SIGNATURE_DOMAIN = b"peernode/snapshot/1\0"
ROWS_PER_S = 60_000
"""Roughly how fast rows are read. It converts the time that other tasks took into the length of the next step."""


def signed_message(receiver: NodeId, request: bytes, block: bytes) -> bytes:
    """Return what the donor signs: that `block` is its response to this request of this node."""
    return SIGNATURE_DOMAIN + receiver + chunk_of(request).hash + chunk_of(block).hash


class SnapshotDonor:
    """Serves the bulk requests of the kind `BULK_KIND`."""

    def __init__(self, components: Components, reader: StoreReader, keys: Ed25519Keys) -> None:
        self._components = components
        self._reader = reader
        self._keys = keys

    async def serve(self, peer: NodeId, body: bytes) -> bytes:
        """Return a signature followed by the block that an encoded `BlockRequest` asks for. Raises `BulkError`."""
        try:
            request = msgspec.msgpack.decode(body, type=BlockRequest)
        except (msgspec.DecodeError, RecursionError) as error:
            raise BulkError(f"the request for a block is malformed: {error}") from None
        try:
            block = await self._read_block(peer, request)
        except CorruptRow:
            raise BulkError("the member's database has a corrupt row") from None
        return self._keys.sign(signed_message(peer, body, block)) + block

    async def _read_block(self, peer: NodeId, request: BlockRequest) -> bytes:
        builder, count = BlockBuilder(request.after, SYNC_ROWS_MAX), SNAPSHOT_STEP_ROWS
        while True:
            # Check before each step: the rows of a dropped shard replica vanish, which would look like their end.
            with closing(self._offered_store(peer, request).checksummed_after(builder.position)) as rows:
                if builder.add(rows, count):
                    return builder.encode()
            paused_s = trio.current_time()
            await trio.lowlevel.checkpoint()
            # A busy node spends about a third of its time here, so that its clients cannot starve the snapshot.
            count = int((trio.current_time() - paused_s) * ROWS_PER_S / 2)
            count = min(max(count, SNAPSHOT_STEP_ROWS), SYNC_ROWS_MAX)

    def _offered_store(self, peer: NodeId, request: BlockRequest) -> TableReader:
        if request.shard is None:
            if self._components.sync_sender.has_offered(peer, request.session):
                return self._reader
        else:
            replica = self._components.sharding.replicas.replicas.get(request.shard)
            if replica is not None and replica.components.sync_sender.has_offered(peer, request.session):
                return self._reader.shard(replica.row.number)
        raise BulkError("the member does not offer this snapshot")
