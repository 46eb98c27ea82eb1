"""The testbed as a fixture."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from .testbed import Testbed, open_testbed


@pytest.fixture
def bed(tmp_path: Path) -> Iterator[Testbed]:
    """Yield a testbed that has not been started."""
    with open_testbed(tmp_path) as made:
        yield made
