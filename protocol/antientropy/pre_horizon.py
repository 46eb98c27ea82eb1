"""Handles *pre-horizon* entries: incoming entries that a purged tombstone may have superseded.

A peer that is not behind the GC horizon (see replica/gc_horizon.py) has seen every purged tombstone, so its entries
are merged unchanged, unless their `source` proves that they undo a delete (`GcHorizons.was_superseded`). For a
pre-horizon entry from any other peer, this node can no longer determine whether a delete followed it:

- A write is kept. It is *lifted*: rewritten with a last-write-wins rank just above the horizon, so that it wins
  against tombstones that other nodes still hold. It keeps the timestamp of the client's write.
- A TTL refresh of a value that this node once had becomes a lifted tombstone, because that value has since been
  deleted or has expired locally. The entry's `source` shows whether this node had the value (see
  replica/write_provenance.py). A stored refresh without a source is judged by its timestamp (see
  peer_watermarks.py).

A lifted entry also outranks later writes of nodes that are still away. The node that sees such an *inverted* pair
lifts the later write above the earlier one. Rank therefore stays a total order, which convergence needs, and the
last write wins. Each repair raises the `write_hlc` of the key's winning entry, so repairs terminate.

A batch that contains a pre-horizon entry or an inverted pair is left to anti-entropy. Ephemeral keys are never
pre-horizon. A TTL refresh of a lifted entry keeps `hlc` and adds `LIFTED_REFRESH_STEP` to the rank.

A new counter ranks at the entry that it replaces, or at timestamp 1 if it started from nothing. It can therefore
look older than it is, and needs further rules (see also replica/gc_horizon.py):

- A counter with base value 0 is pre-horizon only if its own `hlc` is at or before the horizon, and never becomes a
  delete. A counter row is never lifted. It can be pre-horizon only if it has a source, or if it is a reset row whose
  increment row is absent. The latter is copied with a later `hlc` and a source.
- A counter that refreshes an expiry or delete at or before the horizon becomes pre-horizon when it is 5 minutes
  old. This holds even if the key has a younger counter that started from nothing, unless the incoming entry is a
  tombstone that outranks that counter.
- For an incoming live value that was written earlier, a local counter that started from nothing counts as no entry.
- A counter that started from nothing wins against a tombstone that predates it by 5 minutes, and against an earlier
  counter delete that is 5 minutes old. The tombstone then counts as purged.

Ranks cannot show whether a lifted copy of a counter that started from nothing has been deleted. A node that has
deleted the copy's source therefore turns the copy into a delete, with or without a horizon. Only its author deletes
an increment row that no version vector covers, even if another node has rewritten it as an orphan.

Apart from these rules, a pre-horizon tombstone simply counts as purged.
"""

from collections.abc import Callable

from msgspec.structs import replace

from ..clock import COUNTER_BITS
from ..core.rows import Entry
from ..core.turn import Turn
from ..keyspaces.definitions import COUNTERS_KEYSPACE, MEMBERS_KEYSPACE
from ..recovery.write_gate import WriteGate
from ..replica.entry import client_order, is_inverted, is_zero_based_counter
from ..replica.gc_horizon import is_original_reset
from ..replica.replica import Replica
from ..replica.seq_ranges import NO_COVERAGE
from ..replica.store import Origin
from ..replica.write_provenance import pack_source, source_of
from ..types import NodeId
from .pull_session import PullSession


