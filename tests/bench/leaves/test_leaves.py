"""Tests that the benchmark of a chain of shops still fits the recipe and the leaf protocol, and judges correctly."""

from pathlib import Path

import pytest

from .__main__ import TABLES, measure, print_tables
from .chain import Sizes

ROWS = [row for rows in TABLES.values() for row in rows]
FIGURES = {name for row in ROWS for name in (row.figure, row.cpu) if name}


@pytest.mark.long
@pytest.mark.timeout(600)
def test_small_chain_is_measured(tmp_path: Path) -> None:
    """With one real shop and two imitated ones, all checks of the answers pass, and each row gets its figures."""
    sizes = Sizes(3, real=1, old_sales=100, logged_sales=3, spare_sales=4)

    assert measure(tmp_path / "3", sizes, idle_s=0.1).keys() == FIGURES


@pytest.mark.parametrize(("few", "many", "is_met"), [(60, 700, True), (100, 701, False), (50, 601, False)])
def test_cost_must_meet_its_target_and_its_ratio(few: float, many: float, is_met: bool) -> None:
    """A cost fails if it exceeds its target at 1,000 shops, or twelve times its amount at 100."""
    small = dict.fromkeys(FIGURES, 0.01)

    assert print_tables({100: small | {"memory_mib": few}, 1000: small | {"memory_mib": many}}) is is_met
