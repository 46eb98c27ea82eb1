"""The async variant of the job queue in `client/jobs/`."""

import asyncio
from collections.abc import Awaitable, Callable

import anyio
from anyio.abc import TaskGroup

from ..client.calls.decorator import AsyncCaller, await_steps, with_calls
from ..client.calls.requests import Duration
from ..client.errors import PeernodeError
from ..client.jobs.layout import HELD_JOBS_MAX, WAITING
from ..client.jobs.operations import Operations
from ..client.jobs.outcomes import End, Job, Outcome, Rules
from ..client.jobs.store import QueueClient, QueueStore, require
from ..client.jobs.worker import BUSY_CHECK_S, RETRY_S, Pace, Worker, log_failure
from .tasks import open_task_group

Handler = Callable[[Job], object]


@with_calls
class AsyncQueue(Operations, AsyncCaller):
    """A job queue, created by `AsyncClient.queue`. It has the guarantees of `Queue`."""

    def __init__(self, node: QueueClient, name: str, keyspace: str) -> None:
        super().__init__(QueueStore(node, name, keyspace), await_steps)
        self._node = node
        self._workers: set[TaskWorker] = set()

    async def work(
        self,
        handle: Handler,
        *,
        lease: Duration | None = None,
        tries: int = 5,
        backoff: Duration = 1,
        timeout: Duration | None = None,
        until_empty: bool = False,
        concurrency: int = 1,
    ) -> None:
        """Run up to `concurrency` jobs at a time, until `stop` is called or the task is cancelled.

        The options are those of `Queue.work`. `handle` may be async. It is cancelled at its `timeout`, and when its
        lease could not be renewed. It must not block the event loop, which renews the lease.
        """
        require(1 <= concurrency <= HELD_JOBS_MAX, f"`concurrency` must be 1 to {HELD_JOBS_MAX}")
        rules = Rules(lease, tries, backoff, timeout, until_empty)
        tasks = TaskWorker(self._node, self._store, rules, handle, concurrency)
        tasks.worker.is_done = self._is_stopped
        self._workers.add(tasks)
        try:
            await tasks.run()
        finally:
            self._workers.discard(tasks)
            with anyio.move_on_after(self._node.timeout_s, shield=True):
                await await_steps(tasks.worker.leave())

    def stop(self) -> None:
        """Make `work` of this object return after its current jobs, and at once in future."""
        self._is_stopped = True
        for tasks in self._workers:
            tasks.worker.is_done = True
            tasks.wake_pump()


class TaskWorker:
    """Runs a `Worker` and its handlers in tasks."""

    def __init__(
        self, node: QueueClient, store: QueueStore, rules: Rules, handle: Handler, concurrency: int
    ) -> None:
        self._node, self._store = node, store
        self._handle, self._free_slots = handle, concurrency
        self._pace = Pace(concurrency)
        self.worker = Worker(store, rules, self._pace, self.wake_pump)
        self._has_news = anyio.Event()
        self._scopes: dict[Job, anyio.CancelScope] = {}
        self._is_watching = False

    def wake_pump(self) -> None:
        self._has_news.set()

    async def run(self) -> None:
        worker = self.worker
        async with open_task_group() as tasks:
            tasks.start_soon(self._cancel_late_jobs)
            while self._scopes or not worker.is_done:
                self._has_news = anyio.Event()
                pause_s = await await_steps(worker.step())
                self._start_tasks(tasks)
                if self._scopes or not worker.is_done:
                    with anyio.move_on_after(pause_s):
                        await self._has_news.wait()

    def _start_tasks(self, tasks: TaskGroup) -> None:
        for _ in range(min(self._free_slots, len(self.worker.inbox))):
            self._free_slots -= 1
            tasks.start_soon(self._run_jobs)
        if self.worker.backlog.is_wanted and not self._is_watching:
            self._is_watching = True
            tasks.start_soon(self._watch)

    async def _run_jobs(self) -> None:
        while (job := self.worker.take()) is not None:
            self._pace.on_start(job)
            with anyio.CancelScope() as self._scopes[job]:
                outcome = await self._run_handler(job)
            if self._scopes.pop(job).cancelled_caught:
                outcome = job.interruption
            self._pace.on_end(job)
            self.worker.finish(job, outcome)
        self._free_slots += 1
        self.wake_pump()

    async def _run_handler(self, job: Job) -> Outcome:
        try:
            if isinstance(result := self._handle(job), Awaitable):
                await result
        except Exception as error:  # noqa: BLE001 - any failure of the application is a try
            return log_failure(job, error)
        except asyncio.CancelledError as error:
            if (task := asyncio.current_task()) is None or task.cancelling():
                raise
            return log_failure(job, error)  # the handler has awaited something else that was cancelled
        except SystemExit as error:  # without a try, the job would end every worker for ever
            self.worker.finish(job, log_failure(job, error))
            raise
        return End.DONE

    async def _cancel_late_jobs(self) -> None:
        while True:
            await anyio.sleep(BUSY_CHECK_S)
            for job, scope in self._scopes.items():
                if job.left_s <= 0:
                    scope.cancel()

    async def _watch(self) -> None:
        backlog, store = self.worker.backlog, self._store
        try:
            async with self._node.watch(
                store.prefix + WAITING, keyspace=store.keyspace, changes_only=True
            ) as changes:
                self.wake_pump()  # a job may have arrived since the pump has looked
                while backlog.is_wanted:
                    if backlog.on_change(await anext(changes)):
                        self.wake_pump()
        except PeernodeError:  # the pump meets the same error, and still finds jobs at its next survey
            await anyio.sleep(RETRY_S)
        self._is_watching = False
        self.wake_pump()
