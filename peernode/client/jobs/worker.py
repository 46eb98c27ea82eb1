"""One worker's decisions. Each of its commits acknowledges jobs, claims others, and renews its lease.

A commit is conditional on the version of the worker's record. It therefore fails once another worker has freed the
jobs, and after a commit whose outcome was unknown. The worker then reads the record, and believes that.

The *pump*, a thread or task, calls `step`. Handlers run elsewhere, and use only `take` and `finish`.
"""

import logging
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from itertools import islice
from math import inf
from traceback import format_exception_only
from typing import NamedTuple, Protocol

from ...system.boot_clock import boot_time_s, monotonic_s
from ..calls.decorator import Steps
from ..calls.requests import seconds
from ..errors import Conflict, PeernodeError, TimedOut, UnknownOutcome
from ..transaction import TransactionBuffer
from .backlog import Backlog
from .layout import DATA, HELD_JOBS_MAX, WAITING, WORKERS, Entry, WorkerRecord, decode, id_in, new_id, time_in
from .maintenance import Maintenance
from .operations import held_count
from .outcomes import End, Job, Outcome, Rules
from .store import QueueStore, Row
from .turns import Turns

LOG = logging.getLogger("peernode")
BATCH_JOBS_MAX = 300
"""The jobs that one commit claims, and those that it acknowledges."""
BATCH_REWRITES_MAX = 60
"""The jobs that one commit puts back or fails. Their entries must fit into the transaction beside the record."""
BATCH_DATA_BYTES = 1 << 20
"""The data after which a commit claims no further job."""
RECORD_BYTES_MAX = 200 << 10
"""The size of a worker's record at which it claims no further job."""
ENTRY_OVERHEAD_BYTES = 64
BATCH_S = 0.05
"""How long a batch should run, and so how long an acknowledgement waits for a claim with which to share a commit."""
LINGER_S = 0.01
"""How long a busy worker waits for more room, so that one commit claims several jobs."""
RETURN_S = 0.5
"""The time after which a claimed job that has not started goes back into the queue."""
BUSY_CHECK_S = 0.25
"""How often a worker with jobs checks their time limits."""
RETRY_S = 0.1
IDLE_LEASE_S = 60.0
"""The lease of a worker without jobs. Its record only gives it a turn."""
RENEWALS_PER_LEASE = 3


class Demand(Protocol):
    """The consumer of a worker's jobs."""

    def room(self, unfinished: int) -> int:
        """Return how many more jobs to claim, while so many claimed ones have not ended."""


class Pace:
    """The demand of `slots` handlers. Only short jobs are claimed several at a time."""

    def __init__(self, slots: int) -> None:
        self._slots, self._batch = slots, 1
        self._mean_s = 0.0
        self._started_s: dict[Job, float] = {}
        """The jobs that occupy a slot. One that has exceeded its time limit may still be among them."""

    def room(self, unfinished: int) -> int:
        busy = max(unfinished, len(self._started_s))
        return self._slots * self._batch - busy if busy < self._slots else 0

    def on_start(self, job: Job) -> None:
        self._started_s[job] = monotonic_s()

    def on_end(self, job: Job) -> None:
        self._mean_s += (monotonic_s() - self._started_s.pop(job) - self._mean_s) / 4
        self._batch = max(1, min(self._batch + 1, BATCH_JOBS_MAX, int(BATCH_S / (self._mean_s + 1e-9))))


class Ended(NamedTuple):
    """A run whose outcome is not committed yet."""

    job: Job
    outcome: Outcome
    at_s: float


