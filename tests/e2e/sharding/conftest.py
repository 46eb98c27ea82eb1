"""Fixtures for sharded keyspaces on real daemons."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from ..harness.daemons import daemons_in
from .zoned_cluster import ZonedCluster


@pytest.fixture(scope="module")
def zoned(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ZonedCluster]:
    """Yield a running cluster that the tests of a module share."""
    with daemons_in(tmp_path_factory.mktemp("zoned")) as daemons, closing(ZonedCluster(daemons)) as cluster:
        yield cluster
