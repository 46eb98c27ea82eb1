"""Incremental garbage collection: deletes dead rows a few at a time, so that clients notice no delay.

Each node retains the newest tombstones of each keyspace, all tombstones below a minimum age, and those that a sync
session has yet to send. It purges the others on its own, even if some peers have not received them (see
replica/gc_horizon.py). Keyspaces with voters have a further condition (voted_tombstones.py).

A tombstone's age counts from its timestamp or its expiry, whichever is later.
"""

from collections.abc import Callable, Iterable
from itertools import islice
from math import inf
from typing import Protocol

from ..antientropy.write_readiness import Readiness
from ..config import Config
from ..core.component import Component
from ..core.durability_queue import AwaitedCommit
from ..core.rows import Entry
from ..core.turn import Turn
from ..errors import RequestError
from ..keyspaces.definitions import COUNTERS_KEYSPACE, MEMBERS_KEYSPACE, SYSTEM_KEYSPACE
from ..limits import GC_ROWS_MAX, GC_ROWS_MIN, TOMBSTONES_SCANNED_MAX
from ..replica.entry import dead_since_ms
from ..replica.gc_horizon import gc_flag_key
from ..replica.replica import Replica
from ..replica.store import Store
from ..types import CommitNumber, Instant
from .expired_values import ExpiredValuePurger
from .voted_tombstones import VotedTombstones

STEP_INTERVAL_S = 0.25
"""The delay from the commit of one GC step to the next step. Even a short step holds up a few requests."""

BUSY_STEP_INTERVAL_S = 0.01
"""The delay between GC steps while entries are written faster than a step removes them."""

STEPS_PER_AGE_MIN = 40

STARTUP_DELAY_AGES = 0.1
"""The delay before the first GC pass, as a fraction of the minimum tombstone age (one minute by default).

A key that looks expired at startup may have had its TTL refreshed while this node was down.
"""

RETENTION_DIVISOR = 4
"""Counter rows and keyspaces with voters retain fewer tombstones than others, by this factor.

They are not needed to judge pre-horizon rows.
"""


class GcTask(Protocol):
    """A garbage collection job that passes over a part of the store in small steps.

    `interval_ages` is the delay between two passes, in multiples of the minimum tombstone age.
    """

    interval_ages: float

    def step(self, turn: Turn, cutoff_ms: int, rows_max: int) -> bool:
        """Process up to `rows_max` more rows, and return whether the pass is complete.

        Only rows from before `cutoff_ms` are old enough to be collected.
        """
        ...