class PreHorizonEntries:
    """Resurrects or deletes synced entries that a purged tombstone may have superseded.

    `watermark_of` returns the timestamp up to which a peer has seen this node's entries (see peer_watermarks.py).
    """

    def __init__(
        self, replica: Replica, write_gate: WriteGate, watermark_of: Callable[[NodeId], int]
    ) -> None:
        self._replica = replica
        self._write_gate = write_gate
        self._watermark_of = watermark_of
        self.resurrected_count = 0

    def resolve(self, turn: Turn, entries: list[Entry], synced_until: int) -> list[Entry]:
        """Resurrect or discard the pre-horizon entries, and return the rest for a normal merge.

        `synced_until` is the timestamp up to which this node has had the sender's writes. This node must be
        writable.
        """
        to_merge, rules = [], self._replica.horizons.collection_rules
        rules.prepare(turn, entries)
        for entry in entries:
            if (
                not self._replica.is_pre_horizon(entry)
                or rules.is_exempt(entry)
                or self._needs_no_lift(entry, synced_until)
            ):
                to_merge.append(entry)
            elif not self._replica.versions.staged_coverage.get(entry.origin, NO_COVERAGE).covers(entry.seq):
                self._resolve_entry(turn, entry, synced_until)
        return to_merge

    def without_purged_tombstones(self, entries: list[Entry]) -> list[Entry]:
        """Return `entries` without the tombstones from before the GC horizon.

        A re-fetch also brings entries that are already covered, and must not restore tombstones that this node has
        purged.
        """
        return [entry for entry in entries if self._is_live(entry) or not self._replica.is_pre_horizon(entry)]

    def delete_refreshed(self, turn: Turn, entry: Entry) -> None:
        """Delete a value whose TTL was refreshed after its deletion.

        Later writes of the key are not affected. If a local counter has since started from zero under the key, that
        counter is rewritten at a higher rank in place of the tombstone, so that it keeps its sum.
        """
        # Counter rows are never lifted, because reset rows refer to their rank.
        if entry.keyspace == COUNTERS_KEYSPACE:
            self._replica.put(turn, (COUNTERS_KEYSPACE, entry.key), None, 0, entry.value_hlc)
            return
        successor = self._restarted_counter(entry) or replace(entry, value=None, expires_ms=0, refreshes=0)
        successor = replace(successor, hlc=entry.write_hlc, refreshes=successor.refreshes_for(0))
        self._lift(turn, successor, max(self._rank_above_horizon(entry), entry.value_hlc + 1))

    def resolve_set_aside(self, turn: Turn, session: PullSession) -> bool:
        """Merge, re-rank or delete the entries that the last merge put in `Replica.set_aside`.

        Return False, and do nothing, if this node may not write yet.
        """
        if not self._write_gate.try_open(turn):
            return False
        for entry in list(self._replica.set_aside):
            self._resolve_set_aside_entry(turn, entry, session)
        return True

    def _restarted_counter(self, deleted: Entry) -> Entry | None:
        """Return the live counter that restarted from zero under the key of `deleted`, or None.

        Only a counter that ranks below the deleted value is returned.
        """
        current = self._replica.newest((deleted.keyspace, deleted.key))
        if current is None or current.write_hlc >= deleted.write_hlc:
            return None
        return current if is_zero_based_counter(current) and self._is_live(current) else None

    def _resolve_set_aside_entry(self, turn: Turn, entry: Entry, session: PullSession) -> None:
        replica = self._replica
        current = replica.newest((entry.keyspace, entry.key))
        if replica.would_resurrect(entry):
            self.delete_refreshed(turn, entry)
            return
        if current is not None and is_inverted(entry, current):
            earlier, later = sorted((entry, current), key=client_order)
            if self._may_lift(later, session, is_from_peer=later is entry):
                self._lift(turn, later, earlier.value_hlc + 1)
                return
        replica.merge(turn, entry.origin, [entry], include_covered=True)  # decide by rank alone

    def _may_lift(self, entry: Entry, session: PullSession, *, is_from_peer: bool) -> bool:
        """Return whether `entry`, a later write that an earlier one outranks, may be re-ranked to win.

        A live value that the other node of the session has already seen must lose: a tombstone superseded it there
        and was purged.
        """
        replica = self._replica
        if replica.retractions.is_retracted(entry) or (
            entry.is_ephemeral and entry.node != replica.origin[0]
        ):
            return False
        if not self._is_live(entry):
            return True
        if is_from_peer:
            return not self._has_seen(entry, session.synced_until)
        if entry.seq <= replica.versions.checkpoints.head_in(session.cut, entry.origin):
            return False
        return not self._keeps_seen_write(
            entry,
            self._watermark_of(session.node),
            lambda origin, seq: seq <= replica.versions.checkpoints.head_in(session.cut, origin),
        )

    def _has_seen(self, entry: Entry, synced_until: int) -> bool:
        """Return whether a peer's entry is, refreshes or rewrites a write that this node has had."""
        if self._replica.uncovered_writes.includes(entry):
            return True
        coverage = self._replica.versions.staged_coverage
        return self._keeps_seen_write(entry, synced_until, lambda origin, seq: coverage[origin].covers(seq))

    def _keeps_seen_write(
        self, entry: Entry, synced_until: int, covers: Callable[[Origin, int], bool]
    ) -> bool:
        """Return whether `entry` only refreshes or rewrites a write that a certain node has had.

        `covers` tests whether that node covers the dot of the original write. If the entry does not record that
        dot, the write's timestamp is compared with the node's watermark, `synced_until`.
        """
        if not entry.refreshed_hlc or is_zero_based_counter(entry):
            return False
        if self._replica.horizons.collection_rules.keeps_live_members(entry):
            return False
        if not entry.source:
            # A converted collection row has the timestamp of its packed value plus one.
            is_converted = entry.keyspace == MEMBERS_KEYSPACE and not entry.is_lifted
            return entry.value_hlc - is_converted <= synced_until
        dots = self._replica.horizons.sources.unpack(entry.source, self._replica.versions.staged_coverage)
        return any(covers(*dot) for dot in dots)

    def _needs_no_lift(self, entry: Entry, synced_until: int) -> bool:
        """Return whether a pre-horizon entry can be merged unchanged.

        That is the case if this node has not seen the write, and the entry is a counter row or already ranks above
        the local GC horizon.
        """
        if is_original_reset(entry):
            return False
        is_above = entry.is_lifted and entry.value_hlc >= self._rank_above_horizon(entry)
        return (is_above or entry.keyspace == COUNTERS_KEYSPACE) and not self._has_seen(entry, synced_until)

    def _lift(self, turn: Turn, entry: Entry, rank: int) -> None:
        """Rewrite an entry under this node's origin, with the last-write-wins rank `rank`.

        The timestamp of the client's write is kept, so a counter that was created on an absent key is still ordered
        before every client write.
        """
        source = source_of(entry) if entry.value is not None else b""
        lifted = replace(entry, hlc=entry.write_hlc, refreshes=entry.refreshes_for(rank), source=source)
        replaced = self._replica.newest((entry.keyspace, entry.key))
        self._replica.rewrite(turn, lifted)
        if lifted.value is not None:
            self._replica.new_writes.record(lifted)
        if replaced is not None:
            for observer in self._replica.observers.lifted:
                observer.on_lifted(turn, replaced)

    def _resolve_entry(self, turn: Turn, entry: Entry, synced_until: int) -> None:
        if not self._is_live(entry):
            self._replica.record_purged(turn, entry)
        elif is_original_reset(entry):
            self._copy_reset(turn, entry)
        elif self._has_seen(entry, synced_until):
            self.delete_refreshed(turn, entry)
        else:
            self._lift(turn, entry, self._rank_above_horizon(entry))
            self.resurrected_count += 1
            for observer in self._replica.observers.resurrected:
                observer.on_resurrected(entry)

    def _copy_reset(self, turn: Turn, row: Entry) -> None:
        """Rewrite a counter's reset row with a later timestamp, so that it wins against its own purged tombstones.

        Otherwise the row would lose on a node that still has a deleted reset of the same increments, and a manifest
        would then leave that node without any reset row.
        """
        hlc = max(row.hlc, self._replica.horizons.by_keyspace[row.keyspace].dead_since_ms + 1 << COUNTER_BITS)
        self._replica.rewrite(turn, replace(row, hlc=hlc + 1, source=pack_source(row.origin, row.seq)))

    def _rank_above_horizon(self, entry: Entry) -> int:
        horizon = self._replica.horizons.by_keyspace.get(entry.keyspace)
        return (horizon.timestamp if horizon else 0) + 1

    def _is_live(self, entry: Entry) -> bool:
        return entry.is_live_at(self._replica.digests.swept_ms)
