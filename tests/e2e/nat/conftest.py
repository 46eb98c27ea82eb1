"""Fixtures for sites behind NAT. The tests that need a cluster of their own run only with `--all-nat-cases`."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from ..harness.nat import Internet, internet_in


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    return (
        True if collection_path.name == "test_faults.py" and not config.getoption("--all-nat-cases") else None
    )


@pytest.fixture
def net(tmp_path: Path) -> Iterator[Internet]:
    with internet_in(tmp_path) as made:
        yield made
