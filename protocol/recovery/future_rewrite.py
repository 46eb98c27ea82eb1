"""Rewrites the entries that this node has retracted, with correct timestamps and in steps (see clock_repair.py).

The entries must be rewritten in the order of their timestamps, which for a collection are inside its rows. The first
steps therefore read all of this node's entries, and note the position of each retracted one. That takes about 100
bytes of memory for each. The later steps read those entries again, and rewrite them.
"""

from collections.abc import Callable, Iterator

import msgspec

from ..clock import timestamp_ms
from ..collections.clock_repair import TimestampRewriter
from ..core.rows import Entry
from ..core.turn import Turn
from ..hybrid_clock import HybridClock
from ..limits import REPAIR_STEP_BYTES_MAX
from ..replica.entry import row_bytes
from ..replica.replica import Replica
from ..replica.store import Store
from ..wire.fields import COUNTER_MAX

READ_COST_BYTES, WRITE_COST_BYTES = 400, 4000
"""What reading and rewriting a row count besides its size, so that a step reads 10,000 rows or rewrites 1,000."""
READ_SPEEDUP = 16
"""How many bytes can be read in the time that it takes to rewrite one."""
FIELD_BITS = 64

RetractionCutoffs = list[tuple[int, int]]
"""A list of (lineage, cutoff timestamp). The entries of that lineage with later timestamps are retracted."""


class RewritePlan(msgspec.Struct, frozen=True, array_like=True):
    """Which entries are to be rewritten. It is stored until all of them are, so that a restart can continue.

    These are the entries of `lineages` after the timestamp `cutoff`, except those that `earlier` had retracted
    already. `latest_ms` is the latest time that the wrong clock has shown. What had expired by then stays expired.
    `time_ms` is the corrected time, or 0 if that is the time of `cutoff`. The entries after `fast_until`, a lineage
    and a sequence number, have right expiries. `last` is the last new timestamp so far.
    """

    cutoff: int
    latest_ms: int
    lineages: list[int]
    earlier: RetractionCutoffs
    time_ms: int = 0
    fast_until: tuple[int, int] = (COUNTER_MAX, 0)
    last: int = 0

    @property
    def corrected_ms(self) -> int:
        return self.time_ms or timestamp_ms(self.cutoff)


class FutureRewrite:
    """Carries out a `RewritePlan`. An object is good only for as long as no commit fails.

    `without_timestamp_after` removes a future timestamp from a stored version of a key (kv/conflicts/siblings.py).
    """

    def __init__(
        self,
        plan: RewritePlan,
        replica: Replica,
        store: Store,
        clock: HybridClock,
        without_timestamp_after: Callable[[Entry, int], Entry],
    ) -> None:
        self._plan = plan
        self._replica = replica
        self._store = store
        self._clock = clock
        self._without_timestamp_after = without_timestamp_after
        self._node = replica.origin[0]
        self._earlier = dict(plan.earlier)
        self._rewriter = TimestampRewriter(plan.cutoff, plan.corrected_ms, plan.latest_ms)
        self._staged = {(e.lineage, e.seq): e for e in filter(self._is_planned, replica.staged_entries())}
        self._unread = dict.fromkeys(plan.lineages, 0)
        """For each lineage that is not read to its end, the last sequence number that has been read."""
        self._positions: list[int] = []
        """The sort key, lineage and sequence number of each entry, packed into one number to save memory."""
        for entry in self._staged.values():
            self._note(entry)
        self.last = max(plan.cutoff, plan.last)
        self.count = 0
        """How many entries have been rewritten."""

    @property
    def is_done(self) -> bool:
        return not (self._unread or self._positions)

    def step(self, turn: Turn) -> list[Entry]:
        """Do a bounded amount of the work, and return the entries that this has rewritten."""
        budget, rewritten = REPAIR_STEP_BYTES_MAX, list[Entry]()
        if self._unread:
            for entry in self._read():
                if (budget := budget - READ_COST_BYTES - row_bytes(entry) // READ_SPEEDUP) <= 0:
                    return rewritten
            self._positions.sort(reverse=True)
        while self._positions and budget > 0:
            budget -= WRITE_COST_BYTES
            if (current := self._find(self._positions.pop())) is not None:
                self._rewrite(turn, self._without_timestamp_after(current, self._plan.cutoff))
                rewritten.append(current)
                budget -= row_bytes(current)
        self.count += len(rewritten)
        return rewritten

    def _read(self) -> Iterator[Entry]:
        """Yield this node's stored entries that are not read yet, and note those that are to be rewritten."""
        for lineage, after_seq in list(self._unread.items()):
            for entry in self._store.by_origin((self._node, lineage), after_seq, corrupt=[]):
                self._unread[lineage] = entry.seq
                if self._is_planned(entry):
                    self._note(entry)
                yield entry
            del self._unread[lineage]

    def _is_planned(self, entry: Entry) -> bool:
        """Return whether the plan includes an entry. One that voters have committed cannot be retracted."""
        return (
            entry.node == self._node
            and self._plan.cutoff < entry.hlc <= self._earlier.get(entry.lineage, entry.hlc)
            and self._replica.retractions.is_retracted(entry)
        )

    def _note(self, entry: Entry) -> None:
        cleared = self._without_timestamp_after(entry, self._plan.cutoff)
        self._rewriter.note(cleared)
        position = 0
        for field in (*self._rewriter.sort_key(cleared), entry.hlc, entry.lineage, entry.seq):
            position = position << FIELD_BITS | field
        self._positions.append(position)

    def _find(self, position: int) -> Entry | None:
        """Return the entry at a position, or None if it has been replaced."""
        lineage, seq = divmod(position % (1 << 2 * FIELD_BITS), 1 << FIELD_BITS)
        entry = self._staged.get((lineage, seq)) or next(
            iter(self._store.by_origin((self._node, lineage), seq - 1, corrupt=[])), None
        )
        return entry if entry is not None and entry.seq == seq and self._replica.is_newest(entry) else None

    def _rewrite(self, turn: Turn, entry: Entry) -> None:
        """Write an entry again. A live one keeps its full TTL, and one that had expired becomes a delete."""
        cutoff, cutoff_ms = self._plan.cutoff, self._plan.corrected_ms
        # If only the timestamp was ahead, the expiry comes from a time that had been corrected already.
        is_later = (entry.lineage, entry.seq) > self._plan.fast_until
        has_right_expiry = entry.has_expiry and (is_later or entry.expires_ms < timestamp_ms(entry.hlc))
        if (has_right_expiry and entry.value is not None) or entry.is_live_at(self._plan.latest_ms):
            value = self._rewriter.rewritten_value(
                entry, lambda: self._next_timestamp(turn), has_right_expiry=is_later
            )
            lead_ms = max(0, timestamp_ms(entry.hlc) - cutoff_ms)
            shift_ms = lead_ms if entry.has_expiry and not has_right_expiry else 0
            expires_ms = entry.expires_ms - shift_ms
        elif entry.is_counter:  # a plain delete would make the counter's rows visible again
            value, expires_ms = entry.value, min(entry.expires_ms, cutoff_ms)
        else:
            value, expires_ms = None, entry.expires_ms if entry.is_versioned else 0
        refreshes = entry.refreshes if entry.refreshed_hlc <= cutoff else entry.refreshes_for(0)
        written = self._replica.put(
            turn, (entry.keyspace, entry.key), value, expires_ms, refreshes, self.last
        )
        self.last = max(self.last, written.hlc)

    def _next_timestamp(self, turn: Turn) -> int:
        self.last = self._clock.tick_above(self.last, turn.now)
        return self.last