class GarbageCollector(Component):
    """Runs the steps of each `GcTask` when they are due, paced by the write load."""

    def __init__(
        self,
        config: Config,
        replica: Replica,
        tasks: Iterable[GcTask],
        now: Instant,
        value_purger: ExpiredValuePurger,
        readiness: Readiness,
    ) -> None:
        self._tombstone_age_s, self._replica = config.tombstone_age_s, replica
        self._value_purger = value_purger
        self._readiness = readiness
        self._first_pass_s = now.mono_s + STARTUP_DELAY_AGES * self._tombstone_age_s
        self._due_s = dict.fromkeys(tasks, self._first_pass_s)
        self._next_step_s = inf
        """When the running GC pass takes its next step.

        The start of a pass needs no deadline, since it can wait for any later tick.
        """
        self._step_interval_s = min(STEP_INTERVAL_S, self._tombstone_age_s / STEPS_PER_AGE_MIN)
        self._awaited_commit = AwaitedCommit()
        self._writes_since_step = 0
        """The number of entries written since the last GC step, excluding the step's own.

        A pass has to outpace these writes.
        """

    def add(self, task: GcTask) -> None:
        self._due_s[task] = self._first_pass_s

    @property
    def deadline_s(self) -> float:
        return self._next_step_s

    def tick(self, turn: Turn) -> None:
        now_s = turn.now.mono_s
        if self._awaited_commit.is_pending or now_s < self._next_step_s < inf:
            return
        written = max(0, self._writes_since_step) if self._next_step_s < inf else 0
        self._next_step_s, self._writes_since_step = inf, 0
        due = [task for task, due_s in self._due_s.items() if now_s >= due_s]
        if not due or self._replica.is_backlogged or not self._readiness.may_collect(turn):
            return
        cutoff_ms = min(self._value_purger.confirmed_ms(turn.now), self._replica.digests.swept_ms) - int(
            self._tombstone_age_s * 1000
        )
        if cutoff_ms <= 0:
            return
        rows_max = min(GC_ROWS_MIN + 2 * written, GC_ROWS_MAX)
        rows = len(turn.rows)
        for task in due:
            if task.step(turn, cutoff_ms, rows_max):
                self._due_s[task] = now_s + task.interval_ages * self._tombstone_age_s
        if len(turn.rows) > rows:
            self._awaited_commit.wait_for(turn.commit_number)
            self._writes_since_step = -sum(isinstance(row, Entry) for row in turn.rows[rows:])
        else:
            self._schedule_step(turn)

    def on_durable(self, turn: Turn, commit_number: CommitNumber) -> None:
        self._writes_since_step += len(self._replica.committed_entries)
        if self._awaited_commit.finish(commit_number):
            self._schedule_step(turn)
        if self._writes_since_step > GC_ROWS_MIN and self._next_step_s < inf:
            self._next_step_s = min(self._next_step_s, turn.now.mono_s + BUSY_STEP_INTERVAL_S)

    def on_commit_failed(self, turn: Turn, error: RequestError) -> None:
        self._awaited_commit.cancel()

    def _schedule_step(self, turn: Turn) -> None:
        self._awaited_commit.cancel()
        if min(self._due_s.values()) <= turn.now.mono_s:
            self._next_step_s = turn.now.mono_s + self._step_interval_s


