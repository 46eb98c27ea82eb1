"""Schedules background work on collections: repairing headers, finalizing expiries and sweeping dead rows.

A header is derived from the rows, but the two are replicated independently. After concurrent writes they can
disagree: a delete on one node replaces the header while a later add on another node survives, or two nodes each
remove one of the last two members. A node that detects this rewrites the header. The rewrite keeps the floor (the
timestamp up to which rows are deleted), so it never removes a member, and any node may do it at any time.

Keys are queued when a commit or an expiry may have caused such a disagreement. A node that took part in the
conflict acts immediately. The other nodes wait for one to two seconds, and usually find the work done. The queues
are bounded and in memory, so a slow scan of the store finds the keys that a restart, a failed commit or a full
queue has dropped.
"""

from collections import OrderedDict
from contextlib import suppress
from heapq import heappop, heappush
from math import inf

from ..antientropy.write_readiness import Readiness
from ..clock import ClusterTime
from ..core.component import Component
from ..core.durability_queue import AwaitedCommit
from ..core.rows import Entry
from ..core.turn import Turn
from ..errors import RequestError
from ..keyspaces.definitions import INTERNAL_KEYSPACES, MEMBERS_KEYSPACE
from ..limits import REPAIR_QUEUE_MAX, REPAIR_STEP_BYTES_MAX, REPAIR_STEP_ROWS_MAX
from ..replica.entry import row_bytes
from ..replica.observers import AdoptedKey, DataTypeRepair
from ..replica.replica import Replica
from ..replica.store import Store
from ..types import CommitNumber, FullKey
from .cache import ROW_ERRORS
from .format_upgrade import FormatGate
from .layout import PREFIX_BYTES, is_header, owner_of
from .packed import MalformedValue
from .reader import CollectionReader
from .sweeper import CollectionSweeper

REPAIR_DELAY_S = 1.0
"""The minimum delay before a node that took no part in a conflict repairs a collection's header.

Each node waits up to twice as long, so that they do not all write. The delay must stay below the grace period of
`DivergenceDetector`: nodes can hold different headers until the repair, and would report that as divergence.
"""

STEP_INTERVAL_S = 0.02
"""The interval between two repair steps while more work is due. Clients are served in between."""

VISIT_COST_ROWS = 3
"""The cost of checking one key, as the equivalent number of row writes."""

SCAN_INTERVAL_AGES = 6
"""The interval between routine repair scans of the store, in tombstone retention periods: hourly by default."""


