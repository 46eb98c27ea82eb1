"""The testbed as a fixture, and the choice of the table's rows."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from .rows import FAULTS
from .testbed import Testbed, open_testbed

SAMPLE_SIZES = {"fault": 3, "bridge_fault": 1}


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--all-faults", action="store_true", help="ask the claims under every fault")
    parser.addoption("--fault-seed", type=int, default=9090, help="seed that selects a sample of the faults")


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    for name in SAMPLE_SIZES.keys() & metafunc.fixturenames:
        sample = Random(metafunc.config.getoption("--fault-seed")).sample(sorted(FAULTS), SAMPLE_SIZES[name])
        metafunc.parametrize(name, list(FAULTS) if metafunc.config.getoption("--all-faults") else sample)


@pytest.fixture
def bed(tmp_path: Path) -> Iterator[Testbed]:
    """Yield a testbed that has not been started."""
    with open_testbed(tmp_path) as made:
        yield made