class TombstonePurger:
    """The GC task that purges old tombstones, one keyspace at a time.

    `without_needed` leaves out the tombstones that counters still need (kv/counters/stranded.py).
    `delete_counter_rows` deletes the rows of a deleted or expired counter, and returns False if some are not old
    enough yet. `sharers` returns the purgers of this node's replicas of the same sharded keyspace, which retain
    `Config.tombstones_kept` between them.
    """

    interval_ages = 0.05

    def __init__(
        self,
        config: Config,
        replica: Replica,
        store: Store,
        voted: VotedTombstones,
        without_needed: Callable[[list[Entry], bool], list[Entry]],
        delete_counter_rows: Callable[[Turn, Entry, int], bool],
        sharers: Callable[[], Iterable[TombstonePurger]],
    ) -> None:
        self._without_needed = without_needed
        self._config = config
        self._replica = replica
        self._keyspaces = replica.keyspaces
        self._store = store
        self._voted = voted
        self._delete_counter_rows = delete_counter_rows
        self._sharers = sharers
        self._retained: dict[int, int] = {}
        """For each keyspace, how many tombstones the latest pass has found to retain."""
        self._keyspace = SYSTEM_KEYSPACE
        self._from_ms, self._until_ms = 1, 0
        """The range of `dead_since_ms` in which tombstones of the current keyspace remain to be purged."""
        self._share = 0
        """How many tombstones of the current keyspace this store may retain."""
        self._to_skip: int | None = None
        """How many of the newest tombstones, which are retained, have yet to be skipped.

        None once all have been skipped.
        """

    def step(self, turn: Turn, cutoff_ms: int, rows_max: int) -> bool:
        if self._from_ms > self._until_ms and not self._next_keyspace():
            return True
        if self._to_skip is not None:
            if not self._skip_newest(self._to_skip, cutoff_ms):
                return False
            if self._keyspaces.has_voters(self._keyspace) and self._has_tombstones:
                self._until_ms = self._voted.purgeable_until_ms(turn, self._keyspace, self._until_ms)
        tombstones = list(
            islice(self._store.tombstones(self._keyspace, self._from_ms, self._until_ms), rows_max)
        )
        if tombstones and self._keyspace not in self._replica.horizons.gc_keyspaces:
            self._replica.put(turn, (SYSTEM_KEYSPACE, gc_flag_key(self._keyspace)), b"", 0)
            return False
        unneeded = self._without_needed(tombstones, self._from_ms == 0)
        purged = [self._try_purge(turn, tombstone, cutoff_ms) for tombstone in unneeded]
        if len(tombstones) < rows_max:
            self._from_ms = self._until_ms + 1
        else:  # more tombstones may share the millisecond of the last one
            self._from_ms = dead_since_ms(tombstones[-1]) + (not any(purged))
        return False

    def _next_keyspace(self) -> bool:
        keyspace = self._store.next_tombstone_keyspace(self._keyspace)
        self._keyspace = SYSTEM_KEYSPACE if keyspace is None else keyspace
        self._from_ms = 0
        self._until_ms = -1
        self._to_skip = None
        if keyspace is None:
            return False
        is_lww = keyspace in (COUNTERS_KEYSPACE, MEMBERS_KEYSPACE) or self._keyspaces.is_lww(keyspace)
        if (is_lww and not self._config.is_witness) or self._voted.applies_to(keyspace):
            divisor = 1 if is_lww and keyspace != COUNTERS_KEYSPACE else RETENTION_DIVISOR
            others = [purger._retained.get(keyspace, 0) for purger in self._sharers() if purger is not self]
            self._to_skip = self._share = fair_share(self._config.tombstones_kept // divisor, others)
            self._until_ms = self._replica.digests.swept_ms
        return True

    @property
    def _has_tombstones(self) -> bool:
        return next(iter(self._store.tombstones(self._keyspace, 0, self._until_ms)), None) is not None

    def _skip_newest(self, to_skip: int, cutoff_ms: int) -> bool:
        """Skip a batch of the newest tombstones, which are retained. Return whether all are skipped."""
        store = self._store
        keyspace = self._keyspace
        until_ms = self._until_ms
        last_ms = store.nth_newest_tombstone_ms(keyspace, until_ms, min(to_skip, TOMBSTONES_SCANNED_MAX))
        if last_ms is not None and to_skip > TOMBSTONES_SCANNED_MAX:
            to_skip -= store.count_tombstones(keyspace, last_ms, until_ms)
            if to_skip >= 0:  # otherwise the newest purgeable tombstone is in that same millisecond
                self._until_ms, self._to_skip = last_ms - 1, to_skip
                return False
        unused = to_skip - store.count_tombstones(keyspace, 0, until_ms) if last_ms is None else 0
        self._retained[keyspace] = self._share - unused
        self._until_ms, self._to_skip = -1 if last_ms is None else min(last_ms, cutoff_ms), None
        return True

    def _try_purge(self, turn: Turn, tombstone: Entry, cutoff_ms: int) -> bool:
        replica = self._replica
        if replica.is_staged((tombstone.keyspace, tombstone.key)):
            return False
        if not (replica.is_durable(tombstone) or self._voted.is_announced(tombstone)):
            return False
        if any(scan.needs(tombstone) for scan in replica.scans.values()) or replica.horizons.hides_rows(
            tombstone
        ):
            return False
        if self._voted.is_needed(tombstone) or replica.must_keep(tombstone):
            return False
        if tombstone.is_counter and not self._delete_counter_rows(turn, tombstone, cutoff_ms):
            return False
        replica.drop(turn, tombstone)
        replica.record_purged(turn, tombstone)
        self._voted.on_purged(turn, tombstone)
        return True


def fair_share(budget: int, others: list[int]) -> int:
    """Return the largest part of `budget` that one store can get, if others that use more are cut to the same."""
    sharing = len(others) + 1
    for used in sorted(others):
        if used * sharing <= budget:
            budget, sharing = budget - used, sharing - 1
    return budget // sharing
