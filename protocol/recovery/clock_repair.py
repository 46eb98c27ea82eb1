"""Repairs the entries that this node wrote while its clock was ahead, by retracting and rewriting them.

A node may run alone with a wrong clock, because it created its cluster or was partitioned. When it connects to
other nodes, cluster time is corrected, and the timestamps that it issued lie in the future. The other nodes defer
such entries, and no write could supersede them before their time. Their author, and only the author, therefore
*retracts* them: it stores a cutoff timestamp for each of its lineages (replica/retractions.py). In the same commit,
it rewrites the entries that are still current under a new lineage, with correct timestamps.

A retracted entry stays readable where it is current, and loses against every entry that is not retracted. All nodes
that know the same retractions therefore agree on the order. An entry that a retracted one had superseded may win
again, but is gone from the nodes that replaced it. So a node that learns of a retraction re-fetches all entries
above the cutoff from every peer, once (`Pull.refetch_above`).

Live entries keep their full TTL. Entries that had expired by the wrong clock are rewritten as deletes.

Without a synchronized clock, a node first waits to hear from all clocks, for up to a minute after its start. A node
without peers repairs its entries only if its clock is synchronized, because the clock may be stale instead.

In a key with siblings, the tombstone of a row's earlier version could win against the rewritten one. The repair
therefore duplicates a live version of a reused row into a new row. A write that supersedes the original also
supersedes the duplicate.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf

import msgspec

from ..clock import COUNTER_BITS, JUMP_HOLD_S, ClusterTime, HybridClock, timestamp_ms
from ..collections.clock_repair import TimestampRewriter
from ..core.component import Component
from ..core.durability_queue import AwaitedCommit
from ..core.rows import Entry, MetaRow
from ..core.turn import Turn
from ..errors import RequestError
from ..keyspaces.definitions import SYSTEM_KEYSPACE
from ..keyspaces.index import Keyspaces
from ..limits import RETRACTIONS_MAX
from ..membership.cluster_view import ClusterView
from ..replica.replica import HLC_META_KEY, Replica
from ..replica.retractions import retraction_key
from ..replica.store import Store
from ..types import CommitNumber

RETRACTIONS_META_KEY = "voided"

RetractionCutoffs = list[tuple[int, int]]
"""A list of (lineage, cutoff timestamp). The entries of that lineage with later timestamps are retracted."""


def stored_retractions(store: Store) -> RetractionCutoffs:
    """Return the cutoffs after which this node has withdrawn its writes, for its newest writer ids (lineages)."""
    stored = store.get_meta(RETRACTIONS_META_KEY)
    return msgspec.msgpack.decode(stored, type=RetractionCutoffs) if stored else []


class ClockRepair(Component):
    """Detects that this node has issued future timestamps, and retracts and rewrites those entries.

    `new_lineage` returns a lineage that this node has never used. `publish` announces the retractions to the
    cluster, and is called once they are durable.
    """

    def __init__(
        self,
        replica: Replica,
        keyspaces: Keyspaces,
        time: ClusterTime,
        clock: HybridClock,
        store: Store,
        cluster: ClusterView,
        new_lineage: Callable[[], int],
        publish: Callable[[Turn, RetractionCutoffs], None],
        on_rewritten: Callable[[Turn, Entry], None],
        without_timestamp_after: Callable[[Entry, int], Entry],
    ) -> None:
        self._keyspaces = keyspaces
        self._replica, self._time, self._clock = replica, time, clock
        self._store = store
        self._cluster = cluster
        self._new_lineage = new_lineage
        self._publish = publish
        self._on_rewritten = on_rewritten
        """`SiblingWrites.duplicate_if_reused` of this store."""
        self._without_timestamp_after = without_timestamp_after
        """Removes a future timestamp from a stored version of a key; see kv/conflicts/siblings.py."""
        self._node = replica.origin[0]
        self.cutoffs: RetractionCutoffs = []
        self._awaited_commit = AwaitedCommit()
        self._started_s = inf
        self._load()
        self._latest_ms = timestamp_ms(clock.last)
        """The latest time that this node has observed, even by a wrong clock.

        Entries that had expired by then stay expired.
        """

    def tick(self, turn: Turn) -> None:
        """Withdraw and rewrite this node's entries if their timestamps have turned out to be in the future.

        That takes the clocks of most peers, or a synchronized clock on a node without peers. A leaf relies on its
        member's time. After a power cut, the first clocks to be measured may all be stale, so the others get time to
        connect.
        """
        self._latest_ms = max(self._latest_ms, self._time.time_ms(turn.now))
        self._started_s = min(self._started_s, turn.now.mono_s)
        if not self._clock.is_ahead(self._clock.last, turn.now):
            return
        peer_count = self._cluster.expected_count()
        is_early = turn.now.mono_s < self._started_s + JUMP_HOLD_S and self._time.awaits_clocks(peer_count)
        is_proven = self._time.is_following or (not peer_count and self._time.is_synchronized())
        if (is_early or 2 * self._time.measured_peers <= peer_count) and not is_proven:
            return
        cutoff = self._time.time_ms(turn.now) << COUNTER_BITS
        entries = self._written_after(cutoff)
        turn.log(
            "clock.mended", entries=str(len(entries)), ahead_ms=str(timestamp_ms(self._clock.last - cutoff))
        )
        self._retract(turn, cutoff)
        self._rewrite(turn, entries, cutoff)
        self._awaited_commit.wait_for(turn.commit_number)

    def on_durable(self, turn: Turn, commit_number: CommitNumber) -> None:
        if self._awaited_commit.finish(commit_number):
            self._latest_ms = 0
            self._publish(turn, self.cutoffs)

    def on_commit_failed(self, turn: Turn, error: RequestError) -> None:
        self._load()

    def _load(self) -> None:
        """Restore this node's retractions and latest timestamp from the store."""
        self.cutoffs = stored_retractions(self._store)
        self._replica.retractions.set_staged({})
        self._replica.retractions.add(self._node, self.cutoffs)
        self._clock.observe(int.from_bytes(self._store.get_meta(HLC_META_KEY) or b"", "big"))
        self._awaited_commit.cancel()

    def _lineages(self) -> list[int]:
        """All lineages in which this node has ever written."""
        earlier = (lineage for node, lineage in self._replica.versions.staged_coverage if node == self._node)
        return sorted({self._replica.versions.lineage, *earlier})

    def _written_after(self, hlc: int) -> list[Entry]:
        """Return this node's retractable entries later than `hlc`, stored or staged, in write order."""
        entries = [entry for entry in self._replica.staged_entries() if self._needs_retraction(entry, hlc)]
        for lineage in self._lineages():
            for entry in self._store.by_origin((self._node, lineage), 0, corrupt=[]):
                # Filter while iterating: all entries together may not fit in memory.
                if self._needs_retraction(entry, hlc) and not self._replica.is_staged(
                    (entry.keyspace, entry.key)
                ):
                    entries.append(entry)
        return sorted(entries, key=lambda entry: (entry.hlc, entry.lineage, entry.seq))

    def _needs_retraction(self, entry: Entry, hlc: int) -> bool:
        """Return whether `entry` is this node's, is later than `hlc`, and can still be retracted.

        An entry committed by voters cannot be retracted.
        """
        if entry.node != self._node or entry.hlc <= hlc:
            return False
        return not self._keyspaces.has_voters(entry.keyspace) and not self._replica.retractions.is_retracted(
            entry
        )

    def _retract(self, turn: Turn, cutoff: int) -> None:
        """Set the clock back, switch to a new writer id, and withdraw all earlier ids' writes after `cutoff`."""
        replica, me = self._replica, self._node
        cutoffs = replica.retractions.of(me)
        for lineage in self._lineages():
            cutoffs[me, lineage] = min(cutoff, cutoffs.get((me, lineage), cutoff))
        self.cutoffs = sorted((lineage, hlc) for (_, lineage), hlc in cutoffs.items())[-RETRACTIONS_MAX:]
        self._clock.last = cutoff
        replica.horizons.clamp_timestamps(cutoff)
        replica.versions.begin_lineage(turn, self._new_lineage())
        replica.retractions.set_staged(cutoffs)
        for origin, hlc in sorted(cutoffs.items()):
            if replica.newest(full_key := (SYSTEM_KEYSPACE, retraction_key(origin, hlc))) is None:
                replica.put(turn, full_key, b"", 0)

    def _rewrite(self, turn: Turn, entries: list[Entry], cutoff: int) -> None:
        restamper = TimestampRewriter(entries, cutoff, self._latest_ms)
        cleared = (self._without_timestamp_after(it, cutoff) for it in entries)
        for entry in sorted(cleared, key=restamper.sort_key):
            full_key = (entry.keyspace, entry.key)
            refreshes = entry.refreshes if entry.refreshed_hlc <= cutoff else entry.refreshes_for(0)
            if entry.value is not None and entry.has_expiry and entry.expires_ms < timestamp_ms(entry.hlc):
                # Only the timestamp was ahead. The expiry comes from a time that had been corrected already.
                value = restamper.rewritten_value(entry, lambda: self._clock.tick(turn.now))
                self._replica.put(turn, full_key, value, entry.expires_ms, refreshes)
            elif entry.is_live_at(self._latest_ms):
                shift_ms = timestamp_ms(entry.hlc) - timestamp_ms(cutoff) if entry.has_expiry else 0
                value = restamper.rewritten_value(entry, lambda: self._clock.tick(turn.now))
                self._replica.put(turn, full_key, value, entry.expires_ms - shift_ms, refreshes)
            elif entry.is_counter:  # a plain delete would make the counter's rows visible again
                self._replica.put(
                    turn, full_key, entry.value, min(entry.expires_ms, timestamp_ms(cutoff)), refreshes
                )
            else:
                self._replica.put(
                    turn, full_key, None, entry.expires_ms if entry.is_versioned else 0, refreshes
                )
        for entry in entries:
            self._on_rewritten(turn, entry)
        turn.stage(MetaRow(RETRACTIONS_META_KEY, msgspec.msgpack.encode(self.cutoffs)))
        turn.stage(MetaRow(HLC_META_KEY, self._clock.last.to_bytes(8, "big")))
