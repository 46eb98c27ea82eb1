"""What works on a LAN works from the site `a`, with the voters and replicas on sites.

Each feature is first used right after a restart of `a`, when it has no relayed link. No request is retried. The tests
share a cluster; the long run repeats them with a witness as the hub, and with two hubs.
"""

import json
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from peernode.client import Client

from ...waiting import DEADLINE_S, wait_until
from ..bridges.keep import rows, write
from ..harness.nat import Internet, internet_in
from ..sharding.zoned_cluster import is_placed

SITES = ["a", "b", "c"]
LAYOUTS = ["one_hub", "witness", "two_hubs"]
TWICE = ("first", "again")


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    layouts = [LAYOUTS[0], *(pytest.param(it, marks=pytest.mark.long) for it in LAYOUTS[1:])]
    metafunc.parametrize("net", layouts, indirect=True, scope="module")


@pytest.fixture(scope="module")
def net(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Internet]:
    with internet_in(tmp_path_factory.mktemp("nat")) as net:
        if request.param == "witness":  # it cannot found a cluster alone
            net.spawn("hub", "--witness", "--expect", "4")
            for site in SITES:
                net.spawn(site, "--expect", "4")
            yield net.start()
        else:
            yield net.start("hub", *SITES, *["hub2"] * (request.param == "two_hubs"))


def restarted(net: Internet) -> Client:
    """Restart `a`, which closes its relayed links, and connect to it."""
    net["a"].kill()
    net.respawn("a")
    net.await_alive()
    return net["a"].connect()


def create(net: Internet, name: str, *policy: str, **options: object) -> None:
    """Create a keyspace on `b`, and wait until all sites know it."""
    with net["b"].connect() as b:
        b.create_keyspace(name, *policy, **options)
    for site in SITES:
        with net[site].connect() as client:
            wait_until(lambda client=client: client.keyspace(name)["defined"], what=f"{name} on {site}")


def test_acks(net: Internet) -> None:
    """A write that waits for all other replicas is on the other sites when it returns."""
    with restarted(net) as a, net["b"].connect() as b, net["c"].connect() as c:
        for value in TWICE:
            a.put("acked", value, acks=sum("witness" not in it["roles"] for it in a.members()) - 1)
            assert b.get("acked").value == c.get("acked").value == value.encode()


def test_request_and_reply(net: Internet) -> None:
    """A request that waits for all responders gets the replies of both other sites."""
    with ExitStack() as stack, ThreadPoolExecutor() as pool:
        clients = [stack.enter_context(net[it].connect()) for it in "bc"]
        responders = [stack.enter_context(it.subscribe("ping", answers=True)) for it in clients]
        a = stack.enter_context(restarted(net))
        for data in TWICE:
            replies = pool.submit(a.request, "ping", data)
            for events in responders:
                request = events.hear(DEADLINE_S)
                events.reply(request, request.data)
            assert sorted((it.origin, it.data) for it in replies.result()) == [
                (it, data.encode()) for it in "bc"
            ]


def test_logs_of_all_members(net: Internet) -> None:
    """`logs --all` has lines of every member."""
    restarted(net).close()
    lines = net.command("--node", "a", "logs", "--all", "--json").splitlines()
    assert {json.loads(it)["node"] for it in lines} == set(net.nodes)


def test_trace(net: Internet) -> None:
    """`trace` shows the steps of a write on the other sites."""
    with net["b"].connect() as b, net["c"].connect() as c:
        b.put("traced", "1")
        c.get("traced", after=b.token())
    restarted(net).close()
    (traced,) = json.loads(net.command("--node", "a", "trace", "traced", "--json"))["writes"]
    assert {("b", "taken"), ("c", "stored")} <= {(it["node"], it["what"]) for it in traced["steps"]}


def test_locks(net: Internet) -> None:
    """Sites take a lock in turn, with rising fencing tokens."""
    create(net, "locks", "coordinated", voters=SITES)
    fences = []
    with restarted(net) as a, net["c"].connect() as c:
        for client in (a, c, a):
            with client.lock("job") as lease:
                fences.append(lease.fence)
    assert fences == sorted(set(fences))


def test_transactions(net: Internet) -> None:
    """A transaction on two keyspaces commits, and a quorum read on another site sees it."""
    create(net, "bank", "coordinated", voters=SITES)
    create(net, "ledger", "coordinated", voters=["b"])
    with restarted(net) as a, net["c"].connect() as c:
        for value in TWICE:
            with a.transaction("bank") as transaction:
                transaction.put("k", value)
                transaction.put("k", value, keyspace="ledger")
            for keyspace in ("bank", "ledger"):
                assert c.get("k", keyspace=keyspace, level="quorum").value == value.encode()


