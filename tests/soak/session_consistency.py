"""Checks session consistency: one client uses three nodes as one while they are killed and paused.

    python -m tests.soak.session_consistency

The client is the only writer, so every kind of read, on any node, must reflect its earlier writes. An
unacknowledged write may or may not have been applied, and may appear when its node returns. Until then its key is
only read or unconditionally overwritten. Once such a write has been observed, it must not disappear. Only
successful calls count toward the total.
"""

import argparse
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from random import Random
from threading import Event, Thread

from peernode import Cluster, Conflict, PeernodeError

from ..e2e.harness.daemons import Daemon, daemons_in
from ..waiting import wait_until
from .near_cache import kill_or_pause

KEYS = 40
"""The number of keys per keyspace. It is small so that most calls hit a key that was used before."""
LATE_CALLS = 3000
"""The number of calls after which an unacknowledged write is assumed to be visible or lost for good."""
TTL_S = 86_400.0
PLAIN, MANUAL, FIRST, COORDINATED, PRIMARY = "default", "manual", "first", "voted", "led"
POLICIES = {MANUAL: "manual", FIRST: "fww", COORDINATED: "coordinated", PRIMARY: "primary"}
INDEFINITE_ERRORS = {"timeout", "no_daemon", "unavailable", "overloaded", "unknown_outcome"}

Value = bytes | None
FullKey = tuple[str, str]


class ConsistencyViolation(AssertionError):
    """The client observed a state that its own writes cannot explain."""


