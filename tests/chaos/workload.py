"""The shared state of a chaos run's clients, and the base class of their threads.

Each client performs one operation at a time through a random node, and records the responses in a history. An error
that guarantees no effect is recorded as a failure, which the checkers verify. A missing response or an indefinite
error is recorded as an unknown outcome.
"""

import threading
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from random import Random

from peernode.client import Client, PeernodeError

from ..checkers.history import Action, PendingOperation, Recorder
from ..waiting import wait_until

TIMEOUT_S = 2.5
RETRY_DELAY_S = 0.05
"""The delay before a client's next operation after an unsuccessful one."""

THINK_TIME_MAX_S = 0.03
"""The maximum delay after a client's successful operation. It leaves CPU time for the daemons."""

DEFINITE_ERRORS = frozenset({"unavailable", "overloaded", "clock_skew", "conflict", "exists"})
"""Error codes which guarantee that the operation has not taken effect and never will."""

INDEFINITE_ERRORS = frozenset({"timeout", "unknown_outcome", "no_daemon"})


class Workload:
    """The state shared by all chaos clients. `sockets` maps node names to socket paths."""

    def __init__(self, sockets: Mapping[str, Path]) -> None:
        self.sockets = sockets
        self.errors: Counter[str] = Counter()
        self.done: Counter[str] = Counter()
        """The number of successful operations for each kind of client."""
        self.violations: list[str] = []
        self.round = 0
        self.locks_enabled = threading.Event()
        """Set once clients may take locks. The first acquisition creates the keyspace that holds all locks."""
        self.new_keyspace = ""
        """The name of a keyspace that clients create on demand, or an empty string if there is none yet."""
        self.conflicting_keyspaces: set[str] = set()
        """Keyspaces that both sides of a partition created. One definition is kept, so the other's data is lost."""
        self.is_running = threading.Event()
        self.is_over = threading.Event()
        self.workers: list[Worker] = []

    def start(self, workers: list[Worker]) -> None:
        self.workers = workers
        for worker in workers:
            worker.start()

    def pause(self) -> None:
        """Pause all clients, and wait until they have finished their current operations."""
        self.is_running.clear()
        wait_until(lambda: all(worker.is_idle.is_set() for worker in self.workers), 60, "the clients to rest")

    def resume(self) -> None:
        for worker in self.workers:
            worker.is_idle.clear()
        self.is_running.set()

    def stop(self) -> None:
        self.is_over.set()
        self.is_running.set()
        for worker in self.workers:
            worker.join()


class Worker(threading.Thread):
    """The thread of one chaos client. `kind` is the label under which its successes are counted."""

    kind = ""

    def __init__(self, work: Workload, number: int, random: Random) -> None:
        super().__init__(name=f"client {number}")
        self.work, self.number, self.random = work, number, random
        self.recorder = Recorder(time.monotonic)
        self.is_idle = threading.Event()
        self.count = 0
        self._clients: dict[str, Client] = {}

    def run(self) -> None:
        try:
            while self._await_resume():
                self.count += 1
                is_done = self._try(self.random.choice(sorted(self.work.sockets)))
                self.work.done[self.kind] += is_done
                self.work.is_over.wait(self.random.uniform(0, THINK_TIME_MAX_S) if is_done else RETRY_DELAY_S)
        except BaseException as error:
            self.work.violations.append(f"{self.name} failed: {error!r}")
            raise
        finally:
            self.is_idle.set()
            for client in self._clients.values():
                client.close()

    def do_one(self, client: Client, node: str) -> bool:
        """Perform one operation and return whether it succeeded. May raise `PeernodeError`."""
        raise NotImplementedError

    def other_client(self, node: str) -> Client:
        """Return a client of a random node other than `node`. May raise `PeernodeError`."""
        return self._connected(self.random.choice(sorted(self.work.sockets.keys() - {node})))

    @contextmanager
    def recorded(self, action: Action) -> Iterator[PendingOperation]:
        """Record an operation in the history, as failed if it raises an error that guarantees no effect."""
        with self.recorder.begin(self.number, action) as pending:
            try:
                yield pending
            except PeernodeError as error:
                if error.code in DEFINITE_ERRORS:
                    pending.fail()
                raise

    def _await_resume(self) -> bool:
        if not self.work.is_running.is_set():
            self.is_idle.set()
            self.work.is_running.wait()
        return not self.work.is_over.is_set()

    def _try(self, node: str) -> bool:
        try:
            return self.do_one(self._connected(node), node)
        except PeernodeError as error:
            self.work.errors[error.code] += 1
            if error.code not in DEFINITE_ERRORS | INDEFINITE_ERRORS:
                self.work.violations.append(f"{self.name} was told by {node} {error.code}: {error.message}")
            return False

    def _connected(self, node: str) -> Client:
        if node not in self._clients:
            self._clients[node] = Client(self.work.sockets[node], timeout_s=TIMEOUT_S)
        return self._clients[node]
