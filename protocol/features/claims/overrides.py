"""Lets an operator overrule the evidence about all stores of a node: `sync skip` and `health --seen`."""

from __future__ import annotations

from collections.abc import Mapping

from ...core.completeness import Completeness
from ...core.component import Component, InputHandler
from ...core.turn import Turn
from ...inputs import Input, SkipFirstSync
from ...outcomes import Done
from ...store_wiring import StoreComponents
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
        self._root.completeness.acknowledge_damage(turn)
        for replica in self._local.replicas.values():
            replica.components.completeness.acknowledge_damage(self._local.turn_of(turn, replica))
        turn.reply_after_commit(request.ref, Done())