class SessionChecker:
    """Makes random calls and checks their results against a model.

    `possible` has the values that each key may hold. There is more than one only after an unacknowledged write.
    """

    def __init__(self, node: Cluster, seed: int) -> None:
        self.node, self.random = node, Random(seed)
        self.possible: dict[FullKey, set[Value]] = defaultdict(lambda: {None})
        self.in_doubt: dict[FullKey, set[Value]] = defaultdict(set)
        """For each key, the values of unacknowledged writes that may still become visible."""
        self._in_doubt_until: dict[FullKey, int] = {}
        self._values = count(1)
        self.calls: Counter[str] = Counter()
        self.unanswered: Counter[str] = Counter()

    def run(self, calls: int) -> None:
        while self.calls.total() < calls:
            step = self.random.choice(STEPS)
            try:
                step(self)
                self.calls[step.__name__] += 1
            except PeernodeError as error:
                if error.code not in INDEFINITE_ERRORS:
                    raise
                self.unanswered[f"{step.__name__}: {error.code}"] += 1
                wait_until(self.node.route.available_nodes, what="a node that is well")
            for full_key in [
                full_key for full_key, until in self._in_doubt_until.items() if until <= self.calls.total()
            ]:
                del self._in_doubt_until[full_key], self.in_doubt[full_key]

    # The model

    def random_key(self, *keyspaces: str) -> FullKey:
        keyspace = self.random.choice(keyspaces)
        return keyspace, f"{keyspace}/{self.random.randrange(KEYS)}"

    def quiescent_key(self, *keyspaces: str, prefix: str = "") -> FullKey:
        """Return a random key that has no unacknowledged write pending."""
        while True:
            keyspace, key = self.random_key(*keyspaces)
            if (full_key := (keyspace, prefix + key)) not in self._in_doubt_until:
                return full_key

    def value(self) -> bytes:
        return b"%d" % next(self._values)

    @contextmanager
    def writing(self, values: dict[FullKey, set[Value]]) -> Iterator[None]:
        """Update the model for a write in the block that sets each key to one of its `values`."""
        try:
            yield
        except PeernodeError as error:
            for full_key in values if error.code in INDEFINITE_ERRORS else ():
                self.possible[full_key] = self.possible[full_key] | values[full_key]
                self.in_doubt[full_key] |= values[full_key]
                self._in_doubt_until[full_key] = self.calls.total() + LATE_CALLS
            raise
        for full_key in values:
            self.possible[full_key], self.in_doubt[full_key] = values[full_key], set()

    def change[T](self, full_key: FullKey, value: Value, call: Callable[[], T]) -> T:
        """Run `call`, which writes `value` to a key, and update the model."""
        with self.writing({full_key: {value}}):
            return call()

    def observe(self, full_key: FullKey, value: Value) -> None:
        """Check a value that was read against the model, and narrow the key's possible values."""
        if value not in self.possible[full_key]:
            raise ConsistencyViolation(
                f"{full_key} has {value!r}, not {self.possible[full_key]}, after {self.calls.total()} calls"
            )
        self.possible[full_key] = {value} | self.in_doubt[full_key]

    def observe_existence(self, full_key: FullKey, exists: bool) -> None:
        """Check a key's reported existence against the model, and narrow the key's possible values."""
        left = {value for value in self.possible[full_key] if (value is not None) == exists}
        if not left:
            raise ConsistencyViolation(f"{full_key}: exists={exists}, after {self.possible[full_key]}")
        self.possible[full_key] = left

    # Operations

    def put(self) -> None:
        full_key = (
            self.quiescent_key(MANUAL)
            if self.random.random() < 0.25
            else self.random_key(PLAIN, COORDINATED, PRIMARY)
        )
        value = self.value()
        self.change(full_key, value, lambda: self.node.put(full_key[1], value, keyspace=full_key[0]))

    def put_absent(self) -> None:
        """Write a key only if it is absent. In a first-write-wins keyspace this needs no explicit condition."""
        full_key, value = self.quiescent_key(PLAIN, FIRST, COORDINATED), self.value()
        try:
            self.change(
                full_key,
                value,
                lambda: self.node.put(
                    full_key[1], value, keyspace=full_key[0], if_absent=full_key[0] != FIRST
                ),
            )
        except Conflict:
            self.observe_existence(full_key, True)

    def put_version(self) -> None:
        """Read a key and write it with `if_version`, which must succeed because there is no other writer."""
        keyspace, key = full_key = self.quiescent_key(PLAIN, COORDINATED)
        result, value = self.node.get(key, keyspace=keyspace), self.value()
        self.observe(full_key, result and result.value)
        if result is not None:
            self.change(
                full_key,
                value,
                lambda: self.node.put(key, value, keyspace=keyspace, if_version=result.version),
            )

    def put_many(self) -> None:
        full_keys = {self.random_key(PLAIN) for _ in range(5)}
        items = {key: self.value() for _, key in full_keys}
        with self.writing({full_key: {items[full_key[1]]} for full_key in full_keys}):
            self.node.put_many(items)

    def delete(self) -> None:
        keyspace, key = full_key = self.quiescent_key(PLAIN, MANUAL, FIRST, COORDINATED)
        before = self.possible[full_key]
        existed = self.change(full_key, None, lambda: self.node.delete(key, keyspace=keyspace))
        if not any((value is not None) == existed for value in before):
            raise ConsistencyViolation(f"{full_key}: deleted={existed}, after {before}")

    def count(self) -> None:
        """Increment a counter and, as a rate limiter does, set its TTL after the first increment."""
        full_key = self.quiescent_key(PLAIN, prefix="count/")
        before = self.possible[full_key]
        expected = {int(value or 0) + 1 for value in before}
        with self.writing({full_key: {b"%d" % number for number in expected}}):
            number = self.node.incr(full_key[1])
        if number not in expected:
            raise ConsistencyViolation(f"{full_key}: counted {number}, after {before}")
        self.possible[full_key] = {b"%d" % number}
        if number == 1:
            if not self.node.touch(full_key[1], TTL_S):
                raise ConsistencyViolation(f"{full_key} was counted, and is not there")
            result = self.node.get(full_key[1])
            if result is None or not result.expires_in_ms:
                raise ConsistencyViolation(f"{full_key} has no end: {result}")

    def touch(self) -> None:
        full_key = self.quiescent_key(PLAIN)
        self.observe_existence(full_key, self.node.touch(full_key[1], TTL_S))

    def get(self) -> None:
        keyspace, key = full_key = self.random_key(PLAIN, MANUAL, FIRST, COORDINATED, PRIMARY)
        result = self.node.get(key, keyspace=keyspace)
        self.observe(full_key, result and result.value)

    def get_many(self) -> None:
        keyspace, _ = self.random_key(PLAIN, MANUAL, FIRST, COORDINATED)
        keys = [f"{keyspace}/{number}" for number in range(KEYS)]
        for key, result in zip(keys, self.node.get_many(keys, keyspace=keyspace), strict=True):
            self.observe((keyspace, key), result and result.value)

    def scan(self) -> None:
        keyspace, _ = self.random_key(PLAIN, MANUAL, FIRST, COORDINATED)
        self._observe_all(
            keyspace, {it.key: it.value for it in self.node.scan(f"{keyspace}/", keyspace=keyspace)}
        )

    def watch(self) -> None:
        with self.node.watch(f"{PLAIN}/") as changes:
            self._observe_all(PLAIN, {it.key: it.value for it in changes.initial()})

    def _observe_all(self, keyspace: str, result: dict[bytes, Value]) -> None:
        for number in range(KEYS):
            key = f"{keyspace}/{number}"
            self.observe((keyspace, key), result.get(key.encode()))

    def conflicts(self) -> None:
        """Check that there are no conflicts, since the only writer has seen every value that it overwrites."""
        if result := list(self.node.conflicts(keyspace=MANUAL)):
            raise ConsistencyViolation(f"conflicts with itself: {result}")

    def transfer(self) -> None:
        one, other = self.random_key(COORDINATED), self.random_key(COORDINATED)
        value = self.value()
        with self.writing({other: {value}}), self.node.transaction(COORDINATED) as transaction:
            self.observe(one, transaction.get(one[1]))
            transaction.put(other[1], value)


