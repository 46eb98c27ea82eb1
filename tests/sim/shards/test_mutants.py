"""Each scripted schedule passes on the product, and fails once a wrong rule is patched in."""

import pytest

from ..mutation import mutants_of, scripts_of
from . import claim_mutants, mutants

MUTANTS = mutants_of(mutants.__name__, claim_mutants.__name__)


@pytest.mark.parametrize("scenario", scripts_of(MUTANTS))
def test_the_product_passes_the_scenario(scenario):
    """All invariants hold without a mutant."""
    scenario()


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_mutant_is_caught(mutant):
    """The wrong rule violates the invariant that the right one protects."""
    mutant.assert_caught()
