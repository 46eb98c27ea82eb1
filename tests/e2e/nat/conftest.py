"""Fixtures for sites behind NAT."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from ..harness.nat import Internet, internet_in


@pytest.fixture
def net(tmp_path: Path) -> Iterator[Internet]:
    with internet_in(tmp_path) as made:
        yield made
