"""`Queue`, the job queue of the blocking client."""

from collections.abc import Callable, Coroutine

from ..calls.decorator import BlockingCaller, run_steps, with_calls
from ..calls.requests import Duration
from .operations import Operations
from .outcomes import End, Job, Outcome, Rules
from .store import QueueClient, QueueStore
from .threads import Bell, ThreadedWorker
from .worker import Pace, log_failure


@with_calls
class Queue(Operations, BlockingCaller):
    """A job queue, created by `Client.queue`. Threads may share it.

    Once `put` has returned, the job runs at least once or ends in the failed list, provided that a majority of the
    keyspace's voters survives. After a failure it may run twice, and jobs may start out of order.
    """

    def __init__(self, node: QueueClient, name: str, keyspace: str) -> None:
        super().__init__(QueueStore(node, name, keyspace), run_steps)
        self._node = node
        self._bells: set[Bell] = set()

    def work(
        self,
        handle: Callable[[Job], object],
        *,
        lease: Duration | None = None,
        tries: int = 5,
        backoff: Duration = 1,
        timeout: Duration | None = None,
        until_empty: bool = False,
    ) -> None:
        """Call `handle` with one job after another until `stop` is called. Outages of the cluster only pause this.

        An exception of `handle` is logged, and is a failed try. The next try follows after `backoff`, which doubles
        up to an hour. After `tries` of them, the job goes to the failed list.

        lease: how long the jobs wait for this process if it dies. The default is that of a lock.
        timeout: the time after which a run is a failed try, and the job can go to another worker. Blocking code
            cannot be cancelled, so `handle` must return by itself before this worker goes on.
        until_empty: return when no job is waiting, delayed or running on any worker.
        """
        rules = Rules(lease, tries, backoff, timeout, until_empty)
        pace, bell = Pace(1), Bell()
        threads = ThreadedWorker(self._node, self._store, rules, pace, bell.ring)
        self._bells.add(bell)
        try:
            while not (self._is_stopped or threads.worker.is_done):
                if (job := threads.take()) is None:
                    bell.wait()
                    continue
                outcome: Outcome = End.RETURNED
                pace.on_start(job)
                try:
                    outcome = run_handler(handle, job)
                except KeyboardInterrupt:
                    raise
                except BaseException as error:  # without a try, the job would end every worker for ever
                    outcome = log_failure(job, error)
                    raise
                finally:
                    pace.on_end(job)
                    threads.worker.finish(job, outcome)
        finally:
            self._bells.discard(bell)
            threads.close()

    def stop(self) -> None:
        """Make `work` of this object return after its current job, and at once in future. It is signal-safe."""
        self._is_stopped = True
        for bell in self._bells.copy():
            bell.ring()


def run_handler(handle: Callable[[Job], object], job: Job) -> Outcome:
    try:
        result = handle(job)
    except JobEnded as ended:
        return ended.outcome
    except Exception as error:  # noqa: BLE001 - any failure of the application is a try
        return log_failure(job, error)
    if isinstance(result, Coroutine):
        result.close()
        raise TypeError("the blocking client cannot await `handle`: define it without `async`")
    return End.DONE


class JobEnded(Exception):
    """Raised by a handler of this package, to end a run with an outcome that it has reported itself."""

    def __init__(self, outcome: Outcome) -> None:
        self.outcome = outcome
