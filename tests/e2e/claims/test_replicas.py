"""What nodes say about a shard whose replicas are full, cut off from each other, behind or gone."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from peernode.client import Client

from ...waiting import wait_until
from ..redis.resp import RespClient
from .testbed import SMALL_DISK_MIB, Testbed, await_none, saved_keys

OK = b"+OK\r\n"


def start_three_replicas_and_a_forwarder(bed: Testbed, shards: int) -> None:
    """Put the keyspace of the Redis port on a, b and d. The node c has no replica."""
    bed.add("d", "eu")
    bed.truth.replicas.add("d")
    bed.start_from_secret()
    bed.insist("a", lambda it: it.create_keyspace("redis", shards=shards, replicas=3, on="zone=eu"))
    bed.await_placement("redis")


def primaries(bed: Testbed, name: str, keyspace: str) -> set[str]:
    return {it["primary"] for it in bed.placement(name, keyspace)["map"]}


def test_full_replica_is_not_the_primary(bed: Testbed) -> None:
    """Through a node without a replica, Redis writes succeed, and reads and a backup have the new values."""
    keys = [f"key/{number}" for number in range(600)]
    bed.use_small_disk("a")
    start_three_replicas_and_a_forwarder(bed, shards=6)
    assert "a" in primaries(bed, "c", "redis")
    with RespClient(bed.nodes["c"].redis_port) as redis:
        assert {*redis.ask(*(("SET", key, "old") for key in keys[:300]))} == {OK}
        with bed.nodes["b"].daemon.connect() as node:
            for number in range(11 * SMALL_DISK_MIB):
                node.put(f"ballast/{number}", bytes(100_000), keyspace="redis")

        await_none(lambda: primaries(bed, "c", "redis") - {"b", "d"}, "other primaries")
        assert {*redis.ask(*(("SET", key, "new") for key in keys))} == {OK}
        assert {*redis.ask(*(("GET", key) for key in keys))} == {b"$3\r\nnew\r\n"}

    file = bed.new_path("jsonl")
    result = bed.command("c", "backup", file)
    assert result.returncode == 0, result.stderr
    assert saved_keys(file)["redis"] >= {*keys}
    assert bed.placement("c", "redis")["state"] == "degraded"
    assert not bed.call("c", "node.health")["healthy"]


def test_wait_does_not_confirm_a_lost_write(bed: Testbed) -> None:
    """A write that died with its primary is not confirmed by the copies of a later write to the same shard."""
    start_three_replicas_and_a_forwarder(bed, shards=1)
    (primary,) = primaries(bed, "c", "redis")
    with RespClient(bed.nodes["c"].redis_port) as redis:
        assert redis.ask(("SET", "zeroth", "v"), ("WAIT", 2, 50_000)) == [OK, b":2\r\n"]
        bed.cut(primary, "".join(bed.truth.replicas - {primary}))
        assert redis("SET", "first", "v") == OK
        bed.kill(primary)
        wait_until(lambda: redis("SET", "second", "v") == OK, what="a new primary")
        with RespClient(bed.nodes["c"].redis_port) as other:
            assert other.ask(("SET", "third", "v"), ("WAIT", 1, 50_000)) == [OK, b":1\r\n"]

        assert redis("GET", "first") == b"$-1\r\n"
        assert redis("WAIT", 1, 500) == b":0\r\n"


def test_third_node_notices_replicas_that_are_cut(bed: Testbed) -> None:
    """A node without a replica is neither healthy nor in sync, and `sync.wait` names the shards that lag."""
    bed.form()
    bed.cut_link("a", "b")
    bed.write("ab", ["big"])

    assert not bed.call("c", "sync.status")["in_sync"]
    missing = bed.call("c", "sync.wait")["missing"]
    assert [(it["keyspace"], it["state"]) for it in missing] == [("big", "behind")] * 4
    wait_until(lambda: bed.placement("c")["state"] == "degraded", what="the placement to be degraded")
    assert not bed.call("c", "node.health")["healthy"]


def test_restarted_replica_is_healthy_only_with_its_keys(bed: Testbed) -> None:
    """The other replica may be stopped at the first moment at which `health` passes."""
    keys = {f"key/{number}" for number in range(8000)}
    bed.form()
    bed.stop("a")
    bed.insist("b", lambda it: it.put_many(dict.fromkeys(keys, "v"), keyspace="big"))
    bed.delay("a", "b", 150)
    bed.start("a")

    wait_until(lambda: bed.insist("a", Client.health)["healthy"], what="a to be healthy")
    bed.kill("b")

    assert (
        len(keys - bed.insist("a", lambda it: {item.key.decode() for item in it.scan(keyspace="big")})) == 0
    )


def lose_only_copies(bed: Testbed) -> tuple[set[str], set[str]]:
    """Save a keyspace with one replica of each shard to `all.jsonl`, and kill b. Return its keys and the others."""
    keys = {f"key/{number}" for number in range(60)}
    bed.start_from_secret()
    bed.insist("a", lambda it: it.create_keyspace("big", shards=4, replicas=1, on="zone=eu"))
    bed.insist("c", lambda it: it.put_many(dict.fromkeys(keys, "v"), keyspace="big"))
    bed.insist("c", lambda it: it.put("ordinary", "v"))
    with bed.nodes["a"].daemon.connect() as node:
        lost = {it for it in keys if node.locate("big", it)["assigned"] == ["b"]}
    bed.command("c", "backup", bed.home / "all.jsonl").check_returncode()
    bed.kill("b")
    wait_until(
        lambda: all(bed.nodes[it].daemon.state_of("b") == "dead" for it in "ac"), what="the death of b"
    )
    assert set() < lost < keys
    return lost, keys - lost


def test_forgetting_the_only_copy(bed: Testbed) -> None:
    """`forget` warns, later errors name the member, and the first `restore` after `rebalance --force` succeeds."""
    lost, kept = lose_only_copies(bed)

    forgotten = bed.command("a", "forget", "b")
    assert forgotten.returncode == 0
    assert "warning: b has the only copy of shards" in forgotten.stderr
    assert "(replicas: b" in bed.command("a", "get", min(lost), "--keyspace", "big").stderr
    assert " b" in bed.command("a", "health").stdout

    bed.command("c", "keyspace", "rebalance", "big", "--force").check_returncode()
    restored = bed.command("c", "restore", bed.home / "all.jsonl")
    assert restored.returncode == 0, restored.stderr
    assert bed.listing("c", "big") == lost | kept


@pytest.mark.long
def test_partial_backup(bed: Testbed) -> None:
    """An unavailable shard prevents a backup. With `--partial`, the rest is saved, and can be restored elsewhere."""
    _, kept = lose_only_copies(bed)
    whole, partial = bed.new_path("jsonl"), bed.new_path("jsonl")
    unavailable = [it["shard"] for it in bed.placement("c")["map"] if it["assigned"] == ["b"]]

    with ThreadPoolExecutor() as pool:
        commands = [("c", "backup", whole), ("c", "backup", partial, "--partial", "--json")]
        refused, saved = pool.map(lambda it: bed.command(*it), commands)

    assert (refused.returncode != 0, whole.exists(), "--partial" in refused.stderr) == (True, False, True)
    report = json.loads(saved.stdout)
    assert (saved.returncode, report["unreachable"]) == (1, ["b"])
    assert [(it["keyspace"], it["shard"]) for it in report["missing"]] == [("big", it) for it in unavailable]
    assert (saved_keys(partial)["big"], saved_keys(partial)["default"]) == (kept, {"ordinary"})

    elsewhere = bed.daemons("z", "other").start("--tag", "zone=eu")
    restored = bed.command("z", "restore", partial)
    assert restored.returncode == 0, restored.stderr
    assert "the backup is incomplete" in restored.stderr
    with elsewhere.connect() as node:
        assert {it.key.decode() for it in node.scan(keyspace="big")} == kept
