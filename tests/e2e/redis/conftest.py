"""Fixtures for a real Redis server and for nodes with the Redis frontend."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from ..harness.daemons import Daemons, daemons_in
from .resp import RespClient
from .servers import free_port, real_redis


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    """The Redis port of a node that the tests of one module share."""
    with daemons_in(tmp_path_factory.mktemp("node")) as daemons:
        chosen = free_port()
        daemons("a").start("--redis", f"127.0.0.1:{chosen}")
        yield chosen


@pytest.fixture
def redis(port: int) -> Iterator[RespClient]:
    """A connection to the module's shared node, with all databases flushed."""
    with RespClient(port) as connection:
        assert connection("FLUSHALL") == b"+OK\r\n"
        yield connection


@pytest.fixture
def real(tmp_path: Path) -> Iterator[int]:
    """The port of a real Redis."""
    with real_redis(tmp_path) as chosen:
        yield chosen


@pytest.fixture
def two(daemons: Daemons) -> tuple[int, int]:
    """The Redis ports of two nodes in one cluster."""
    first, second = free_port(), free_port()
    a = daemons("a").start("--redis", f"127.0.0.1:{first}")
    daemons("b").start("--seed", a.address, "--redis", f"127.0.0.1:{second}")
    return first, second