STEPS: Sequence[Callable[[SessionChecker], None]] = (
    *(
        SessionChecker.put,
        SessionChecker.put_absent,
        SessionChecker.put_version,
        SessionChecker.put_many,
        SessionChecker.delete,
        SessionChecker.count,
    ),
    *(
        SessionChecker.touch,
        SessionChecker.get,
        SessionChecker.get,
        SessionChecker.get_many,
        SessionChecker.scan,
        SessionChecker.watch,
    ),
    *(SessionChecker.conflicts, SessionChecker.transfer),
)


@contextmanager
def random_faults(daemons: list[Daemon], seed: int) -> Iterator[None]:
    """Kill or pause random nodes, one at a time, during the block."""
    random, done = Random(seed), Event()

    def go_on() -> None:
        while not done.wait(random.random() * 2):
            kill_or_pause(random.choice(daemons), random, done)

    thread = Thread(target=go_on)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def run_session(daemons: list[Daemon], calls: int, seed: int) -> SessionChecker:
    """Make `calls` checked calls under random faults. Raise `ConsistencyViolation` on an incorrect result."""
    with Cluster([str(daemon.directory / "sock") for daemon in daemons]) as node:
        for keyspace, policy in POLICIES.items():
            node.create_keyspace(keyspace, policy)
        program = SessionChecker(node, seed)
        with random_faults(daemons, seed):
            program.run(calls)
    return program


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.soak.session_consistency", description=__doc__)
    parser.add_argument("--calls", type=int, default=100_000)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="pn-") as home, daemons_in(Path(home)) as daemons:
        began_s = time.monotonic()
        try:
            program = run_session(daemons.start("abc"), options.calls, options.seed)
        except ConsistencyViolation as violation:
            sys.exit(f"{violation}; --seed {options.seed}")
        print(f"{program.calls.total()} calls in {time.monotonic() - began_s:.0f} s: {dict(program.calls)}")
        print(f"not answered: {dict(program.unanswered)}")


if __name__ == "__main__":
    main()
