"""A local cluster that records when each daemon changes its view of the other members.

This process subscribes to every daemon. The daemons timestamp each change with the machine's monotonic clock, so a
measurement needs no polling and does not depend on when a notification is read. Declarations of death are also
counted from the logs, which are complete.
"""

import os
import re
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from math import ceil

from peernode.client import Client, Notices
from peernode.sandbox import LocalCluster

from .results import Table

TIMEOUT_S = 15.0
"""The time after which a state change that a daemon has not reported counts as missed."""
COLUMNS = ("p50 ms", "p99 ms", "worst ms", "missed", "false deaths", "loop lag ms")
DECLARED_DEAD = re.compile(r" member\.dead member=(\S+)")


class Observer:
    """A subscription to one daemon's membership changes. `states` has the last state reported per member."""

    def __init__(self, client: Client) -> None:
        self._notices: Notices = client.members_subscribe()
        self._changes: list[tuple[str, str, float]] = []
        self.states: dict[str, str] = {}

    def close(self) -> None:
        self._notices.close()

    def detection_s(self, subject: str, states: Sequence[str], since_s: float) -> float | None:
        """Return the seconds from `since_s` until `subject` was reported in one of `states`, or None on timeout."""
        return self._receive_until(lambda: self._find(subject, states, since_s))

    def all_alive_s(self, since_s: float) -> float | None:
        """Return the seconds from `since_s` until this daemon saw all members alive again, or None on timeout."""
        return self._receive_until(lambda: self._last_s() - since_s if self._sees_all_alive() else None)

    def _find(self, subject: str, states: Sequence[str], since_s: float) -> float | None:
        found = (at_s for name, state, at_s in self._changes if name == subject and state in states)
        return next((at_s - since_s for at_s in found if at_s >= since_s), None)

    def _sees_all_alive(self) -> bool:
        return set(self.states.values()) <= {"alive"}

    def _last_s(self) -> float:
        return self._changes[-1][2] if self._changes else 0.0

    def _receive_until(self, condition: Callable[[], float | None]) -> float | None:
        until_s = time.monotonic() + TIMEOUT_S
        while (found := condition()) is None:
            notice = self._notices.hear(max(0.0, until_s - time.monotonic()))
            if notice is None:
                return None
            assert notice.method == "members.changed", notice
            change = notice.params
            self._changes.append((change["name"], change["state"], change["monotonic_ms"] / 1000))
            self.states[change["name"]] = change["state"]
        return found


class ObservedCluster:
    """A fully connected local cluster of `size` daemons, whose membership changes are recorded."""

    def __init__(self, size: int) -> None:
        self.cluster = LocalCluster("bench")
        self.cluster.up(size)
        self._observers: dict[str, Observer] = {}
        self._expected_deaths: Counter[tuple[str, str]] = Counter()
        self.lag_ms = 0.0
        """The maximum event loop lag of any daemon, excluding the victim of each round."""
        self._subscribe()

    @property
    def names(self) -> list[str]:
        return [node["name"] for node in self.cluster.nodes()]

    def others(self, victim: str) -> list[str]:
        return [name for name in self.names if name != victim]

    def victims(self, rounds: int) -> Iterator[str]:
        """Yield one node to fail per round, in rotation, and restore the cluster after each round."""
        for number in range(rounds):
            victim = self.names[number % len(self.names)]
            yield victim
            for name in self.others(victim):
                with self.cluster.connect(name) as client:
                    self.lag_ms = max(self.lag_ms, client.status()["loop_lag_ms"])
            self.restore()

    def restore(self) -> None:
        """Restart stopped daemons, and wait until the cluster is fully connected again."""
        self.cluster.up()
        self._subscribe()

    def pid(self, name: str) -> int:
        pid = next(node["pid"] for node in self.cluster.nodes() if node["name"] == name)
        assert pid is not None
        return pid

    def signal(self, victim: str, number: signal.Signals) -> float:
        """Send a signal to a daemon, and return the monotonic time just before sending it."""
        pid = self.pid(victim)
        sent_s = time.monotonic()
        os.kill(pid, number)
        return sent_s

    def kill(self, victim: str) -> float:
        """Kill a daemon with SIGKILL and return the time. Each peer may now correctly declare it dead once."""
        self._observers.pop(victim).close()
        self.expect_death(victim)
        return self.signal(victim, signal.SIGKILL)

    def expect_death(self, victim: str) -> None:
        self._expected_deaths.update((other, victim) for other in self.others(victim))

    def detection_s(
        self, observers: Iterable[str], subject: str, states: Sequence[str], since_s: float
    ) -> list[float | None]:
        return [self._observers[name].detection_s(subject, states, since_s) for name in observers]

    def all_alive_s(self, since_s: float) -> float | None:
        """Return the seconds from `since_s` until every daemon saw all members alive, or None on timeout."""
        took_s = [observer.all_alive_s(since_s) for observer in self._observers.values()]
        known_s = [each for each in took_s if each is not None]
        return max(known_s) if len(known_s) == len(took_s) else None

    def false_deaths(self) -> int:
        """Return how many times a daemon declared a member dead without that being expected."""
        declared = Counter(
            (observer, subject)
            for observer, log in self.cluster.logs().items()
            for subject in DECLARED_DEAD.findall(log.read_text())
        )
        return (declared - self._expected_deaths).total()

    def _subscribe(self) -> None:
        for name in self.names:
            if name not in self._observers:
                with self.cluster.connect(name) as client:
                    self._observers[name] = Observer(client)

    def close(self) -> None:
        for observer in self._observers.values():
            observer.close()
        self.cluster.down(purge=True)


@contextmanager
def observed_cluster(size: int) -> Iterator[ObservedCluster]:
    """Yield an `ObservedCluster`, and stop and delete it at the end of the block."""
    cluster = None
    try:
        cluster = ObservedCluster(size)
        yield cluster
    finally:
        if cluster is not None:
            cluster.close()
        else:
            LocalCluster("bench").down(purge=True)


def add_latency_row(table: Table, label: str, aim: str, took_s: Sequence[float | None]) -> None:
    """Add a row with the percentiles of detection times. Each None in `took_s` counts as a missed detection."""
    times_ms = sorted(1000 * each for each in took_s if each is not None)
    row = table.row(label, aim)
    for quantity, share in zip(COLUMNS, (0.5, 0.99, 1.0), strict=False):
        if times_ms:
            row.add(quantity, "", times_ms[ceil(share * len(times_ms)) - 1])
    row.add("missed", "", len(took_s) - len(times_ms))
