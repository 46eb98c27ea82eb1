"""Obtains the reports of a member that is too old to answer a survey, by means that its version has.

What such a member has announced before the survey is no evidence, because it may have accepted writes since. Its root
store is therefore described by one of its heartbeats, which must echo a heartbeat that this node sent after the
survey began. Each of its shard replicas is described by the response to a forwarded request.
"""

from __future__ import annotations

from ...core.completeness import Completeness
from ...keyspaces.placement import ShardId
from ...keyspaces.shard_directory import Holding
from ...membership.membership import Membership
from ...membership.table import Member
from ...replica.messages import as_truncated_heads
from ...store_wiring import StoreComponents
from ...wire.fields import Head
from ..sharding.forwarding.router import ShardRequestRouter
from ..sharding.replicas.shard_map import ShardMap
from ..sharding.replicas.supervisor import placement_of
from .messages import ROOT_STORE, StoreReport

COMPLETENESS_OF_HOLDING: dict[int, Completeness] = {
    Holding.FILLING: Completeness.FILLING,
    Holding.READY: Completeness.BEHIND,
    Holding.CURRENT: Completeness.CURRENT,
}


class InferredReports:
    """The reports of one older member, for a survey that has asked it at `asked_s`."""

    def __init__(self, root: StoreComponents, membership: Membership, member: Member, asked_s: float) -> None:
        self._root = root
        self._dialer = membership.dialer
        self._member = member
        self._asked_s = asked_s
        self._awaited: dict[ShardId, Completeness] = {}
        """The replicas that have not responded yet, each with the state that the member has published."""
        self._replicas: list[StoreReport] = []

    def ask_replicas(self, shard_map: ShardMap, router: ShardRequestRouter) -> None:
        for definition in self._root.keyspaces.placed.values():
            for shard in ((definition.id, index) for index in range(placement_of(definition).shards)):
                if holding := shard_map.holders(shard).get(self._member.node):
                    self._awaited[shard] = COMPLETENESS_OF_HOLDING[holding]
                    router.ask_for_heads(self._member.node, shard, self._on_heads)

    def _on_heads(self, shard: ShardId, heads: list[Head] | None) -> None:
        state = self._awaited.pop(shard)
        self._replicas.append(
            StoreReport(shard, Completeness.FILLING if heads is None else state, heads or [])
        )

    def result(self) -> list[StoreReport] | None:
        """Return the reports on all stores of the member, or None while evidence is missing."""
        node, record = self._member.node, self._member.record
        if self._awaited or not self._has_fresh_heartbeat():
            return None
        state = Completeness.FILLING if record.forming else Completeness.CURRENT
        heads = as_truncated_heads(self._root.sync_receiver.peer_heads.get(node, {}))
        return [] if record.witness else [StoreReport(ROOT_STORE, state, heads), *self._replicas]

    def _has_fresh_heartbeat(self) -> bool:
        if (active := self._dialer.active_link(self._member.node)) is None:
            return False
        if self._dialer.overlay.is_mesh:
            return active.echoed_ms >= int(self._asked_s * 1000)
        return (
            active.heartbeat_received_s >= self._asked_s
        )  # it may have more links than a heartbeat has echoes
