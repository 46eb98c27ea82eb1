"""A `primary` keyspace on three real nodes: one orders the writes, and all serve reads with a staleness bound."""

import time
from collections import Counter
from collections.abc import Iterator

import pytest

from peernode import Cluster, Conflict, PeernodeError

from ...soak.primary_failover import (
    STOCK,
    Writers,
    kill_primary,
    lost_writes,
    primary_of,
    shared_fences,
    start_cluster,
)
from ...waiting import wait_until
from ..harness.daemons import Daemon, Daemons, daemons_in

READS = 300


@pytest.fixture(scope="module")
def daemons(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemons]:
    with daemons_in(tmp_path_factory.mktemp("primary")) as daemons:
        start_cluster(daemons)
        yield daemons


def other_than(daemons: Daemons, primary: Daemon) -> Daemon:
    return next(daemon for daemon in daemons.all if daemon is not primary)


@pytest.mark.fast
def test_every_node_accepts_writes(daemons: Daemons) -> None:
    """Any node accepts conditional writes, batches, transactions and deletes, and reads them back at once."""
    for daemon in daemons.all:
        with daemon.connect() as node:
            version = node.put("k", daemon.name, keyspace=STOCK)
            assert node.get("k", keyspace=STOCK).version == version
            with pytest.raises(Conflict, match="'k' has version"):
                node.put("k", "never", keyspace=STOCK, if_absent=True)
            node.put("k", "next", keyspace=STOCK, if_version=version)
            assert len(node.put_many([(f"many/{n}", "v") for n in range(1000)], keyspace=STOCK)) == 1000
            with node.transaction(STOCK) as both:
                both.put("k", (both.get("k") or b"") + b" after")
                both.delete("many/7")
            assert node.get("k", keyspace=STOCK).value == b"next after"
            assert node.get("many/7", keyspace=STOCK) is None
            assert node.delete("k", keyspace=STOCK)
            assert not node.delete("k", keyspace=STOCK)


def test_a_transaction_has_one_primary(daemons: Daemons) -> None:
    """A transaction may span coordinated keyspaces and primary keyspaces, if the latter share a primary."""
    with daemons.all[0].connect() as node:
        node.create_keyspace("bank", "coordinated")
        node.create_keyspace("orders", "primary")
        node.primary("orders", primary_of(daemons).name)
        with node.transaction(STOCK) as order:
            order.put("nails", "6")
            order.put("alice", "93", keyspace="bank")
            order.put("1", "nails", keyspace="orders")
        assert node.get("1", keyspace="orders").value == b"nails"

        node.primary("orders", other_than(daemons, primary_of(daemons)).name)
        with pytest.raises(PeernodeError, match="have different primaries"), node.transaction(STOCK) as order:
            order.put("nails", "5")
            order.put("2", "nails", keyspace="orders")


@pytest.mark.parametrize(
    ("method", "how", "way_out"),
    [
        ("kv.put", {"value": "v", "ttl_ms": 1000}, "leave out the TTL"),
        ("kv.put", {"value": "v", "acks": 1}, "leave out acks"),
        ("kv.put", {"value": "v", "while": "node"}, "use a keyspace without voters"),
        ("kv.incr", {}, "or use an lww keyspace"),
    ],
)
def test_unsupported_writes_are_rejected(
    daemons: Daemons, method: str, how: dict[str, object], way_out: str
) -> None:
    """A primary keyspace rejects TTLs, acks, ephemeral keys and counters, each with a hint."""
    with daemons.all[0].connect() as node, pytest.raises(PeernodeError) as refused:
        node.call(method, key="k", keyspace=STOCK, **how)

    assert (refused.value.code, refused.value.hint) == ("invalid", way_out)


@pytest.mark.long
def test_zero_lag_reads_are_balanced_and_current(daemons: Daemons) -> None:
    """Reads with `max_lag=0` are spread evenly over three nodes, and see every acknowledged write."""
    requests_by_node: Counter[str] = Counter()
    with Cluster([str(daemon.directory / "sock") for daemon in daemons.all]) as cluster:
        choose = cluster.route.choose
        cluster.route.choose = lambda *call: requests_by_node.update([node := choose(*call)]) or node  # type: ignore[method-assign]
        for number in range(READS):
            if number % 10 == 0:
                cluster.put("spread", str(number), keyspace=STOCK)
                requests_by_node.clear() if number == 0 else None
            item = cluster.get("spread", keyspace=STOCK, max_lag=0)
            assert item is not None
            assert (int(item.value), item.lag_ms) == (number - number % 10, 0)

    assert max(requests_by_node.values()) - min(requests_by_node.values()) <= READS / 20


def test_replica_reports_its_staleness_bound(daemons: Daemons) -> None:
    """A read includes all writes older than its `lag_ms`. `max_lag` fails in a keyspace without a primary."""
    primary = primary_of(daemons)
    with primary.connect() as writer, other_than(daemons, primary).connect() as reader:
        written = [time.monotonic()]
        writer.put("age", "0", keyspace=STOCK)
        wait_until(lambda: (item := reader.get("age", keyspace=STOCK)) and item.lag_ms is not None)
        for number in range(1, 100):
            writer.put("age", str(number), keyspace=STOCK)
            written.append(time.monotonic())
            item = reader.get("age", keyspace=STOCK)
            assert item is not None
            assert item.lag_ms is not None
            missed = written[int(item.value) + 1 :]
            assert not missed or written[-1] - missed[0] <= item.lag_ms / 1000
        with pytest.raises(PeernodeError, match="'default' is lww: it has no primary"):
            reader.get("age", max_lag=2)


def test_reported_lag_never_exceeds_max_lag(daemons: Daemons) -> None:
    """A response stays within `max_lag_ms`, even if the replica is right at that limit when checked."""
    with other_than(daemons, primary_of(daemons)).connect() as node:
        node.put("edge", "v", keyspace=STOCK)
        for _ in range(10 * READS):
            limit_ms = node.call("kv.get", key="edge", keyspace=STOCK, max_lag_ms=5000)["lag_ms"]
            assert node.call("kv.get", key="edge", keyspace=STOCK, max_lag_ms=limit_ms)["lag_ms"] <= limit_ms


def test_primary_handover_causes_no_client_errors(daemons: Daemons) -> None:
    """Each node becomes the primary in turn, while clients write through all of them and get no error."""
    with Writers(daemons) as writers, daemons.all[0].connect() as node:
        for daemon in daemons.all * 2:
            assert node.primary(STOCK, daemon.name)["primary"] == daemon.name
            before = writers.acknowledged.total()
            wait_until(lambda before=before: writers.acknowledged.total() > before + 10)

    assert writers.errors == []
    assert lost_writes(daemons, writers.acknowledged) == []


def test_another_node_takes_over(daemons: Daemons) -> None:
    """The primary is killed under load: writes go on, and nothing that was acknowledged is lost."""
    with Writers(daemons) as writers:
        for number in range(2):
            kill_primary(daemons, number)

    assert lost_writes(daemons, writers.acknowledged) == []
    assert shared_fences(daemons) == []
