"""Fixtures for the power-loss tests."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from .cuts import scratch_directory


@pytest.fixture
def scratch_dir() -> Iterator[Path]:
    """Yield a fast temporary directory for recordings and disk images."""
    with scratch_directory() as directory:
        yield directory
