"""Lets an operator overrule the evidence about all stores of a node: `sync skip` and `health --seen`."""

from collections.abc import Mapping

from ...access.rows import KEY_PREFIX
from ...core.completeness import Completeness
from ...core.component import Component, InputHandler
from ...core.rows import DroppedRow
from ...core.turn import Turn
from ...inputs import Input, SkipFirstSync
from ...keyspaces.definitions import SYSTEM_KEYSPACE
from ...outcomes import Done
from ...store_wiring import StoreComponents
from ...types import FullKey, NodeId
from ..sharding.replicas.local_replicas import LocalReplicas


class AcknowledgeDamage(Input, frozen=True):
    """Accept the corrupt and lost rows of all stores, which then no longer count as damaged. Answered by `Done`."""

    ref: object


class Overrides(Component):
    """Applies an operator's decision to the root store and to the shard replicas."""

    def __init__(self, root: StoreComponents, local: LocalReplicas) -> None:
        self._root, self._local = root, local

    def input_handlers(self) -> Mapping[type, InputHandler]:
        return {SkipFirstSync: self._skip_first_sync, AcknowledgeDamage: self._acknowledge_damage}

    def _skip_first_sync(self, turn: Turn, request: SkipFirstSync) -> None:
        """End all half syncs, and declare the root store and the copied replicas complete.

        A filling replica needs a forced rebalance.
        """
        self._root.sync_receiver.half_syncs.skip(turn)
        for replica in self._local.replicas.values():
            if (half_syncs := replica.components.sync_receiver.half_syncs).marks:
                half_syncs.skip(self._local.turn_of(turn, replica))
            if replica.completeness is Completeness.COPIED:
                replica.components.first_sync.skip(self._local.turn_of(turn, replica))
        turn.reply_after_commit(request.ref, self._root.first_sync.skip(turn) or Done())

    def _acknowledge_damage(self, turn: Turn, request: AcknowledgeDamage) -> None:
        self._drop_lost_access_rows(turn)
        self._root.completeness.acknowledge_damage(turn)
        for replica in self._local.replicas.values():
            replica.components.completeness.acknowledge_damage(self._local.turn_of(turn, replica))
        turn.reply_after_commit(request.ref, Done())

    def _drop_lost_access_rows(self, turn: Turn) -> None:
        """Remove the corrupt rows about users that no member can repair, so that logins resume.

        Such a row may be a user's removal, so it stays while any member may hold a copy. It also stays until the
        scrub has subtracted it from the digests, or its absence would be reported as a further loss.
        """
        root, users = self._root, self._root.keyspaces.users
        for row_id in sorted(users.damaged) if root.scrubber.is_at_rest else ():
            full_key = SYSTEM_KEYSPACE, KEY_PREFIX + row_id
            peers = root.cluster.lasting_data_peers()
            if root.replica.damaged.is_corrupt(full_key) and all(
                self._lacks(peer, full_key) for peer in peers
            ):
                turn.stage(DroppedRow(*full_key))
                users.give_up(row_id)

    def _lacks(self, peer: NodeId, full_key: FullKey) -> bool:
        """Return whether a connected member has shown that it lacks an intact copy of a row that is corrupt here."""
        sync = self._root.sync_receiver
        if not (sync.peers.is_linked(peer) and peer in sync.peers.compared):
            return False
        if (version := self._root.store.version_of(*full_key)) is not None:
            _, node, lineage, seq = version
            if sync.peer_heads.head(peer, (node, lineage)) < seq:
                return True
        return self._root.divergence.has_same_rows(peer)
