"""Tests a rolling upgrade from protocol version 1, checked out of git, to the current code."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from peernode.protocol.versions import PROTOCOL_MAX

from ...waiting import DEADLINE_S, wait_until
from ..harness.clusters import Cluster, WriteLoad, digests, states
from ..harness.old_releases import NoHistory, skip, version_1


@pytest.fixture(scope="module")
def older(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The PYTHONPATH of the code for protocol version 1."""
    try:
        return version_1(tmp_path_factory.mktemp("version-1"))
    except NoHistory as missing:
        skip(missing)


@pytest.mark.timeout(600)
def test_nodes_are_upgraded_one_by_one_under_load(
    cluster: Cluster, older: str, monkeypatch: pytest.MonkeyPatch, request: Any
) -> None:
    """A rolling upgrade under load loses no acknowledged write, declares no member dead, and converges.

    Old nodes relay message types that they do not know.
    """
    size = request.config.getoption("--upgrade-nodes")
    names = [f"n{number}" for number in range(1, size + 1)]
    with monkeypatch.context() as patch:
        patch.setenv("PYTHONPATH", older)
        cluster.up(size)
    with WriteLoad(cluster, names) as load:
        for upgraded, name in enumerate(names):
            assert [protocol_version(cluster, each) for each in names] == [PROTOCOL_MAX] * upgraded + [1] * (
                size - upgraded
            )
            before = len(load.acknowledged)
            wait_until(lambda b=before: len(load.acknowledged) > b + 30 * size, what="writes")
            cluster.restart([name])
            if upgraded == 1:
                check_relayed(cluster, *names[:2])

    nodes = cluster.clients(*names)
    wait_until(lambda: len(digests(nodes)) == 1)
    for node in nodes:
        held = {item.key: item.value for item in node.scan()}
        assert {key: held.get(key) for key in load.acknowledged} == load.acknowledged
        wait_until(lambda n=node: set(states(n).values()) == {"alive"})
    for name, log in cluster.logs().items():
        assert log_lines(log, "member.dead") == []
        assert len(log_lines(log, "store.migrated")) == 1, name


def check_relayed(cluster: Cluster, one: str, other: str) -> None:
    """Disconnect two upgraded nodes, and check that an old node relays their events without understanding them."""
    cluster.cut(one, other)
    with (
        cluster.connect(one) as publisher,
        cluster.connect(other) as subscriber,
        subscriber.subscribe("news") as events,
    ):
        for number in range(3):
            publisher.publish("news", str(number), acks=0)
        received = [events.hear(DEADLINE_S) for _ in range(3)]
    assert [event and event.data for event in received] == [b"0", b"1", b"2"]
    cluster.heal()


def protocol_version(cluster: Cluster, name: str) -> int:
    """The highest protocol version of a node."""
    with cluster.connect(name) as node:
        return int(node.info()["protocol"][1])


def log_lines(log: Path, event: str) -> list[str]:
    return [line for line in log.read_text().splitlines() if event in line]
