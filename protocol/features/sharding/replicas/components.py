"""The components of one shard replica's store."""

import msgspec

from ....core.component import Component
from ....core.rows import MetaRow
from ....core.turn import Turn
from ....keyspaces.definitions import KeyspaceDefinition
from ....kv.write_validation import Write
from ....limits import SHARD_RETRACTIONS_MAX
from ....store_wiring import StoreComponents
from ....types import NodeId

RETRACTIONS_META_KEY = "shard_retractions"

Retraction = tuple[bytes, int, int]
"""(node, lineage, cutoff): the entries of that writer with timestamps after the cutoff are retracted."""


class ShardComponents(StoreComponents):
    """The store of one shard replica. It has its own hybrid clock."""

    def in_order(self) -> tuple[Component, ...]:
        """Return the components in the order in which their hooks are called, as in the root store."""
        return (
            self.replica,
            *self._derived_state(),
            *self._cleanup(),
            *self._replication(),
            *self._key_requests(),
        )

    def stored_retractions(self) -> list[Retraction]:
        """Return the durable retractions of this replica and of its peers, which its status passes on."""
        stored = self.store.get_meta(RETRACTIONS_META_KEY)
        return msgspec.msgpack.decode(stored, type=list[Retraction]) if stored else []

    def add_retractions(self, retractions: list[Retraction]) -> bool:
        """Apply retractions to the replica, and return whether any of them was new."""
        add = self.replica.retractions.add
        return sum(add(NodeId(node), [(lineage, cutoff)]) for node, lineage, cutoff in retractions) > 0

    def on_new_retractions(self, turn: Turn) -> None:
        """Store the known retractions, and fetch the entries that the retracted ones had superseded."""
        turn.stage(MetaRow(RETRACTIONS_META_KEY, self._encode_retractions()))
        self.sync_receiver.refetch(turn)

    def store_missing_retractions(self, turn: Turn) -> None:
        """Store the retractions that a crash or a failed commit has kept out of the replica's status."""
        if self.replica.retractions.has_any and self._encode_retractions() != self.store.get_meta(
            RETRACTIONS_META_KEY
        ):
            self.on_new_retractions(turn)

    def _encode_retractions(self) -> bytes:
        by_lineage = sorted(
            self.replica.retractions.newest(), key=lambda retraction: (retraction[1], retraction[0])
        )
        return msgspec.msgpack.encode(by_lineage[-SHARD_RETRACTIONS_MAX:])

    def _coordinate(self, turn: Turn, write: Write, keyspace: KeyspaceDefinition) -> None:
        raise AssertionError("a sharded keyspace has no voters")

    def _publish_store_id(self, turn: Turn, store_id: bytes) -> None:
        self.sync_receiver.refetch(turn)  # only voters need the id; the next status carries the new lineage
