"""Fixtures that provide one cluster per test module and one keyspace per test."""

from contextlib import closing
from functools import partial
from types import SimpleNamespace

import pytest

from ..harness.clusters import states
from ..harness.daemons import daemons_in
from ..harness.leaves import PROMPT_REDIAL, add_leaf, invite_leaf, values_of
from ..harness.ordering import await_in_sync
from ..harness.patched_daemon import patched
from ..redis.servers import require_program
from .postgres import INITDB, postgres
from .running import NODES, Bridges, three_nodes, wait_for_value


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with three_nodes(tmp_path_factory.mktemp("home")) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def server():
    require_program(INITDB or "initdb", "postgresql")
    with postgres() as running:
        yield running


@pytest.fixture
def bridges(nodes, tmp_path):
    for name in NODES:  # the previous test may have ended with a partition or a restart
        with nodes.connect(name) as node:
            wait_for_value(partial(states, node), dict.fromkeys(NODES, "alive"))
            node.call("store.seen")  # dismisses the bridges that the previous test has killed
    with closing(Bridges(nodes, tmp_path)) as made:
        yield made


@pytest.fixture(scope="module")
def leaf(nodes):
    with daemons_in(nodes.directory.parent) as daemons:
        hub = SimpleNamespace(connect=partial(nodes.connect, "n1"))
        yield add_leaf(daemons, hub, "leaf", prefix=patched(PROMPT_REDIAL))  # each test changes its grants


@pytest.fixture
def sender_node(request, bridges):
    """Make `bridges.site`, where the test runs its sender, a member or a leaf."""
    if request.param == "leaf":
        leaf, hub = (
            request.getfixturevalue("leaf"),
            SimpleNamespace(connect=partial(bridges.cluster.connect, "n1")),
        )
        with hub.connect() as owner:
            owner.create_keyspace(bridges.keyspace, "lww")
        invite_leaf(hub, leaf.name, f"write {bridges.keyspace}")
        values_of(leaf, bridges.keyspace)
        with leaf.connect() as site:
            site.call("store.seen")
        await_in_sync(leaf)
        bridges.site = leaf.name


def pytest_generate_tests(metafunc):
    if "sender_node" in metafunc.fixturenames:
        nodes = ["member", pytest.param("leaf", marks=pytest.mark.long)]
        metafunc.parametrize("sender_node", nodes, indirect=True)
