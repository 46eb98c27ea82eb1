"""Keeps the tombstones of deleted counters while purging them could make a node read a wrong sum.

A member that lacks the tombstone would get the deleted rows, and those that cancel increments (*reset rows*), long
before the sender's list of entries (manifest) shows that the counter is gone, and would meanwhile add up what
remains. If the sender then died, that wrong sum would stay. The tombstone therefore waits for that member.

Increments may also have arrived in a sync session that never finished. No manifest removes the counter from their
author, because no version vector covers them. If the author returned after the purge, its counter would appear again.
Only the tombstone and the reset rows can tell the increments that the delete has observed from those that it has not.
They stay until the increments are covered, or until their author has left or has lost them. An author that has
deleted the counter itself cannot bring it back.

Each keyspace keeps the tombstones of at most `COUNTER_TOMBSTONES_WAITING_MAX` deleted counters, and of as many
expired ones, for the members that lack them. Beyond that, such a member refuses to sum a counter until it has a
manifest (torn.py).
"""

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
    """Decides which tombstones of counters must not be purged yet, because a member could then read a wrong sum.

    In each keyspace, the tombstones of the oldest `waiting_max` deleted counters wait for the members that lack them.
    Other tombstones of counters, such as expired ones, have a separate limit of the same size, so that a rate
    limiter's expired keys cannot displace the deletes.
    """

    def __init__(
        self,
        replica: Replica,
        store: Store,
        counter_reset: CounterReset,
        cluster: ClusterView,
        peer_heads: PeerVectors,
        waiting_max: int,
    ) -> None:
        self._replica = replica
        self._store = store
        self._counter_reset = counter_reset
        self._cluster, self._peer_heads = cluster, peer_heads
        self._waiting_max = waiting_max
        self._waiting: dict[bool, set[bytes]] = {}
        """The counters whose tombstones the current garbage collection scan keeps for members that lack them.

        The key is True for deleted counters, and False for the others, such as expired ones.
        """

    def without_needed(self, tombstones: list[Entry], are_oldest: bool) -> list[Entry]:
        """Return those of a keyspace's `tombstones` that can be purged without letting a deleted counter return.

        Garbage collection scans a keyspace's tombstones in batches, oldest first. `are_oldest` is True for the first
        batch of a scan.
        """
        if are_oldest:
            self._waiting.clear()
        if not (tombstones and self._replica.keyspaces.is_lww(tombstones[0].keyspace)):
            return tombstones
        if not any(self._store.scan_present(COUNTERS_KEYSPACE, b"", None, 0, [])):
            return tombstones
        return [tombstone for tombstone in tombstones if not self._is_needed(tombstone)]

    def _is_needed(self, tombstone: Entry) -> bool:
        if self._counter_reset.may_restore((tombstone.keyspace, tombstone.key)):
            return True
        sources, origins = self._replica.horizons.sources, self._replica.versions.staged_coverage
        rows = self._counter_reset.rows(tombstone, corrupt=[])
        if rows and self._is_kept_for_member(tombstone):
            return True
        deletes = sources.unpack(original_dot(tombstone), origins)
        return any(map(self._counter_reset.awaits_increments, rows)) or any(
            self._may_arrive_again(origin, seq)
            and not any(_follows(delete, (origin, seq)) for delete in deletes)
            for share in shares_in(rows)
            for origin, seq in sources.unpack(original_dot(share.row), origins)
        )

    def _is_kept_for_member(self, tombstone: Entry) -> bool:
        waiting = self._waiting.setdefault(tombstone.is_deleted_counter, set())
        if len(waiting) < self._waiting_max and any(
            self._peer_heads.head(peer, tombstone.origin) < tombstone.seq
            for peer in self._cluster.lasting_data_peers()
        ):
            waiting.add(tombstone.key)
        return tombstone.key in waiting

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
