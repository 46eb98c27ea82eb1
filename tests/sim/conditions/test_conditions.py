"""Conditional requests have one winner through partitions, crashes, planned stops and changes of members."""

import pytest

from ..mutation import mutants_of, scripts_of
from . import mutants, random_runs

MUTANTS = mutants_of(mutants.__name__)


@pytest.mark.seeds(100, sample=5)
def test_random_faults(seed):
    """Five layouts take turns. In each, some requests win and some lose, and the history is linearizable."""
    answers = random_runs.run(seed)
    assert answers[True] > 10 and answers[True] + answers[False] > answers[None] / 4


@pytest.mark.parametrize("scenario", scripts_of(MUTANTS), ids=lambda scenario: scenario.__name__)
def test_script(scenario):
    """Each script keeps the invariants."""
    scenario()


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant fails the check that is meant to catch it."""
    mutant.assert_caught()