class Worker:
    """`wake_pump` makes the pump call `step` soon. Any thread may call it."""

    def __init__(
        self, store: QueueStore, rules: Rules, demand: Demand, wake_pump: Callable[[], None]
    ) -> None:
        self._store, self._rules = store, rules
        self._demand, self._wake_pump = demand, wake_pump
        self._key = WORKERS + new_id()
        self._version: str | None = None
        self._turns, self._maintenance = Turns(), Maintenance(store, rules, self._key)
        self.backlog = Backlog(store)
        self.held: dict[bytes, Job] = {}
        """The jobs in the worker's record, as far as it knows."""
        self.inbox: deque[Job] = deque()
        """Those of them that have not started."""
        self._ended: deque[Ended] = deque()
        self.until_s = self._renew_s = 0.0
        """The end of the lease and the time to renew it, on the boot clock."""
        self._has_collided = self._is_failing = False
        self.is_done = False
        """Whether the worker should take no further job, and `leave`."""

    def take(self) -> Job | None:
        """Return a job that the caller must now run and `finish`, or None."""
        now_s = boot_time_s()
        with suppress(IndexError):
            if now_s < self.until_s and not self.is_done:
                job = self.inbox.popleft()
                job.deadline_s = now_s + (seconds(self._rules.timeout) or inf)
                return job
        return None

    def finish(self, job: Job, outcome: Outcome) -> None:
        """Record the outcome of a run. Only the first outcome of a job counts."""
        if not job.has_ended:
            job.has_ended = True
            self._ended.append(Ended(job, outcome, boot_time_s()))
        if len(self._ended) == 1 or not self.inbox:
            self._wake_pump()

    @property
    def unfinished(self) -> int:
        return max(0, len(self.held) - len(self._ended))

    def step(self) -> Steps[float]:
        """Do what is due, and return how long to wait for `wake_pump`. Raises only errors that will not pass."""
        try:
            pause_s = yield from self._step()
        except PeernodeError as error:
            if not is_passing(error):
                raise
            if not self._is_failing:
                LOG.warning("the worker of %r keeps trying: %s", self._store.prefix[:-1], error.message)
            self._is_failing, self._renew_s = True, 0.0
            return RETRY_S
        return pause_s

    def _step(self) -> Steps[float]:
        yield from self._store.prepare(creates=True)
        self._end_overdue_jobs()
        now_s, ended = boot_time_s(), self._first_ended()
        commit_s = min(self._renew_s, ended[0].at_s + BATCH_S if ended else inf)
        picks, pause_s = list[Row](), inf
        # Nothing that can fail or take long may hold up a renewal or an acknowledgement for a second time.
        if now_s < commit_s or not (self._has_collided or self._is_failing or self._version is None):
            yield from self._survey()
            picks, pause_s = yield from self._choose(ended[0].at_s + LINGER_S - now_s if ended else 0.0)
        if picks or now_s >= commit_s:
            return (yield from self._commit(picks))
        if self._rules.until_empty and not self.held:
            self.is_done = (yield from self._is_queue_empty()) or self.is_done
        pause_s = min(pause_s, commit_s - now_s, self._maintenance.due_s - monotonic_s())
        return min(pause_s, BUSY_CHECK_S) if self.held or self._rules.until_empty else pause_s

    def _end_overdue_jobs(self) -> None:
        now_s = boot_time_s()
        with suppress(IndexError):  # a handler may take the job at any time
            while now_s > self.inbox[0].claimed_s + RETURN_S:
                self.finish(self.inbox.popleft(), End.RETURNED)
        if self._rules.timeout is not None:
            for job in self.held.values():
                if now_s >= job.deadline_s and not job.has_ended:
                    LOG.error("the job %s has exceeded its time limit", job.id)
                    self.finish(job, job.interruption)

    def _first_ended(self) -> list[Ended]:
        ended = list(islice(self._ended.copy(), BATCH_JOBS_MAX))
        rewrites = [index for index, run in enumerate(ended) if run.outcome is not End.DONE]
        return ended[: rewrites[BATCH_REWRITES_MAX]] if len(rewrites) > BATCH_REWRITES_MAX else ended

    def _survey(self) -> Steps[None]:
        if monotonic_s() >= self._maintenance.due_s:
            yield from self._maintenance.run(self._lease_s)
            self._turns.place = sum(row.key < self._key for row in self._maintenance.others)
            self._turns.count = len(self._maintenance.others) + 1

    @property
    def _lease_s(self) -> float:
        return seconds(self._rules.lease) or self._store.facts.lease_s

    def _choose(self, linger_s: float) -> Steps[tuple[list[Row], float]]:
        """Return the rows to claim, and the time after which there may be others."""
        unfinished = self.unfinished
        room = min(self._demand.room(unfinished), BATCH_JOBS_MAX, HELD_JOBS_MAX - len(self.held))
        if room <= 0 or self.is_done or record_bytes(self.held) >= RECORD_BYTES_MAX:
            return [], inf
        if room < unfinished and linger_s > 0:
            return [], linger_s
        rows, delay_s = yield from self.backlog.head(min(1000, 16 + room * self._turns.count))
        rows = [row for row in rows if row.key not in self.held]
        picks, turn_s = self._turns.choose(rows, room, monotonic_s())
        return picks, min(delay_s, turn_s)

    def _commit(self, picks: list[Row], *, is_leaving: bool = False) -> Steps[float]:
        """Acknowledge, claim and renew. Return how long to pause."""
        store, ended = self._store, self._first_ended()
        transaction, held = store.node.transaction(store.keyspace), self.held.copy()
        store.expect(transaction, self._key, self._version)
        for job, outcome, _ in ended:
            if held.get(job.key) is job:
                self._rules.settle(store, transaction, job.key, held.pop(job.key).entry, outcome)
        removed, claimed = yield from self._claim(transaction, picks, record_bytes(held))
        held |= {job.key: job for job in claimed}
        lease_s = self._lease_s if held else max(self._lease_s, IDLE_LEASE_S)
        if is_leaving and not held:
            store.delete(transaction, self._key)
        else:
            store.write(
                transaction, self._key, WorkerRecord(lease_s, {k: job.entry for k, job in held.items()})
            )
        sent_s = boot_time_s()
        try:
            yield transaction.commit()
        except Conflict as conflict:
            return (yield from self._on_conflict(conflict, removed))
        now_s = boot_time_s()
        self._turns.on_commit(now_s - sent_s)
        self._turns.on_gone(removed, monotonic_s())
        self._version = transaction.versions[store.keyspace, store.prefix + self._key]
        self._renew_s = sent_s + lease_s / RENEWALS_PER_LEASE
        self.until_s, self.held = sent_s + lease_s, held
        self._has_collided = self._is_failing = False
        for _ in ended:
            self._ended.popleft()
        for job in claimed:
            job.claimed_s = now_s
        self.inbox += claimed
        return 0.0

    def _claim(
        self, transaction: TransactionBuffer, picks: list[Row], size: int
    ) -> Steps[tuple[list[Row], list[Job]]]:
        """Take jobs out of the queue while a record of `size` bytes has room. Return their rows, and the jobs."""
        removed, claimed = list[Row](), list[Job]()
        data_bytes = 0
        for row in picks:
            entry = None if time_in(row.key) is None else decode(row.value, Entry)
            goes_alone = entry is None or entry.losses  # such a job may be what has killed its worker
            if size >= RECORD_BYTES_MAX or data_bytes >= BATCH_DATA_BYTES or (goes_alone and removed):
                break
            removed.append(row)
            if entry is None:
                self._store.set_aside(transaction, row)
                break
            self._store.remove(transaction, row)
            data = entry.data if entry.data is not None else (yield from self._read_data(row.key))
            if data is None:
                self._store.fail(transaction, row.key, entry, "its data is missing")
                continue
            claimed.append(Job(self, row.key, entry, data))
            size += ENTRY_OVERHEAD_BYTES + len(entry.data or b"")
            data_bytes += len(data)
            if goes_alone:
                break
        return removed, claimed

    def _read_data(self, key: bytes) -> Steps[bytes | None]:
        """Return a job's data, which never changes. If the job has just ended, its claim will fail."""
        for is_local in (True, False):
            if (row := (yield from self._store.get(DATA + id_in(key), is_local=is_local))) is not None:
                return row.value
        return None

    def _on_conflict(self, conflict: Conflict, removed: list[Row]) -> Steps[float]:
        gone = self._store.find_gone(conflict, removed)
        self._turns.on_gone(gone, monotonic_s())
        self._has_collided = True
        self._maintenance.due_s = min(
            self._maintenance.due_s, monotonic_s() + RETRY_S
        )  # there may be a new worker
        if gone:  # if the record has changed too, a later commit shows that
            return 0.0
        yield from self._read_own_record()
        return RETRY_S

    def _read_own_record(self) -> Steps[None]:
        """Give up the jobs that the record lacks, and return those that a commit has claimed unnoticed."""
        row = yield from self._store.get(self._key)
        record = row and decode(row.value, WorkerRecord)
        known, self._version = self.held, row and row.version
        entries = record.jobs if record else {}
        self.held = {key: known.get(key) or Job(self, key, entry, b"") for key, entry in entries.items()}
        for key in entries.keys() - known.keys():
            self.finish(self.held[key], End.RETURNED)
        self._renew_s = 0.0
        with suppress(IndexError):
            while True:
                self.finish(self.inbox.popleft(), End.RETURNED)

    def _is_queue_empty(self) -> Steps[bool]:
        """Return whether no job waits or runs. A lost worker's jobs count until they have been freed and run."""
        records: list[Row] = []
        if (yield from self._store.page(WAITING, 1)).rows:
            return False
        yield from self._store.visit(WORKERS, records.extend)
        return not held_count(records) and not (yield from self._store.page(WAITING, 1)).rows

    def leave(self) -> Steps[None]:
        """Commit the last outcomes, return all other jobs, and delete the record. A failure is only logged."""
        for job in self.held.values():
            self.finish(job, End.RETURNED)
        try:
            while (yield from self._commit([], is_leaving=True)) or self.held:
                pass
        except PeernodeError as error:
            if self.held:
                LOG.warning("%d jobs will run again after their lease: %s", len(self.held), error.message)


def record_bytes(held: dict[bytes, Job]) -> int:
    return sum(ENTRY_OVERHEAD_BYTES + len(job.entry.data or b"") for job in held.values())


def log_failure(job: Job, error: BaseException) -> str:
    """Log the exception of a handler, and return it as an outcome."""
    LOG.error("the job %s has failed at attempt %d", job.id, job.attempt, exc_info=error)
    return "".join(format_exception_only(error)).strip()


def is_passing(error: PeernodeError) -> bool:
    """Return whether a new attempt may succeed, even if the same request would not."""
    return error.retryable or isinstance(error, TimedOut | UnknownOutcome)
