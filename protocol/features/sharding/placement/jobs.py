"""Runs planning jobs one at a time and in slices, so that a large plan does not stall the node."""

from collections import deque
from collections.abc import Callable, Generator
from math import inf

from ....core.component import Component
from ....core.durability_queue import AwaitedCommit
from ....core.turn import Turn
from ....errors import RequestError
from ....limits import PLAN_JOBS_MAX, PLAN_WORK_PER_TURN_MAX
from ....store_wiring import StoreComponents
from ....types import CommitNumber

Job = Generator[int, None, Callable[[Turn], None]]
"""A computation that yields the cost of each step, and returns the function that stores its result."""

PAUSE_S = 0.001
BUSY = RequestError(
    "overloaded", "too many changes of shard placement are waiting on this node", "try again", retryable=True
)


class PlanJobs(Component):
    """A queue of planning jobs. A job starts when the previous result is durable, so that it builds on it."""

    def __init__(self, root: StoreComponents) -> None:
        self._root = root
        self._jobs: deque[Job] = deque()
        self._commit = AwaitedCommit()
        self._resume_at_s = 0.0

    @property
    def is_idle(self) -> bool:
        return not (self._jobs or self._commit.is_pending)

    @property
    def deadline_s(self) -> float:
        return self._resume_at_s if self._jobs and not self._commit.is_pending else inf

    def add(self, job: Job) -> None:
        self._jobs.append(job)

    def add_request(self, turn: Turn, ref: object, job: Job) -> None:
        """Queue the job of a client's request, or reject the request if the queue is full."""
        if len(self._jobs) < PLAN_JOBS_MAX:
            self.add(job)
        else:
            turn.reply_after_commit(ref, BUSY)

    def tick(self, turn: Turn) -> None:
        if turn.now.mono_s < self.deadline_s:
            return
        if not self._root.readiness.may_write(turn):
            self._resume_at_s = turn.now.mono_s + self._root.config.shard_check_s
            return
        self._resume_at_s, work = turn.now.mono_s + PAUSE_S, 0
        try:
            while work < PLAN_WORK_PER_TURN_MAX:
                work += next(self._jobs[0])
        except StopIteration as finished:
            self._jobs.popleft()
            next_seq = self._root.replica.versions.next_seq
            finished.value(turn)
            if self._root.replica.versions.next_seq != next_seq:
                self._commit.wait_for(turn.commit_number)

    def on_durable(self, turn: Turn, commit_number: CommitNumber) -> None:
        self._commit.finish(commit_number)

    def on_commit_failed(self, turn: Turn, error: RequestError) -> None:
        self._commit.cancel()
