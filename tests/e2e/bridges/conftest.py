"""One cluster for the tests of a file, and a keyspace for each."""

import os
from contextlib import closing
from ctypes.util import find_library

import pytest

from .running import Bridges, three_nodes

collect_ignore = [] if find_library("pq") or os.environ.get("CI") else ["test_sync.py"]
"""Without libpq psycopg cannot be imported. CI has it."""


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with three_nodes(tmp_path_factory.mktemp("home")) as cluster:
        yield cluster


@pytest.fixture
def bridges(nodes, tmp_path):
    with closing(Bridges(nodes, tmp_path)) as made:
        yield made
