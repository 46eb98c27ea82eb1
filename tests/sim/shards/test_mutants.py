"""Each scripted schedule passes on the product, and fails once a wrong rule is patched in."""

import pytest

from ..cluster.checks import Violation
from . import claim_mutants  # noqa: F401 - registers its mutants
from .mutants import MUTANTS

SCENARIOS = {it.scenario.__name__: it.scenario for it in MUTANTS.values()}


@pytest.mark.parametrize("name", SCENARIOS)
def test_the_product_passes_the_scenario(name):
    """All invariants hold without a mutant."""
    SCENARIOS[name]()


@pytest.mark.parametrize("name", MUTANTS)
def test_the_mutant_is_caught(name, monkeypatch):
    """The wrong rule violates the invariant that the right one protects."""
    mutant = MUTANTS[name]
    mutant.apply(monkeypatch)
    with pytest.raises(Violation, match=f"^{mutant.invariant}:"):
        mutant.scenario()
