"""Helpers for mutation tests, which assert that an invariant check catches a deliberately broken node."""

from __future__ import annotations

from collections.abc import Callable, Iterable

import pytest

from peernode.protocol.node import Node

from .checks import Violation
from .hosts import Plan
from .scenarios.membership import Scenario
from .simulation import Swarm

SCENARIO_SEEDS = range(10)
LIKELY_SEEDS = {
    "AlarmsAtOnce": 1,
    "BelievesItsNumbers": 8,
    "ContinuesItsRow": 8,
    "CutsAtTheEnd": 5,
    "ForgetsTheClock": 4,
    "LastArrivalWins": 14,
    "PullsNothing": 3,
    "ReusesReservedSeqs": 7,
    "SeesNothingAcrossGaps": 6,
    "ShowsUnknownRuns": 3,
    "a_fence_that_is_not_durable": 1,
    "all_renewals_end": 10,
    "continues_its_row": 8,
    "covered too early": 18,
    "hidden": 1,
    "last_cover": 2,
    "lifting_persists": 19,
    "markers_compared": 9,
    "nothing_lifted": 30,
    "nothing_struck": 10,
    "refresh_is_a_write": 9,
    "rows_stay": 3,
    "runs_stay": 30,
    "the_isolated_blame_the_others": 8,
}
"""The seed to try first for each mutant that the first seeds miss. `bin/test -rP` prints the catching seeds."""
Patch = Callable[[pytest.MonkeyPatch], None]


def assert_caught(mutant: type[Node], check: str, plan: Callable[[int], Plan], seeds: Iterable[int]) -> None:
    """Assert that the node class `mutant` violates the invariant `check` for at least one seed.

    `check` is a prefix of the failure message. Violations of other invariants do not count.
    """
    assert_some_seed_violates(
        mutant.__name__, check, seeds, lambda seed: Swarm(seed, plan(seed), mutant).run()
    )


def assert_scenario_catches(
    mutant: Patch, scenario: Scenario, nodes: int, check: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Patch a bug into the product with `mutant`, and assert that a scenario then violates `check`."""
    mutant(monkeypatch)
    plan = Plan(nodes=nodes, faults_s=0)
    assert_some_seed_violates(
        mutant.__name__, check, SCENARIO_SEEDS, lambda seed: scenario(Swarm(seed, plan))
    )


def assert_some_seed_violates(
    mutant: str, check: str, seeds: Iterable[int], play: Callable[[int], None]
) -> None:
    violations: list[str] = []
    for seed in sorted(seeds, key=lambda it: it != LIKELY_SEEDS.get(mutant)):
        try:
            play(seed)
        except Violation as violation:
            violations.append(str(violation).splitlines()[0])
            if violations[-1].startswith(check):
                print(f"{mutant} is caught by seed {seed}")
                return
    pytest.fail(f"{mutant} does not trip {check}; it tripped: {sorted(set(violations))[:5]}")
