"""Regression tests of tombstone garbage collection: the schedules of regressions/, and their mutants."""

import pytest

from ..mutation import mutants_of, scripts_of
from .regressions import counter_mutants, tombstone_mutants, write_order_mutants

MUTANTS = mutants_of(tombstone_mutants.__name__, write_order_mutants.__name__, counter_mutants.__name__)


@pytest.mark.parametrize("schedule", scripts_of(MUTANTS))
def test_schedule_passes_without_mutants(schedule):
    """Each schedule ends with the expected values, and violates no invariant."""
    schedule()


@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant makes its schedule violate its invariant."""
    mutant.assert_caught()
