"""Compares the checkers with a brute-force search on thousands of small random histories."""

from random import Random

import pytest

from .appends import check_appends
from .brute import apply_register, is_linearizable, is_serializable
from .history import (
    Action,
    Append,
    CompareAndSet,
    Delete,
    Get,
    History,
    Operation,
    Outcome,
    Read,
    Transaction,
    Value,
    Write,
    in_order,
    print_history,
)
from .registers import Linearizable, NotLinearizable, check_registers, register_action

REGISTER_HISTORIES = 4000
LIST_HISTORIES = 4000


def test_register_checker_agrees_with_brute_force() -> None:
    """Both linearizability checkers agree, on a sample with many valid and many invalid histories."""
    results = []
    for seed in range(REGISTER_HISTORIES):
        history = register_history(Random(f"registers {seed}"))
        expected = is_linearizable(history)
        assert isinstance(check_registers(history), Linearizable) is expected, failure_message(seed, history)
        results.append(expected)
    assert 0.2 < sum(results) / len(results) < 0.8


def test_violation_report_is_accurate() -> None:
    """The reported prefix orders all operations that ended before the stuck one, and no order gets further."""
    violations = 0
    for seed in range(REGISTER_HISTORIES):
        history = register_history(Random(f"registers {seed}"))
        result = check_registers(history)
        if isinstance(result, NotLinearizable):
            violations += 1
            one_key = tuple(one for one in history if register_action(one).key == result.key)
            ended = [one for one in one_key if one.outcome is Outcome.OK and one.end_ns < result.stuck.end_ns]
            assert all(one in result.prefix for one in ended), failure_message(seed, history, result)
            assert value_after_prefix(result) == result.value, failure_message(seed, history, result)
            assert not is_linearizable(one_key, result.stuck.end_ns), failure_message(seed, history, result)
    assert violations > REGISTER_HISTORIES / 10


def value_after_prefix(result: NotLinearizable) -> Value:
    """Replay a violation's prefix, asserting each recorded result, and return the register's final value."""
    state = frozenset[tuple[str, Value]]()
    for operation in result.prefix:
        after = apply_register(operation, state)
        assert after is not None, result
        state = after
    return dict(state).get(result.key)


@pytest.mark.long
@pytest.mark.parametrize("is_strict", [True, False])
def test_append_checker_agrees_with_brute_force(is_strict: bool) -> None:
    """Anomalies are reported if and only if no serial order exists. Both cases are common in the sample."""
    results = []
    for seed in range(LIST_HISTORIES):
        history = list_history(Random(f"lists {seed}"))
        expected = is_serializable(history, is_strict=is_strict)
        anomalies = check_appends(history, is_strict=is_strict)
        assert (not anomalies) is expected, failure_message(seed, history, *anomalies)
        results.append(expected)
    assert 0.2 < sum(results) / len(results) < 0.8


def failure_message(seed: int, history: History, *details: object) -> str:
    return "\n".join([f"seed {seed}", print_history(history), *map(str, details)])


def random_intervals(random: Random, count: int) -> list[tuple[int, int]]:
    """Return random (begin, end) intervals with varying overlap. Some begin exactly when others end."""
    width = random.choice((1, 4, 12))
    begins = [random.randint(0, 2 * count) for _ in range(count)]
    return [(begin, begin + random.randint(0, width)) for begin in begins]


def register_history(random: Random) -> History:
    """Generate a history of atomic register operations, then corrupt a few results."""
    values: dict[str, Value] = {}
    spans = sorted(random_intervals(random, random.randint(2, 7)), key=lambda span: random.uniform(*span))
    keys, values_max = random.choice(("x", "xy")), random.randint(1, 4)
    corruption_rate = random.choice((0.0, 0.1, 0.4))
    operations = []
    for process, (begin, end) in enumerate(spans):
        outcome = random.choices(list(Outcome), (6, 1, 3))[0]
        key, value, new = random.choice(keys), random.randint(1, values_max), random.randint(1, values_max)
        now = values.get(key)
        expected = random.choice((now, value, None))
        kinds: tuple[Action, ...] = (
            Read(key, now),
            Write(key, value),
            Delete(key),
            CompareAndSet(key, expected, new, now == expected),
        )
        action = random.choices(kinds, (4, 3, 1, 4))[0]
        if outcome is Outcome.OK or (outcome is Outcome.UNKNOWN and random.random() < 0.6):
            match action:
                case Write() | CompareAndSet(is_set=True):
                    values[key] = action.value if isinstance(action, Write) else action.new
                case Delete():
                    values[key] = None
        if random.random() < corruption_rate and isinstance(action, Read):
            action = Read(key, random.randint(1, values_max))
        if random.random() < corruption_rate and isinstance(action, CompareAndSet):
            action = CompareAndSet(key, action.expected, action.new, not action.is_set)
        if random.random() < 0.1:
            begin, end = begin - 9, end - 8
        operations.append(Operation(process, begin, end, outcome, action))
    return in_order(operations)


def list_history(random: Random) -> History:
    """Generate a history of list transactions, in which some reads are stale, truncated, reversed or extended."""
    lists: dict[str, tuple[int, ...]] = {}
    spans = sorted(random_intervals(random, random.randint(2, 6)), key=lambda span: random.uniform(*span))
    keys = random.choice(("x", "xy"))
    corruption_rate = random.choice((0.0, 0.2, 0.6))
    views: list[dict[str, tuple[int, ...]]] = [{}]
    operations = []
    for process, (begin, end) in enumerate(spans):
        outcome = random.choices(list(Outcome), (7, 1, 2))[0]
        seen = random.choice(views) if random.random() < corruption_rate else lists
        after, steps = dict(lists), list[Append | Get]()
        for index in range(random.randint(1, 4)):
            key = random.choice(keys)
            if random.random() < 0.5:
                after[key] = (*after.get(key, ()), 10 * process + index)
                steps.append(Append(key, 10 * process + index))
            else:
                own = tuple(step.element for step in steps if isinstance(step, Append) and step.key == key)
                elements = (*seen.get(key, ()), *own)
                steps.append(
                    Get(key, corrupt(random, elements) if random.random() < corruption_rate / 2 else elements)
                )
        if outcome is Outcome.OK or random.random() < (0.1 if outcome is Outcome.FAIL else 0.5):
            lists = after
            views.append(lists)
        if random.random() < 0.1:
            begin, end = begin - 9, end - 8
        operations.append(Operation(process, begin, end, outcome, Transaction(tuple(steps))))
    return in_order(operations)


def corrupt(random: Random, elements: tuple[int, ...]) -> tuple[int, ...]:
    prefix = elements[: random.randint(0, len(elements))]
    return random.choice((prefix, elements[::-1], elements + elements[-1:], (*prefix, random.randint(0, 59))))
