"""Mutation tests: the model must catch each broken variant of the protocol, which proves that its checks work."""

import pytest

from ..mutation import mutants_of
from . import mutants
from .runs import play

MUTANTS = mutants_of(mutants.__name__)


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant violates the specific invariant that is meant to catch it."""
    mutant.assert_caught()


@pytest.mark.long
def test_unmodified_protocol_passes_the_seeds_that_catch_mutants():
    """The recorded seeds pass without a mutant, so their violations are caused by the mutants."""
    assert play(sorted({seed for it in MUTANTS for seed in it.scenario.first})).violations == []
