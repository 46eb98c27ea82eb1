"""Fixtures for a cluster that the non-destructive tests of a module share."""

from collections.abc import Iterator

import pytest

from peernode.client import Client

from ..harness.daemons import daemons_in
from ..harness.ordering import await_first_syncs
from ..sharding.deadlines import PATIENT
from .browser import Browser, browser_at
from .http_client import HttpClient


@pytest.fixture(scope="module")
def webs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[HttpClient, HttpClient]]:
    with daemons_in(tmp_path_factory.mktemp("http")) as daemons:
        first = HttpClient(daemons("a")).start()
        second = HttpClient(daemons("b")).start("--seed", first.daemon.address)
        await_first_syncs(*daemons.all)
        yield first, second


@pytest.fixture
def web(webs: tuple[HttpClient, HttpClient]) -> HttpClient:
    return webs[0]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[HttpClient, Browser]]:
    """A node with a keyspace of each kind, and a browser that shows its dashboard."""
    with daemons_in(tmp_path_factory.mktemp("editor")) as daemons:
        web = HttpClient(daemons("a")).start(prefix=PATIENT)
        with web.daemon.connect() as node:
            node.create_keyspace("voted", "coordinated", voters=["a"])
            node.create_keyspace("sharded", shards=2, replicas=1)
            node.create_keyspace("primary", "primary", voters=["a"])
            node.create_keyspace("manual", "manual")
            node.create_keyspace("fww", "fww")
        with browser_at(web.port) as browser:
            yield web, browser


@pytest.fixture
def browser(site: tuple[HttpClient, Browser]) -> Iterator[Browser]:
    yield site[1]
    assert site[1]("errors.splice(0)") == []


@pytest.fixture
def node(site: tuple[HttpClient, Browser]) -> Iterator[Client]:
    with site[0].daemon.connect() as client:
        yield client
