"""Deleting by prefix under every policy and on shards, and waiting for a lock, through every interface."""

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import anyio
import pytest

import peernode
from peernode.protocol.limits import TXN_OPS_MAX
from peernode.testing import TemporaryCluster

from ...waiting import wait_until
from ..harness.daemons import Daemons, daemons_in, environment
from ..http.http_client import HttpClient

pytestmark = pytest.mark.fast

POLICIES = ("lww", "fww", "manual", "coordinated", "primary")


@pytest.fixture(scope="module")
def web(tmp_path_factory):
    with daemons_in(tmp_path_factory.mktemp("prefix")) as daemons:
        web = HttpClient(daemons("a")).start()
        with web.daemon.connect() as node:
            for policy in POLICIES:
                node.create_keyspace(policy, policy)
            node.create_keyspace("sharded", shards=4, replicas=1)
        yield web


@pytest.fixture
def node(web):
    with web.daemon.connect() as node:
        yield node


@pytest.mark.parametrize("keyspace", [*POLICIES, "sharded"])
def test_only_the_prefix_is_deleted(node, keyspace):
    """More than a page of keys goes, their neighbours stay, and a repeated call deletes nothing."""
    others = [b"a", b"a.", b"a0"]
    node.put_many(
        dict.fromkeys([*others, *(f"a/{number}" for number in range(1200))], "1"), keyspace=keyspace
    )
    assert [node.delete_prefix("a/", keyspace=keyspace) for _ in range(2)] == [1200, 0]
    with pytest.raises(peernode.PeernodeError, match="empty prefix"):
        node.delete_prefix("", keyspace=keyspace)
    assert [item.key for item in node.scan(keyspace=keyspace)] == others
    assert node.delete_prefix("", keyspace=keyspace, all=True) == 3


@pytest.mark.parametrize("keyspace", ["lww", "coordinated", "primary"])
@pytest.mark.parametrize(("count", "key_bytes"), [(1100, 8), (300, 900)], ids=["many", "long"])
def test_the_history_keeps_every_deleted_value(node, keyspace, count, key_bytes):
    """With voters, each key of a page takes a check, a guard for its record, and a write."""
    prefix = f"kept{count}/"
    keys = [prefix + str(number).zfill(key_bytes) for number in range(count)]
    node.put_many(dict.fromkeys(keys, "1"), keyspace=keyspace)
    assert node.delete_prefix(prefix, keyspace=keyspace, history=True) == count
    assert len(list(node.history(prefix, keyspace=keyspace))) == count


def test_the_history_keeps_the_values_of_the_largest_transaction(node):
    """The checks that the daemon adds for the records do not count toward the limit."""
    keys = [f"large/{number}" for number in range(TXN_OPS_MAX)]
    node.put_many(dict.fromkeys(keys, "1"), keyspace="coordinated")
    writes = [{"keyspace": "coordinated", "key": key.encode(), "delete": True} for key in keys]
    assert node.call("txn.commit", writes=writes, history=True)["history"]["kept"] == TXN_OPS_MAX


def test_an_error_on_one_shard_says_that_others_were_deleted():
    """The error of that shard alone would say that nothing was done."""
    with TemporaryCluster(3) as cluster:
        node = cluster.client("n1")
        node.create_keyspace("spread", shards=6, replicas=1)
        cluster.wait_converged()
        node.put_many({f"p/{number}": "1" for number in range(60)}, keyspace="spread")
        cluster.kill("n3")
        with pytest.raises(peernode.PeernodeError, match=r"^only some keys were deleted"):
            node.delete_prefix("p/", keyspace="spread")


def test_counters_are_deleted_by_the_async_client(web, node):
    """A counter starts again at 0."""
    node.incr("count/a", 5)

    async def main():
        async with peernode.connect(web.daemon.directory / "sock") as tasks:
            return await tasks.delete_prefix("count/")

    assert (anyio.run(main), node.incr("count/a")) == (1, 1)


def test_command_and_http(web, node):
    """Both report the number, and refuse an empty prefix."""
    command = Daemons(web.daemon.home).command
    node.put_many({"cli/a": "1", "cli/b": "1", "web/a": "1", "kept": "1"})
    assert json.loads(command("del", "--prefix", "cli/", "--json").stdout)["deleted"] == 2
    assert [command("del", "--prefix", prefix).returncode for prefix in ("cli/", "")] == [3, 2]
    assert json.loads(web.ask("DELETE", "/v1/kv?prefix=web/").body)["deleted"] == 1
    assert [web.ask("DELETE", path).status for path in ("/v1/kv?prefix=", "/v1/kv/", "/v1/kv?all=")] == [
        400
    ] * 3
    assert node.get("kept").value == b"1"


def test_http_and_the_command_wait_in_line(web, node):
    """An HTTP request that gives up gets 409. One that waits behind the command gets the later token."""
    lease = node.acquire("job", ttl=600, wait=60)
    assert web.ask("PUT", "/v1/locks/job?wait=50ms").status == 409
    arguments = [sys.executable, "-P", "-m", "peernode", "lock", "job", "--", "printenv", "PEERNODE_FENCE"]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with (
        subprocess.Popen(arguments, env=environment(web.daemon.home), text=True, **pipes) as first,
        ThreadPoolExecutor() as threads,
    ):
        assert "waiting: the lock 'job' is held on a" in first.stderr.readline()
        second = threads.submit(web.ask, "PUT", "/v1/locks/job?wait=60")
        wait_until(second.running)
        node.release(lease)
        granted = json.loads(second.result().body)
        assert lease.fence < int(first.stdout.read()) < granted["fence"] and "waited_ms" in granted


def test_an_unresolved_conflict_stops_the_call_before_it_begins(node):
    """The error names the key, and all keys stay."""
    node.put("open/a", "1", keyspace="manual")
    for value in "12":
        node.put("open/b", value, keyspace="manual", context="")
    with pytest.raises(peernode.Conflict, match=r"nothing was deleted.*open/b"):
        node.delete_prefix("open/", keyspace="manual")
    assert node.get("open/a", keyspace="manual")
