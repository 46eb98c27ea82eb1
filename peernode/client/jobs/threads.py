"""Runs a `Worker` with the blocking client: one thread is its pump, and another watches a short queue."""

import time
from collections.abc import Callable
from contextlib import suppress
from queue import Empty, SimpleQueue
from threading import TIMEOUT_MAX, Thread

from ..calls.decorator import run_steps
from ..errors import PeernodeError
from ..watch import Changes
from .layout import WAITING
from .outcomes import Job, Rules
from .store import QueueClient, QueueStore
from .worker import RETRY_S, Demand, Worker


class Bell:
    """Wakes one thread. Unlike an `Event`, it takes no lock, so a signal handler may ring it."""

    def __init__(self) -> None:
        self._rings = SimpleQueue[None]()

    def ring(self) -> None:
        if self._rings.empty():
            self._rings.put(None)

    def wait(self, timeout_s: float = TIMEOUT_MAX) -> None:
        """Wait until the bell has rung since the last wait."""
        with suppress(Empty):
            self._rings.get(timeout=max(0.0, min(timeout_s, TIMEOUT_MAX)))


class ThreadedWorker:
    """`on_news` is called in the pump's thread when `take` may have a job or an error, or the worker is done."""

    def __init__(
        self, node: QueueClient, store: QueueStore, rules: Rules, demand: Demand, on_news: Callable[[], None]
    ) -> None:
        self._node, self._store = node, store
        self._on_news = on_news
        self.pump_bell, self._watch_bell = Bell(), Bell()
        self.worker = Worker(store, rules, demand, self.pump_bell.ring)
        self._changes: Changes | None = None
        self._error: BaseException | None = None
        self._is_closed = False
        self._pump = Thread(target=self._run_pump, name="peernode-worker", daemon=True)
        self._pump.start()
        Thread(target=self._run_watch, name="peernode-worker-watch", daemon=True).start()

    def take(self) -> Job | None:
        """Return a job that the caller must `finish`, or None. Raises the error that has ended the pump."""
        if self._error is not None:
            raise self._error
        return self.worker.take()

    def close(self) -> None:
        """Commit the last outcomes and return all other jobs, or give up after the client's timeout."""
        self._is_closed = True
        self.pump_bell.ring()
        self._watch_bell.ring()
        if self._changes is not None:
            self._changes.close()
        self._pump.join(min(self._node.timeout_s, TIMEOUT_MAX))

    def _run_pump(self) -> None:
        worker = self.worker
        try:
            while not self._is_closed:
                pause_s = run_steps(worker.step())
                if worker.inbox or worker.is_done:
                    self._on_news()
                if worker.backlog.is_wanted and self._changes is None:
                    self._watch_bell.ring()
                self.pump_bell.wait(pause_s)
        except BaseException as error:  # noqa: BLE001 - `take` raises it in the application's thread
            self._error = error
            self._on_news()
        else:
            run_steps(worker.leave())

    def _run_watch(self) -> None:
        while not self._is_closed:
            if not self.worker.backlog.is_wanted:
                self._watch_bell.wait()
                continue
            try:
                self._watch()
            except PeernodeError:  # the pump meets the same error, and still finds jobs at its next survey
                time.sleep(RETRY_S)
            self._changes = None

    def _watch(self) -> None:
        backlog, store = self.worker.backlog, self._store
        with self._node.watch(store.prefix + WAITING, keyspace=store.keyspace, changes_only=True) as changes:
            self._changes = changes
            self.pump_bell.ring()  # a job may have arrived since the pump has looked
            while backlog.is_wanted and not self._is_closed:
                if (change := changes.hear()) is not None and backlog.on_change(change):
                    self.pump_bell.ring()
