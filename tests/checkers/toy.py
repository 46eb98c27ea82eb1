"""Toy stores for testing the checkers, either correct or with one bug each, and seeded clients to drive them.

A client is a generator that yields wherever other clients may run, and the scheduler picks the next at random. The
correct stores apply each operation atomically between its start and its end.
"""

from collections import defaultdict
from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from random import Random

from .history import (
    Action,
    Append,
    CompareAndSet,
    Delete,
    Get,
    History,
    Read,
    Recorder,
    Transaction,
    Value,
    Write,
)

type Steps[T] = Generator[None, None, T]
Lists = dict[str, tuple[int, ...]]


class Aborted(Exception):
    """The store rejected the operation, which had no effect."""


@dataclass(slots=True)
class Scheduler:
    """Runs generators in random interleavings, in virtual time."""

    random: Random
    now: float = 0.0
    running: list[Steps[None]] = field(default_factory=list)

    def run(self) -> None:
        while self.running:
            self.now += self.random.choice((0.0, 0.001, 0.002))
            steps = self.random.choice(self.running)
            try:
                next(steps)
            except StopIteration:
                self.running.remove(steps)


def record(
    scheduler: Scheduler,
    perform: Callable[[Action], Steps[Action]],
    draw: Callable[[Random, int], Action],
    *,
    clients: int,
    operations: int,
) -> History:
    """Run clients against a store, and return their history.

    One operation in twenty gets no response. Half of those are never executed.
    """
    recorder = Recorder(lambda: scheduler.now)
    left = iter(range(1, operations + 1))

    def client(process: int) -> Steps[None]:
        for number in left:
            action = draw(scheduler.random, number)
            with recorder.begin(process, action) as pending:
                yield
                if scheduler.random.random() < 0.05:
                    if scheduler.random.random() < 0.5:
                        scheduler.running.append(discard_response(perform(action)))
                    continue
                try:
                    result = yield from perform(action)
                except Aborted:
                    pending.fail()
                else:
                    yield
                    pending.ok(result)

    scheduler.running += [client(process) for process in range(clients)]
    scheduler.run()
    return recorder.history()


def discard_response(steps: Steps[Action]) -> Steps[None]:
    """Run an operation whose client is no longer waiting, and discard the result."""
    try:
        yield from steps
    except Aborted:
        return


# Registers


def draw_register(random: Random, number: int) -> Action:
    key = random.choice("xyz")
    return random.choice(
        (
            Read(key),
            Read(key),
            Write(key, number),
            Write(key, random.randint(1, 3)),
            CompareAndSet(key, random.choice((None, 1, 2, 3)), random.randint(1, 3)),
            Delete(key),
        )
    )


