"""Runs the schedules of regressions/, and their mutants. Those of collections are in test_collections.py."""

import pytest

from ..mutation import mutants_of, scripts_of
from .regressions import (
    counter_mutants,
    garbage_mutants,
    replication_mutants,
    tombstone_mutants,
    write_order_mutants,
)

MODULES = (replication_mutants, tombstone_mutants, garbage_mutants, write_order_mutants, counter_mutants)
MUTANTS = mutants_of(*(it.__name__ for it in MODULES))


@pytest.mark.parametrize("schedule", scripts_of(MUTANTS))
def test_schedule_passes_without_mutants(schedule):
    """Each schedule ends with the expected values, and violates no invariant."""
    schedule()


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant makes its schedule violate its invariant."""
    mutant.assert_caught()
