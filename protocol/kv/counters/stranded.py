"""Keeps the tombstone of a counter whose increments arrived in a sync session that never finished.

No manifest removes the counter from the author of such increments, because no version vector covers them. If the
author returned after the purge, its counter would appear again. Only the tombstone and the reset rows can tell the
increments that the delete has observed from those that it has not. They stay until the increments are covered, or
until their author has left or has lost them. An author that has deleted the counter itself cannot bring it back.
"""

from __future__ import annotations

from ...antientropy.peer_vectors import PeerVectors
from ...core.rows import Entry
from ...keyspaces.definitions import COUNTERS_KEYSPACE
from ...membership.cluster_view import ClusterView
from ...replica.replica import Replica
from ...replica.store import Origin, Store
from ...replica.write_provenance import original_dot
from .layout import shares_in
from .reset import CounterReset


class StrandedCounters:
    """Decides which `lww` tombstones must be kept, because they delete a counter with uncovered increments."""

    def __init__(
        self,
        replica: Replica,
        store: Store,
        counter_reset: CounterReset,
        cluster: ClusterView,
        peer_heads: PeerVectors,
    ) -> None:
        self._replica, self._store, self._counter_reset = replica, store, counter_reset
        self._cluster, self._peer_heads = cluster, peer_heads

    def without_needed(self, tombstones: list[Entry]) -> list[Entry]:
        """Return those of a keyspace's `tombstones` that can be purged without letting a deleted counter return."""
        if not (tombstones and self._replica.keyspaces.is_lww(tombstones[0].keyspace)):
            return tombstones
        if not any(self._store.scan_present(COUNTERS_KEYSPACE, b"", None, 0, [])):
            return tombstones
        return [it for it in tombstones if not self._is_needed(it)]

    def _is_needed(self, tombstone: Entry) -> bool:
        if self._counter_reset.may_restore((tombstone.keyspace, tombstone.key)):
            return True
        sources, origins = self._replica.horizons.sources, self._replica.versions.staged_coverage
        rows = self._counter_reset.rows(tombstone, corrupt=[])
        deletes = sources.unpack(original_dot(tombstone), origins)
        return any(map(self._counter_reset.awaits_increments, rows)) or any(
            self._may_arrive_again(origin, seq) and not any(_follows(it, (origin, seq)) for it in deletes)
            for share in shares_in(rows)
            for origin, seq in sources.unpack(original_dot(share.row), origins)
        )

    def _may_arrive_again(self, origin: Origin, seq: int) -> bool:
        author, _ = origin
        if seq <= self._replica.versions.vector.get(origin, 0):
            return False
        if author == self._replica.origin[0] or self._cluster.has_left(author):
            return False
        is_connected = author in self._peer_heads and self._cluster.is_alive(author)
        return not is_connected or self._peer_heads.head(author, origin) >= seq


def _follows(dot: tuple[Origin, int], earlier: tuple[Origin, int]) -> bool:
    """Return whether one node has made both writes, and has made `dot` after `earlier`."""
    return dot[0][0] == earlier[0][0] and dot > earlier