class Registers:
    """A correct, linearizable register store."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.values: dict[str, Value] = {}
        self.older: dict[str, Value] = {}

    def perform(self, action: Action) -> Steps[Action]:
        yield
        return self.do(action)

    def do(self, action: Action) -> Action:
        match action:
            case Read(key):
                return Read(key, self.values.get(key))
            case Write(key, value):
                self.set(key, value)
            case Delete(key):
                self.set(key, None)
            case CompareAndSet(key, expected, new):
                is_set = self.values.get(key) == expected
                if is_set:
                    self.set(key, new)
                return CompareAndSet(key, expected, new, is_set)
        return action

    def set(self, key: str, value: Value) -> None:
        self.older[key] = self.values.get(key)
        self.values[key] = value


class StaleRead(Registers):
    """One read in ten is answered by a replica that lags."""

    def do(self, action: Action) -> Action:
        if isinstance(action, Read) and self.random.random() < 0.1:
            return Read(action.key, self.older.get(action.key))
        return super().do(action)


class LostWrite(Registers):
    """One write in ten is acknowledged but not stored."""

    def set(self, key: str, value: Value) -> None:
        if self.random.random() > 0.1:
            super().set(key, value)


class SplitCompareAndSet(Registers):
    """Compare-and-set is not atomic, so a write between the comparison and the update is lost."""

    def perform(self, action: Action) -> Steps[Action]:
        yield
        if not isinstance(action, CompareAndSet) or self.values.get(action.key) != action.expected:
            return self.do(action)
        yield
        self.set(action.key, action.new)
        return CompareAndSet(action.key, action.expected, action.new, is_set=True)


class WritesTwice(Registers):
    """A write is retried although the first try went through."""

    def perform(self, action: Action) -> Steps[Action]:
        yield
        if isinstance(action, Write):
            self.do(action)
            yield
            yield
        return self.do(action)


# Lists


def draw_transaction(random: Random, number: int) -> Action:
    keys = [f"{random.choice('abc')}{number // 500}" for _ in range(random.randint(1, 4))]
    return Transaction(
        tuple(
            Get(key) if random.random() < 0.5 else Append(key, number * 10 + index)
            for index, key in enumerate(keys)
        )
    )


class Serial:
    """A correct list store. Transactions are atomic, and one in ten aborts."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.lists: Lists = defaultdict(tuple)
        self.older: list[Lists] = []

    def perform(self, action: Action) -> Steps[Action]:
        assert isinstance(action, Transaction)
        yield
        return (yield from self.transact(action))

    def transact(self, action: Transaction) -> Steps[Transaction]:
        yield
        if self.random.random() < 0.1:
            raise Aborted
        return self.commit(action, self.read(action, self.lists))

    def read(self, action: Transaction, lists: Lists) -> Transaction:
        """Return `action` with the results that its reads have on `lists`."""
        own: Lists = defaultdict(tuple)
        steps: list[Append | Get] = []
        for step in action.steps:
            if isinstance(step, Append):
                own[step.key] += (step.element,)
                steps.append(step)
            else:
                steps.append(Get(step.key, lists.get(step.key, ()) + own[step.key]))
        return Transaction(tuple(steps))

    def commit(self, action: Transaction, result: Transaction) -> Transaction:
        self.older.append(dict(self.lists))
        for step in action.steps:
            if isinstance(step, Append):
                self.lists[step.key] += (step.element,)
        return result


class StaleSnapshot(Serial):
    """One transaction in ten reads a snapshot from a few commits earlier."""

    def transact(self, action: Transaction) -> Steps[Transaction]:
        yield
        is_stale = self.older and self.random.random() < 0.1
        return self.commit(action, self.read(action, self.older[-3:][0] if is_stale else self.lists))


class LostUpdate(Serial):
    """Appends are a non-atomic read-modify-write, so concurrent appends are overwritten."""

    def transact(self, action: Transaction) -> Steps[Transaction]:
        before = dict(self.lists)
        result = self.read(action, before)
        yield
        for step in action.steps:
            if isinstance(step, Append):
                before[step.key] = (*before.get(step.key, ()), step.element)
                self.lists[step.key] = before[step.key]
        return result


class DirtyRead(Serial):
    """Appends are visible before they commit, and are removed if the transaction aborts."""

    def transact(self, action: Transaction) -> Steps[Transaction]:
        result = self.commit(action, self.read(action, self.lists))
        yield
        if self.random.random() < 0.2:
            own = {(step.key, step.element) for step in action.steps if isinstance(step, Append)}
            for key, elements in self.lists.items():
                self.lists[key] = tuple(element for element in elements if (key, element) not in own)
            raise Aborted
        return result


class WriteSkew(Serial):
    """Snapshot isolation: a commit checks its written keys for conflicts, but not the keys that it read."""

    def transact(self, action: Transaction) -> Steps[Transaction]:
        snapshot = dict(self.lists)
        yield
        written = [step.key for step in action.steps if isinstance(step, Append)]
        if any(self.lists.get(key) != snapshot.get(key) for key in written):
            raise Aborted
        return self.commit(action, self.read(action, snapshot))


class AppendsTwice(Serial):
    """One transaction in ten is retried although the first try went through."""

    def commit(self, action: Transaction, result: Transaction) -> Transaction:
        if self.random.random() < 0.1:
            super().commit(action, result)
        return super().commit(action, result)
