"""Coordinated writes on three real voters while coordinators die, links break and voters are killed."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from peernode.client import Client, PeernodeError

from ...soak.voter_faults import KEYSPACE, Transfers, takeover, voters
from ...waiting import wait_until
from ..harness.daemons import Daemons, cut


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Daemons]:
    with voters(tmp_path) as daemons:
        yield daemons


def test_coordinator_crash_between_phases_does_not_block(cluster: Daemons) -> None:
    """Another node finishes the dead coordinator's transaction, its locks are freed, and all nodes agree."""
    for number in range(2):
        takeover(cluster, number)


def test_transfers_preserve_the_total_balance(cluster: Daemons) -> None:
    """While voters are killed during bank transfers, every snapshot and every node has the same total."""
    transfers = Transfers(cluster, seed=7)
    transfers.run(4.0, clients=4, moves_min=21)
    transfers.check_end()

    assert transfers.violations == []
    assert transfers.kills > 0
    assert transfers.results["moved"] > 20
    assert transfers.results["snapshots"] > 0


def put_outcome(client: Client, value: str) -> str:
    try:
        client.call("kv.put", keyspace=KEYSPACE, key="split", value=value, acks_wait_ms=1500)
    except PeernodeError as error:
        return error.code
    return "ok"


def test_only_the_majority_side_of_a_partition_commits(cluster: Daemons) -> None:
    """Two of three voters keep committing; the isolated one returns `unavailable`. Healed, all agree."""
    a, b, c = cluster.all
    for daemon in cluster.all:
        daemon.faults.write_text("{}")
        daemon.terminate()
        daemon.start()
    cluster.await_links()
    for one, others in ((a, (c,)), (b, (c,)), (c, (a, b))):
        cut(one, *others)
    with a.connect() as majority, c.connect() as minority:
        majority.put("split", "larger", keyspace=KEYSPACE)
        wait_until(
            lambda: put_outcome(minority, "smaller") == "unavailable", what="the smaller side to say so"
        )
        with pytest.raises(PeernodeError) as refused:
            minority.get("split", keyspace=KEYSPACE, level="quorum")
        assert refused.value.code == "unavailable"
        with c.connect_hurried(3) as hurried, pytest.raises(PeernodeError) as refused:
            hurried.put("split", "smaller", keyspace=KEYSPACE)
        assert refused.value.code == "unavailable"
        majority.put("split", "larger still", keyspace=KEYSPACE)

        for daemon in cluster.all:
            cut(daemon)
        cluster.await_links()
        wait_until(lambda: majority.transactions() == [], what="nothing in doubt")
        for client in (majority, minority):
            item = client.get("split", keyspace=KEYSPACE, level="quorum")
            assert item is not None and item.value == b"larger still"