class RepairQueue(Component, DataTypeRepair):
    """Queues collections that may need a header repair or a sweep, and checks a bounded number per turn.

    Repairs wait until this node has caught up, because during a sync they would act on an incomplete set of rows.
    """

    def __init__(
        self,
        replica: Replica,
        store: Store,
        reader: CollectionReader,
        gate: FormatGate,
        sweeper: CollectionSweeper,
        time: ClusterTime,
        readiness: Readiness,
    ) -> None:
        self._replica = replica
        self._store = store
        self._reader = reader
        self._gate = gate
        self._sweeper = sweeper
        self._time = time
        self._readiness = readiness
        self._now_s = 0.0
        self._node_id = replica.origin[0]
        self._delay_s = REPAIR_DELAY_S * (1 + self._node_id[0] / 256)
        self._urgent: OrderedDict[FullKey, bool] = OrderedDict()
        """The keys to repair without delay, each with whether its dead rows are also deleted without delay."""
        self._delayed: OrderedDict[FullKey, float] = OrderedDict()
        """The keys to repair after a delay, with their due times, earliest first."""
        self._deadlines: list[tuple[int, FullKey]] = []
        self._deadline_set: set[tuple[int, FullKey]] = set()
        """The contents of the heap `_deadlines`, as a set.

        These are the collection expiries still to be finalized that the scan of expired headers would not find.
        """
        quota = replica.memory.quota
        self._urgent_quota = quota("urgent repairs", REPAIR_QUEUE_MAX, lambda: len(self._urgent))
        self._delayed_quota = quota("delayed repairs", REPAIR_QUEUE_MAX, lambda: len(self._delayed))
        self._scan_quota = quota("scanned repairs", REPAIR_QUEUE_MAX // 2, lambda: len(self._delayed))
        self._deadline_quota = quota("repair deadlines", REPAIR_QUEUE_MAX, lambda: len(self._deadline_set))
        self._expired_ms = replica.values_purged_ms
        """The time up to which the collections of expired rows have been queued for repair."""
        self._finalized_ms = 0
        """The time up to which expired headers have been queued for finalization, or left to `RepairScan`."""
        self._last_header_ms = 0
        """The latest expiry of a header that has passed."""
        self._awaited_commit = AwaitedCommit()
        self._next_step_s = inf
        self.needs_scan = True
        """Whether the store must be scanned, because a key that needs repair may be missing from the queues."""
        self.is_scanning = False
        """Whether the scan that `needs_scan` asked for is still running."""

    @property
    def deadline_s(self) -> float:
        return self._next_step_s

    @property
    def has_capacity(self) -> bool:
        return self._scan_quota.has_room()

    def awaits_majority(self, time_ms: int) -> bool:
        """Return whether a collection has expired whose finalization needs heartbeats from a majority."""
        is_deadline_past = bool(self._deadlines) and self._deadlines[0][0] <= time_ms
        return is_deadline_past or self._finalized_ms < self._last_header_ms

    def is_queued(self, full_key: FullKey) -> bool:
        """Return whether a key is queued for repair, in which case its header may disagree with its rows."""
        return full_key in self._delayed or full_key in self._urgent

    def may_need_repair(self, full_key: FullKey) -> bool:
        """Return whether a key's entry may disagree with its durable rows, including if the queues are incomplete."""
        return self.needs_scan or self.is_scanning or self.is_queued(full_key)

    def queued_keys(self, keyspace: int) -> list[bytes]:
        """Return the keys of one keyspace that are queued for repair."""
        return [key for keyspace_id, key in (*self._urgent, *self._delayed) if keyspace_id == keyspace]

    def add(self, full_key: FullKey) -> None:
        """Queue a key for repair after this node's delay. If the queue is full, request a scan instead."""
        if self._delayed_quota.has_room():
            self._delayed.setdefault(full_key, self._now_s + self._delay_s)
        elif full_key not in self._delayed:
            self.needs_scan = True

    def on_durable(self, turn: Turn, commit_number: CommitNumber) -> None:
        if self._awaited_commit.finish(commit_number):
            self._next_step_s = turn.now.mono_s + STEP_INTERVAL_S
        self._now_s = turn.now.mono_s
        if self._gate.has_rows and self._replica.completeness.filling_error is None:
            # The first scan covers the first sync.
            self._queue_committed()
        if self._urgent and not self._awaited_commit.is_pending:
            self._next_step_s = min(self._next_step_s, turn.now.mono_s + STEP_INTERVAL_S)

    def on_commit_failed(self, turn: Turn, error: RequestError) -> None:
        if self._awaited_commit.is_pending:
            self._awaited_commit.cancel()
            self.needs_scan = True

    def tick(self, turn: Turn) -> None:
        self._now_s = turn.now.mono_s
        if self._now_s < self._next_step_s < inf:
            return
        self._next_step_s = inf
        if not self._gate.has_rows:
            return
        has_more = self._queue_expired_rows(turn)
        if (
            not self._awaited_commit.is_pending
            and not self._replica.is_backlogged
            and self._readiness.may_run_maintenance(turn)
        ):
            finalizable_ms, rows = self._sweeper.finalizable_ms(turn.now), len(turn.rows)
            has_more |= self._queue_finalizable(finalizable_ms)
            has_more |= self._visit_due(turn, finalizable_ms)
            if len(turn.rows) > rows:
                self._awaited_commit.wait_for(turn.commit_number)
        if has_more:
            self._next_step_s = turn.now.mono_s + STEP_INTERVAL_S

    # Queueing keys

    def _add_urgent(self, full_key: FullKey, *, sweep: bool) -> None:
        if self._urgent_quota.has_room() or full_key in self._urgent:
            self._urgent[full_key] = sweep or self._urgent.get(full_key, False)
        else:
            self.needs_scan = True

    def on_displaced(self, old: Entry, new: Entry | None) -> None:
        """Queue a collection for repair, if necessary, when its entry `old` is replaced or dropped.

        The old entry, a header or a row with a value, may have been the only evidence that the key holds a
        collection.
        """
        if new is None and old.value is None:
            return
        is_local = new is not None and new.node == self._node_id
        if old.keyspace == MEMBERS_KEYSPACE:
            is_removed = new is None or (new.value is None and (not is_local or new.is_lifted))
            if is_removed and (full_key := owner_of(old)):
                if new is not None and new.refreshes:
                    # Another node is sweeping, so wait until it has finished.
                    self._delayed.pop(full_key, None)
                self.add(full_key)
        elif old.keyspace not in INTERNAL_KEYSPACES and (
            is_header(old) or (old.value is None and old.refreshes)
        ):
            full_key = old.keyspace, old.key
            if new is None or self._replica.retractions.is_retracted(old):
                self.add(full_key)
            elif is_header(new) and new.write_hlc == old.write_hlc:
                return
            elif is_local or old.node == self._node_id:
                self._add_urgent(full_key, sweep=is_local)
            else:
                self.add(full_key)

    def on_adopted(self, turn: Turn, key: AdoptedKey) -> None:
        if self._gate.has_rows and key.may_hide_rows:
            self.add(key.full_key)

    def _queue_committed(self) -> None:
        """Queue the keys of new headers and rows, unless a local command wrote them and left them consistent."""
        prefixes = set[bytes]()
        for entry in self._replica.committed_entries:
            is_row = entry.keyspace == MEMBERS_KEYSPACE
            has_expired = is_row and 0 < entry.expires_ms <= self._expired_ms
            if entry.node == self._node_id and not (entry.refreshes and entry.is_lifted) and not has_expired:
                continue
            if not is_row:
                if entry.refreshes or is_header(entry):
                    self._queue_key(entry)
            elif entry.key[:PREFIX_BYTES] not in prefixes and (full_key := owner_of(entry)):
                prefixes.add(entry.key[:PREFIX_BYTES])
                self.add(full_key)

    def _queue_key(self, entry: Entry) -> None:
        if entry.keyspace not in INTERNAL_KEYSPACES and (entry.value is None or is_header(entry)):
            self.add((entry.keyspace, entry.key))

    def _queue_expired_rows(self, turn: Turn) -> bool:
        """Queue the collections whose hash fields have expired. Return whether more remain to be queued."""
        until_ms = self._time.time_ms(turn.now)
        expired, self._expired_ms = self._expired_between(self._expired_ms, until_ms)
        self._last_header_ms = max(
            [self._last_header_ms, *(entry.expires_ms for entry in expired if entry.refreshes)]
        )
        for row in (entry for entry in expired if entry.keyspace == MEMBERS_KEYSPACE):
            # The cache counts this as a change, for WATCH.
            self._replica.staging.changed_members.append(row.key)
            if (full_key := owner_of(row)) is None:
                self.needs_scan = True  # the value, which names the key, has been erased already
            elif row.node == self._node_id:
                self._add_urgent(full_key, sweep=False)
            else:
                self.add(full_key)
        return self._expired_ms < until_ms

    def _queue_finalizable(self, until_ms: int) -> bool:
        """Queue the collections that expired by `until_ms`, so that their expiry is made permanent.

        Return whether more remain to be queued.
        """
        if until_ms <= 0 or not self.has_capacity:
            return False
        expired, self._finalized_ms = self._expired_between(self._finalized_ms or until_ms, until_ms)
        for entry in (
            entry for entry in expired if entry.keyspace not in INTERNAL_KEYSPACES and entry.refreshes
        ):
            if not self._reader.has_rows(full_key := (entry.keyspace, entry.key)):
                continue
            if entry.node == self._node_id:
                self._add_urgent(full_key, sweep=True)
            else:
                self.add(full_key)
        for _ in range(REPAIR_STEP_ROWS_MAX):
            if not self._deadlines or self._deadlines[0][0] > until_ms:
                return self._finalized_ms < until_ms
            self._deadline_set.remove(due := heappop(self._deadlines))
            self.add(due[1])
        return True

    def _expired_between(self, after_ms: int, until_ms: int) -> tuple[list[Entry], int]:
        """Return the next batch of entries that expired in a time range, and the time after which to resume."""
        entries: list[Entry] = []
        size = 0
        for entry in self._store.expired_entries(after_ms, until_ms):
            if len(entries) == REPAIR_STEP_ROWS_MAX or size > REPAIR_STEP_BYTES_MAX:
                if entry.expires_ms - 1 > after_ms:
                    return entries, entry.expires_ms - 1
                self.needs_scan = True  # one millisecond has more entries than a step can take
                return entries, entry.expires_ms
            entries.append(entry)
            size += row_bytes(entry)
        return entries, until_ms

    # Processing queued keys

    def _visit_due(self, turn: Turn, finalizable_ms: int) -> bool:
        """Repair the keys that are due, within one step's row budget. Return whether work may remain."""
        budget = REPAIR_STEP_ROWS_MAX
        while budget > 0 and not self._replica.is_backlogged:
            if self._delayed and next(iter(self._delayed.values())) <= turn.now.mono_s:
                full_key, sweep = self._delayed.popitem(last=False)[0], True
            elif self._urgent:
                full_key, sweep = self._urgent.popitem(last=False)
            else:
                return False
            rows = len(turn.rows)
            with suppress(*ROW_ERRORS, MalformedValue):  # clients get the error, and the scan tries again
                self._visit(turn, full_key, finalizable_ms, budget if sweep else 0)
            budget -= VISIT_COST_ROWS + len(turn.rows) - rows
        return True

    def _visit(self, turn: Turn, full_key: FullKey, finalizable_ms: int, rows_max: int) -> None:
        if self._replica.is_mirrored(full_key):
            return
        deadline_ms = self._sweeper.repair(turn, full_key, finalizable_ms)
        if deadline_ms:
            self._remember_deadline(deadline_ms, full_key)
        if not self._sweeper.sweep(turn, full_key, rows_max):
            if rows_max:
                self._add_urgent(full_key, sweep=True)
            else:
                self.add(full_key)

    def _remember_deadline(self, deadline_ms: int, full_key: FullKey) -> None:
        entry = self._replica.newest(full_key)
        is_in_header = (
            entry is not None and entry.expires_ms == deadline_ms and 0 < self._finalized_ms < deadline_ms
        )
        if is_in_header or (deadline_ms, full_key) in self._deadline_set:
            return
        if self._deadline_quota.has_room():  # the hourly scan finds the others
            self._deadline_set.add((deadline_ms, full_key))
            heappush(self._deadlines, (deadline_ms, full_key))


class RepairScan:
    """A `GcTask` that scans the store and queues every key with a collection header or row for repair.

    `age_s` is the tombstone retention period.
    """

    interval_ages = 0.05

    def __init__(self, store: Store, queue: RepairQueue, gate: FormatGate, age_s: float) -> None:
        self._store = store
        self._queue = queue
        self._gate = gate
        self._interval_s = SCAN_INTERVAL_AGES * age_s
        self._after: FullKey | None = None
        self._due_s = 0.0

    def step(self, turn: Turn, cutoff_ms: int, rows_max: int) -> bool:
        if self._after is None:
            if not self._gate.has_rows or not (self._queue.needs_scan or turn.now.mono_s >= self._due_s):
                return True
            self._after, self._queue.is_scanning = (0, b""), self._queue.needs_scan
            self._queue.needs_scan = False
        if not self._queue.has_capacity:
            return False
        size, prefix = 0, b""
        for count, entry in enumerate(self._store.entries_after(self._after)):
            if count == rows_max or size > REPAIR_STEP_BYTES_MAX:
                return False
            self._after, size = (entry.keyspace, entry.key), size + row_bytes(entry)
            if is_header(entry):
                self._queue.add(self._after)
            elif (
                entry.keyspace == MEMBERS_KEYSPACE
                and entry.key[:PREFIX_BYTES] != prefix
                and (full_key := owner_of(entry))
            ):
                self._queue.add(full_key)
                prefix = entry.key[:PREFIX_BYTES]
        self._after, self._due_s = None, turn.now.mono_s + self._interval_s
        self._queue.is_scanning = False
        return True
