"""Tests the commit protocol under random faults. Each seed determines a cluster size, a workload and the faults."""

import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from ..slow_disks import PATHS, count_paths
from .model import Model
from .runs import Totals, play, replay_command
from .serializability import Event, find_cycle
from .targeted_crashes import CrashPoint
from .trace import TraceFilter

ROOT = Path(__file__).parents[3]
FULL_KEY = (1, b"k")
OTHER_KEY = (1, b"l")
FIXED_RUNS = 60
"""The seeds that are judged together. In fewer runs, some kinds of faults would not occur."""


@pytest.fixture(scope="module")
def fixed_runs() -> tuple[Totals, Counter[str]]:
    with pytest.MonkeyPatch.context() as patch:
        paths = count_paths(patch)
        return play(range(FIXED_RUNS)), paths


@pytest.fixture
def totals(fixed_runs: tuple[Totals, Counter[str]]) -> Totals:
    return fixed_runs[0]


def test_invariants_hold_under_faults(totals: Totals) -> None:
    """No run violates a safety or liveness invariant (C1 to C8 and C10 in checks.py)."""
    failures = [
        f"{message}\n    {replay_command(seed, message, None)}" for seed, message in totals.violations
    ]
    assert failures == [], "\n".join(failures)


@pytest.mark.seeds(400, sample=4, fast=2)
def test_invariants_hold_in_further_runs(seed: int) -> None:
    """No run beyond the fixed ones violates an invariant."""
    test_invariants_hold_under_faults(play([FIXED_RUNS + seed]))


def test_enough_requests_complete_under_faults(totals: Totals) -> None:
    """Over all runs, the required fraction of client requests completes (invariant C9)."""
    assert totals.progress_violation is None, str(totals)


def test_every_kind_of_fault_is_injected(totals: Totals) -> None:
    """Every crash point and every other kind of fault occurs in some run, so none is dead code."""
    kinds = {kind.split(" where ")[0] for kind in totals.faults}
    points = {kind for kind in totals.faults if " where " in kind}

    assert {"killed", "split", "paused", "change-over", "clock set ahead", "clock set back"} <= kinds
    assert {"lost its disk", "set back", "began a new run"} <= kinds
    assert len(points) == len(CrashPoint)


def test_slow_disks_enter_every_path(fixed_runs: tuple[Totals, Counter[str]]) -> None:
    """Each rule for slow disks and distant voters is used in some run, so the invariants judge it."""
    assert fixed_runs[1].keys() == PATHS


@pytest.mark.long
def test_the_same_seed_gives_the_same_trace() -> None:
    """Two processes with different hash seeds print the same trace, so set iteration order has no effect."""
    traces = {trace_with_hash_seed(seed) for seed in ("1", "2")}
    assert len(traces) == 1
    assert len(traces.pop().splitlines()) > 1000


def trace_with_hash_seed(seed: str) -> str:
    done = subprocess.run(
        [sys.executable, "-m", "tests.sim.commit", "--seed", "5", "--trace"],
        cwd=ROOT,
        env={**os.environ, "PYTHONHASHSEED": seed},
        capture_output=True,
        text=True,
        check=True,
    )
    return done.stdout


@pytest.mark.fast
def test_trace_can_be_filtered_by_transaction() -> None:
    """A trace filtered by one transaction omits other transactions, but keeps node events such as starts."""
    lines: list[str] = []
    Model(7, lines.append).run()
    trace_filter = TraceFilter("n1.1.1")
    matching = [line for line in lines if trace_filter.matches(line)]

    assert any("PREPARE header=n1.1.1 " in line for line in matching)
    assert any("starts, run 1" in line for line in matching)
    assert not any("header=n1.1.2 " in line for line in matching)


def test_a_violation_names_the_command_that_replays_it() -> None:
    """The replay command includes the id of the transaction that the violation mentions, if any."""
    assert replay_command(5, "C2: n1.1.9 has two outcomes", None).endswith("--seed 5 --trace n1.1.9")
    assert replay_command(5, "C6: nodes hold different values", None).endswith("--seed 5 --trace")


def test_low_completion_rate_is_a_violation() -> None:
    """Invariant C9 requires 30 % of requests to complete during faults, and 80 % afterwards."""
    totals = Totals()
    totals.tried.update({True: 100, False: 100})
    totals.done.update({True: 30, False: 79})
    assert totals.progress_violation is not None

    totals.done.update({False: 1})
    assert totals.progress_violation is None


# The serializability checker


def event(
    name: str, began_s: float, ended_s: float, reads: dict[tuple[int, bytes], int], *writes: int
) -> Event:
    return Event(name, began_s, ended_s, reads, dict.fromkeys([FULL_KEY], writes[0]) if writes else {})


def test_stale_read_is_a_cycle() -> None:
    """A stale read is not serializable: real time orders it after the write, but its value orders it before."""
    write, read = event("w", 0, 1, {}, 5), event("r", 2, 3, {FULL_KEY: 0})
    assert find_cycle([write, read]) is not None


def test_concurrent_read_may_see_the_old_or_new_value() -> None:
    """A read that overlaps a write in time may be ordered before or after the write."""
    write = event("w", 0, 2, {}, 5)
    assert find_cycle([write, event("r", 1, 3, {FULL_KEY: 0}), event("s", 1, 3, {FULL_KEY: 5})]) is None


def test_non_monotonic_reads_are_a_cycle() -> None:
    """Once one read has returned a new value, later reads must too, even if the write is not acknowledged yet."""
    write = event("w", 0, float("inf"), {}, 5)
    assert find_cycle([write, event("r", 1, 2, {FULL_KEY: 5}), event("s", 3, 4, {FULL_KEY: 0})]) is not None


def test_read_modify_write_is_a_cycle_only_if_it_loses_an_update() -> None:
    """A transaction may overwrite the version that it read, but not a newer version."""
    first = event("a", 0, 9, {}, 5)
    assert find_cycle([first, event("b", 0, 9, {FULL_KEY: 5}, 7)]) is None
    assert find_cycle([first, event("b", 0, 9, {FULL_KEY: 0}, 7)]) is not None


def test_write_skew_is_a_cycle() -> None:
    """Two transactions that each read the version that the other overwrites are not serializable (write skew)."""
    one = Event("one", 0, 9, {FULL_KEY: 0}, {OTHER_KEY: 3})
    other = Event("other", 0, 9, {OTHER_KEY: 0}, {FULL_KEY: 4})
    assert find_cycle([one, other]) is not None
    assert find_cycle([one]) is None