def test_primaries(net: Internet) -> None:
    """A write reaches the primary on another site, and the role can move between sites."""
    create(net, "stock", "primary", voters=SITES)
    with net["b"].connect() as b:
        b.call("keyspace.primary", name="stock", node="b", timeout_ms=30_000)
        with restarted(net) as a:
            a.put("nails", "1", keyspace="stock")
            assert b.get("nails", keyspace="stock").value == b"1"
            a.call("keyspace.primary", name="stock", node="c", timeout_ms=30_000)
            a.put("nails", "2", keyspace="stock")
            assert b.get("nails", keyspace="stock", max_lag=0).value == b"2"


def test_large_files(net: Internet) -> None:
    """`files` copies a file of many chunks from one site to another, and back."""
    restarted(net).close()
    one, other = directories = [net.home / it / "shared" for it in "ab"]
    for directory in directories:
        directory.mkdir(parents=True)
    with net.background("a", "files", str(one)), net.background("b", "files", str(other)):
        for name, source, target in (("out", one, other), ("back", other, one)):
            (net.home / name).write_bytes(content := os.urandom(3_000_000))
            (net.home / name).rename(source / name)
            wait_until((target / name).exists, what=f"the file {name}")
            assert (target / name).read_bytes() == content


def test_shards_and_their_move(net: Internet) -> None:
    """A site uses shards that only other sites hold, and the keys survive a move from one site to another."""
    with net["b"].connect() as b, net["c"].connect() as c:
        for client in (b, c):
            client.call("node.tags", set={"disk": "large"})
        wait_until(lambda: sum("disk" in it["tags"] for it in b.members()) == 2)
        create(net, "big", shards=4, replicas=2, on="disk=large")
        wait_until(lambda: is_placed(b, "big") and is_placed(c, "big"), what="the replicas")
        keys = [f"key{it}" for it in range(20)]
        with restarted(net) as a:
            for key in keys:
                a.put(key, key, keyspace="big", acks=1)
            assert [it.key.decode() for it in a.scan(keyspace="big")] == sorted(keys)
            a.call("node.tags", set={"disk": "large"})
            c.call("node.tags", remove=["disk"])
            wait_until(
                lambda: [it.status()["shard_keys"] for it in (a, b, c)] == [20, 20, 0], what="the move"
            )
            assert [c.get(key, keyspace="big").value.decode() for key in keys] == keys


def test_sql_keep_fails_over_when_a_site_dies(net: Internet) -> None:
    """After `kill -9` of the writer's site, another one writes, and all members hide its ephemeral key."""
    create(net, "sql/app.db", "coordinated", voters=SITES)
    files = {it: net.home / it / "app.db" for it in SITES}
    for file in files.values():
        file.parent.mkdir(exist_ok=True)
    write(files["a"], "PRAGMA journal_mode=WAL; CREATE TABLE t (site); INSERT INTO t VALUES ('a')")

    def keep(site: str):
        application = ("sh", "-c", 'touch "$0.writer"; exec sleep 600', str(files[site]))
        return net.background(site, "sql", "keep", str(files[site]), "--ttl", "5s", "--", *application)

    def writers() -> list[str]:
        return [it for it in SITES if files[it].with_name("app.db.writer").exists()]

    with restarted(net) as a, keep("a") as first:
        a.call("kv.put", key="up/a", value="1", **{"while": "node"})
        wait_until(writers, what="the first writer")
        with keep("b"), keep("c"):
            wait_until(lambda: all(rows(it, "SELECT * FROM t") for it in files.values()), what="the copies")
            others = [it for it in net.nodes if it != "a"]
            with net["c"].connect() as c:
                assert c.get("up/a", after=a.token()).value == b"1"
            net["a"].kill()
            first.kill()
            successor = wait_until(lambda: set(writers()) - {"a"}, what="the next writer").pop()
            write(files[successor], "INSERT INTO t VALUES ('next')")
            wait_until(lambda: all(rows(files[it], "SELECT * FROM t") == [("a",), ("next",)] for it in "bc"))
    for name in others:
        net.await_states(name, {"a": "dead"})
        with net[name].connect() as client:
            if "witness" not in client.members()[0]["roles"]:
                wait_until(lambda client=client: not list(client.scan("up/")), what=f"{name} to hide the key")
