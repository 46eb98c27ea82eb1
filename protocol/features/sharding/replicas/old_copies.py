"""Keeps an old copy of a shard replica from serving clients if the replica has since been given away.

A replica from a copy of a data directory normally serves the keys that it has. If other members have taken over the
shard since, the copy is not one of the shard's replicas any more, and its answers would hide that all real replicas
are unreachable. The copy is then *withheld*: it serves no client, and is published as filling. It keeps its rows and
syncs as any copy does, so that a wholly restored cluster recovers.

Forgetting the members that took its place does not make the copy complete. To distinguish them from members that were
lost before the copy was made, a complete replica stores which forgotten holders it has *outlived*.

A copy is withheld if as many other members as the keyspace has replicas hold complete ones, or if one does and the
copy is not assigned. The same applies when a peer proves a rollback. That lasts until the copy has compared with the
others, or a rebalance is forced. It cannot compare with a forgotten holder, so only a complete replica or a forced
rebalance then releases it. A copy whose node has a link is also withheld until the node has the current assignment
and holdings.
"""

from collections.abc import Mapping

import msgspec

from ....core.rows import MetaRow, ReplicaRow, ShardRows
from ....core.turn import Turn
from ....keyspaces.placement import ShardId
from ....keyspaces.shard_directory import Holding
from ....recovery.first_sync import ROLLED_BACK_ROW, FirstSyncCause
from ....types import NodeId
from .local_replicas import LocalReplicas
from .messages import ReplicaState
from .replica import ShardHost, ShardReplica

OUTLIVED_META_KEY = "outlived"


class OldCopies:
    """Decides which of this node's shard replicas are withheld."""

    def __init__(self, host: ShardHost, local: LocalReplicas) -> None:
        self._root = host.root
        self._map = host.map
        self._local = local
        self.given_away: set[ShardId] = set()
        """The shards that other members have taken over from this node's old copy.

        Such a copy stays withheld until it has synced with the other replicas, whatever the shard map says later.
        """
        self._has_compared = False
        self._rollbacks = 0

    def awaits_directory(self) -> bool:
        """Return whether the shard directory may be as old as the copy, and a connected peer is about to renew it."""
        root, sync = self._root, self._root.sync_receiver
        if not self._has_compared:
            self._has_compared = root.first_sync.is_informed or (
                bool(sync.peers.compared) and not sync.is_storing
            )
        return bool(root.links) and not self._has_compared

    def note_rollback(self, turn: Turn, rows: Mapping[ShardId, ReplicaRow]) -> bool:
        """Count the unsynced replicas as copies if this turn has proved a rollback, and return whether it has."""
        if self._rollbacks == self._root.write_gate.store_id_resets:
            return False
        self._rollbacks = self._root.write_gate.store_id_resets
        for shard, row in rows.items():
            if (replica := self._local.replicas.get(shard)) is not None:
                first_sync = replica.components.first_sync
                if first_sync.has_synced_this_run or replica.state is ReplicaState.FILLING:
                    continue
                first_sync.assume(FirstSyncCause.COPIED)
            turn.stage(ShardRows(row.number, (ROLLED_BACK_ROW,)))
        return True

    def update(self) -> None:
        """Withhold and release the replicas according to the shard map."""
        replicas, awaits_directory = self._local.replicas, self.awaits_directory()
        self.given_away = {shard for shard, replica in replicas.items() if self._is_given_away(replica)}
        for shard, replica in replicas.items():
            is_withheld = shard in self.given_away or (replica.is_copy and awaits_directory)
            self._local.has_changed |= is_withheld != replica.is_withheld
            replica.is_withheld = is_withheld

    def store_outlived(self, turn: Turn) -> None:
        """For each complete replica, store which holders of its shard have been forgotten so far.

        If the data directory is copied later, those holders are then not mistaken for successors of the copy.
        """
        if self.awaits_directory():
            return
        for replica in self._local.replicas.values():
            if not replica.components.first_sync.is_pending and self._newly_forgotten(replica):
                outlived = msgspec.msgpack.encode(self._map.forgotten_holders(replica.shard))
                turn.stage(ShardRows(replica.row.number, (MetaRow(OUTLIVED_META_KEY, outlived),)))

    def lost_successors(self, replica: ShardReplica) -> set[NodeId]:
        """Return the forgotten members that took over the shard from an old copy that has not synced with them."""
        return self._newly_forgotten(replica) if self._is_given_away(replica) else set()

    def _is_given_away(self, replica: ShardReplica) -> bool:
        return replica.is_copy and (replica.shard in self.given_away or self._has_moved_on(replica))

    def _newly_forgotten(self, replica: ShardReplica) -> set[NodeId]:
        forgotten = {*self._map.forgotten_holders(replica.shard)}
        stored = replica.components.store.get_meta(OUTLIVED_META_KEY) if forgotten else None
        return forgotten - msgspec.msgpack.decode(stored, type=set[NodeId]) if stored else forgotten

    def _has_moved_on(self, replica: ShardReplica) -> bool:
        """Return whether other members, reachable, absent or forgotten, hold the shard in place of this node.

        The assignment alone cannot tell, because the planner gives the shard back if they stay away.
        """
        me, holders = self._map.me, self._map.holders(replica.shard)
        others = {node for node, state in holders.items() if state >= Holding.READY} | self._newly_forgotten(
            replica
        )
        return len(others - {me}) >= (
            replica.placement.replicas if me in self._map.assigned(replica.shard) else 1
        )
