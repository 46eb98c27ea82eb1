"""Runs the checkers on toy stores: correct stores pass with every seed, and buggy ones are caught quickly."""

from random import Random

import pytest

from . import toy
from .appends import check_appends
from .history import History, print_history
from .registers import Linearizable, NotLinearizable, check_registers

REGISTER_SEEDS = 60
LIST_SEEDS = 60
CAUGHT_WITHIN = 3
"""The number of seeds within which each buggy store must be caught."""


def registers(seed: int, store: type[toy.Registers]) -> History:
    """Record 500 register operations by 8 clients on 3 keys."""
    scheduler = toy.Scheduler(Random(f"toy {seed}"))
    return toy.record(
        scheduler, store(scheduler.random).perform, toy.draw_register, clients=8, operations=500
    )


def lists(seed: int, store: type[toy.Serial], operations: int = 200) -> History:
    """Record list transactions by 8 clients."""
    scheduler = toy.Scheduler(Random(f"toy {seed}"))
    perform = store(scheduler.random).perform
    return toy.record(scheduler, perform, toy.draw_transaction, clients=8, operations=operations)


def test_correct_register_store_passes() -> None:
    """The correct store passes with every seed, in few enough states to take a fraction of a second."""
    for seed in range(REGISTER_SEEDS):
        history = registers(seed, toy.Registers)
        result = check_registers(history)
        assert isinstance(result, Linearizable), f"seed {seed}\n{result}\n{print_history(history)}"
        assert result.states < 5000


@pytest.mark.parametrize("store", [toy.StaleRead, toy.LostWrite, toy.SplitCompareAndSet, toy.WritesTwice])
def test_buggy_register_store_is_caught(store: type[toy.Registers]) -> None:
    """Each buggy register store produces a non-linearizable history. Its class docstring describes the bug."""
    results = [check_registers(registers(seed, store)) for seed in range(CAUGHT_WITHIN)]
    assert any(isinstance(result, NotLinearizable) for result in results)


def test_correct_list_store_passes() -> None:
    """The serializable store produces no anomaly with any seed."""
    for seed in range(LIST_SEEDS):
        history = lists(seed, toy.Serial)
        assert check_appends(history) == [], f"seed {seed}\n{print_history(history)}"


def test_thousands_of_transactions_pass() -> None:
    """Checking 5,000 transactions takes seconds, well within the test timeout."""
    history = lists(0, toy.Serial, operations=5000)
    assert len(history) == 5000
    assert check_appends(history) == []


EXPECTED_ANOMALIES = {
    toy.StaleSnapshot: {"G-single", "G-single-realtime"},
    toy.LostUpdate: {"lost", "incompatible-order"},
    toy.DirtyRead: {"G1a", "incompatible-order"},
    toy.WriteSkew: {"G2"},
    toy.AppendsTwice: {"duplicate"},
}


@pytest.mark.parametrize("store", EXPECTED_ANOMALIES)
def test_buggy_list_store_is_caught(store: type[toy.Serial]) -> None:
    """Each buggy list store produces the anomalies that are characteristic of its bug."""
    kinds = {anomaly.kind for seed in range(CAUGHT_WITHIN) for anomaly in check_appends(lists(seed, store))}
    assert EXPECTED_ANOMALIES[store] <= kinds


def test_snapshot_isolation_shows_only_g2() -> None:
    """Under snapshot isolation every cycle has at least two `rw` edges, so it must be classified as G2."""
    kinds = {anomaly.kind for seed in range(10) for anomaly in check_appends(lists(seed, toy.WriteSkew))}
    assert kinds == {"G2"}
