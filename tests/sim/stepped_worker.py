"""A deterministic `Worker` for a `CommitPipeline`, which runs its jobs in the calling thread."""

from peernode.store.wal import StorageFull


class SteppedWorker:
    """Runs a job at the first `step` after its start, and reports it as finished after the second.

    In between, the database is ahead of what the reader knows, as it briefly is in the daemon.
    """

    def __init__(self):
        self._job = self._error = None
        self.is_busy = False

    def start(self, job):
        assert not self.is_busy
        self._job, self._error, self.is_busy = job, None, True

    def step(self):
        job, self._job = self._job, None
        self.is_busy = job is not None
        if job is not None:
            try:
                job()
            except StorageFull as full:
                self._error = full

    def wait(self, timeout_s):
        while timeout_s is None and self.is_busy:
            self.step()
        if not self.is_busy and self._error is not None:
            raise self._error
        return not self.is_busy
