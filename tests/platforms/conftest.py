"""Fixtures for the tests of platforms, which download and build too much for CI. Only the long run has them."""

import os
import tempfile
from pathlib import Path

import pytest

from .downloads import Downloads, build_wheel

CACHE_VARIABLE = "PEERNODE_TEST_DOWNLOADS"
"""Names a directory that keeps the downloads between runs. Delete it to get newer packages."""


def pytest_itemcollected(item):
    for mark in (pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(1800)):
        item.add_marker(mark)


@pytest.fixture(scope="session")
def work_directory():
    """Yield a directory with a short path that all users can enter. It is removed after the last test."""
    with tempfile.TemporaryDirectory(prefix="platforms-") as name:
        Path(name).chmod(0o755)
        yield Path(name)


@pytest.fixture(scope="session")
def downloads(work_directory):
    directory = Path(os.environ.get(CACHE_VARIABLE) or work_directory / "downloads").resolve()
    directory.mkdir(parents=True, exist_ok=True)
    return Downloads(directory)


@pytest.fixture(scope="session")
def wheel(work_directory):
    """Return the path of the wheel of this checkout."""
    return build_wheel(work_directory / "dist")
