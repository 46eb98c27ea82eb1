"""A claimed job, the ways in which its run can end, and where each of them moves it."""

from dataclasses import dataclass
from enum import StrEnum
from math import inf
from typing import Protocol

from msgspec.structs import replace

from ...system.boot_clock import boot_time_s
from ..calls.requests import Duration, seconds
from ..transaction import TransactionBuffer
from .layout import DATA, LEASE_S_MAX, Entry, id_in
from .store import QueueStore, require

BACKOFF_S_MAX = 3600.0
"""The longest pause between two tries of a job."""


class End(StrEnum):
    """The ends of a run that are not an error of the job."""

    DONE = "it has succeeded"
    RETURNED = "it has not started, or its worker was stopped"
    LOST = "its worker was lost"


Outcome = End | str
"""How a run has ended. Text is the error of a failed try."""


class Holder(Protocol):
    """The worker of a job: the jobs in its record, and the end of its lease on the boot clock."""

    held: dict[bytes, Job]
    until_s: float


class Job:
    """A job that a worker has claimed. `data` is bytes, and `attempt` is 1 until a try has failed."""

    __slots__ = ("_worker", "attempt", "claimed_s", "data", "deadline_s", "entry", "has_ended", "id", "key")

    def __init__(self, worker: Holder, key: bytes, entry: Entry, data: bytes) -> None:
        self._worker = worker
        self.key, self.entry = key, entry
        self.id, self.data = id_in(key).decode(), data
        self.attempt = entry.tries + 1
        self.claimed_s = self.deadline_s = inf
        self.has_ended = False

    @property
    def left_s(self) -> float:
        """Seconds for which no other worker can get this job. Its lease renews until its `timeout`."""
        if self.has_ended or self._worker.held.get(self.key) is not self:
            return 0.0
        return max(0.0, min(self._worker.until_s, self.deadline_s) - boot_time_s())

    @property
    def interruption(self) -> Outcome:
        """The outcome of a run that was ended because no time was left."""
        return "it has exceeded its time limit" if boot_time_s() >= self.deadline_s else End.LOST

    def __repr__(self) -> str:
        return f"<Job {self.id}, attempt {self.attempt}: {len(self.data)} bytes>"


@dataclass(frozen=True)
class Rules:
    """The arguments of `work` that say how long and how often a job may run, and when the worker ends."""

    lease: Duration | None = None
    tries: int = 5
    backoff: Duration = 1.0
    timeout: Duration | None = None
    until_empty: bool = False

    def __post_init__(self) -> None:
        require(self.lease is None or 1 <= seconds(self.lease) <= LEASE_S_MAX, "`lease` must be 1 s to a day")
        require(self.tries >= 1, "`tries` must be at least 1")
        require(seconds(self.backoff) >= 0, "`backoff` must not be negative")
        require(self.timeout is None or seconds(self.timeout) > 0, "`timeout` must be positive")

    def settle(
        self, store: QueueStore, transaction: TransactionBuffer, key: bytes, entry: Entry, outcome: Outcome
    ) -> None:
        """Move a job to its next place, in the transaction that takes it out of a worker's record."""
        if outcome is End.LOST:
            # The first loss is no try: the job may have been in a batch with the one that has killed the worker.
            outcome = End.LOST.value if entry.losses else End.RETURNED
            entry = replace(entry, losses=entry.losses + 1)
        if outcome is End.RETURNED:
            store.write(transaction, key, entry)
        elif isinstance(outcome, End):
            if entry.data is None:
                store.delete(transaction, DATA + id_in(key))
        elif (tried := replace(entry, tries=entry.tries + 1)).tries >= self.tries:
            store.fail(transaction, key, tried, outcome)
        else:
            pause_s = min(BACKOFF_S_MAX, seconds(self.backoff) * 2 ** min(entry.tries, 64))
            store.schedule(transaction, id_in(key), tried, pause_s)
