"""Both Redis ports on a cluster whose shards do not move."""

import subprocess
from collections.abc import Iterator
from contextlib import closing
from typing import NamedTuple

import pytest

from peernode.frontends.redis.commands.table import COMMANDS
from peernode.frontends.redis.resp.encoder import OK, QUEUED, array, bulk, number
from peernode.protocol.keyspaces.placement import hash_slot

from ....waiting import DEADLINE_S, wait_until
from ...harness.daemons import Daemons, daemons_in
from .. import random_commands
from ..differential import Comparison
from ..resp import RespClient, encode, split_array
from ..servers import free_port, require_program
from .members import KEYS, Member, create, scan_all, start, start_with_ports

ON_PORTLESS, REPLICATED, UNSHARDED = 1, 2, 3
"""Database numbers. Database 0 has one replica of each shard, on the two members with ports."""
NULL = b"$-1\r\n"
MANY = 1500
"""More members than one command removes at once on the patched daemons."""


class Cluster(NamedTuple):
    """Two members with ports, a key whose primary is `a`, and one whose primary is `b`."""

    a: Member
    b: Member
    local: str
    remote: str


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with daemons_in(tmp_path_factory.mktemp("sharded")) as daemons:
        a, b = (start_with_ports(daemons, name, "--redis-locks", "lock:*") for name in "ab")
        start(daemons, "c", "--tag", "ports=no")
        create(daemons, "redis")
        create(daemons, f"redis/{ON_PORTLESS}", on="ports=no")
        create(daemons, f"redis/{REPLICATED}", replicas=2)
        with RespClient(a.cluster_port) as client:
            by_place = {client("GET", key) == NULL: key for key in KEYS}
        yield Cluster(a, b, by_place[True], by_place[False])


@pytest.fixture
def redis(cluster: Cluster) -> Iterator[RespClient]:
    with RespClient(cluster.a.port) as client:
        assert client("FLUSHALL") == OK
        yield client


@pytest.fixture
def routed(cluster: Cluster, redis: RespClient) -> Iterator[RespClient]:
    with RespClient(cluster.a.cluster_port) as client:
        yield client


@pytest.fixture(params=["local", "remote"])
def key(request: pytest.FixtureRequest, cluster: Cluster) -> str:
    return str(getattr(cluster, request.param))


def test_replies_match_redis(cluster: Cluster, key: str, real: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Random commands and transactions within a hash slot get Redis's replies, at the primary and forwarded."""
    monkeypatch.setattr(random_commands, "KEYS", tuple(key + it for it in random_commands.KEYS))
    with closing(Comparison(cluster.a.port, real, 1, protocol=3)) as comparison:
        requests = filter(lambda it: stays_in_slot(it, key), iter(comparison.draw, None))

        def draw() -> list[str]:
            return next(requests)

        monkeypatch.setattr(draw, "rng", comparison.draw.rng, raising=False)
        monkeypatch.setattr(comparison, "draw", draw)
        assert not comparison.run(600)


def stays_in_slot(request: list[str], tag: str) -> bool:
    command = COMMANDS.get(request[0].lower().encode())
    if command is None or not command.matches_arity(len(request)) or command.name in ("move", "copy"):
        return False
    keys = command.keys_in([it.encode() for it in request])
    return all(it.startswith(tag.encode()) for it in keys) if keys else command.name in ("multi", "exec")


def test_cluster_port_redirects(cluster: Cluster, routed: RespClient) -> None:
    """The cluster port serves its own slots, and refuses other slots, mixed slots and other databases."""
    moved = b"-MOVED %d 127.0.0.1:%d\r\n" % (hash_slot(cluster.remote.encode()), cluster.b.cluster_port)
    assert routed("SET", cluster.local, 1) == OK
    assert routed.ask(("GET", cluster.local), ("GET", cluster.remote)) == [bulk(b"1"), moved]
    assert routed.ask(["MULTI"], ("INCR", cluster.local), ("INCR", cluster.remote)) == [OK, QUEUED, moved]
    assert routed("EXEC").startswith(b"-EXECABORT")
    assert routed("MGET", *KEYS).startswith(b"-CROSSSLOT")
    assert routed("SELECT", 1).startswith(b"-ERR SELECT is not allowed")


def test_only_cluster_port_describes_cluster(redis: RespClient, routed: RespClient) -> None:
    """CLUSTER lists the members that have the port, and the ordinary port still looks like a single server."""
    assert b"cluster_state:ok" in routed("CLUSTER", "INFO")
    assert len(split_array(routed("CLUSTER", "SHARDS"))) == 2
    assert routed("CLUSTER", "MYID").split()[1] in routed("CLUSTER", "SLOTS")
    assert routed("CLUSTER", "KEYSLOT", "foo") == number(12182)
    assert b"cluster_enabled:1" in routed("INFO")
    assert b"cluster_enabled:0" in redis("INFO")
    assert b"cluster support disabled" in redis("CLUSTER", "SLOTS")


@pytest.mark.parametrize("database", [0, ON_PORTLESS])
def test_commands_span_shards(redis: RespClient, database: int) -> None:
    """Multi-key commands are split, and commands on the database cover all shards, even on a member without ports."""
    keys = [b"key:%d" % it for it in range(500)]
    assert redis.ask(("SELECT", database), ("MSET", *(it for key in keys for it in (key, key)))) == [OK, OK]
    assert redis("MGET", "missing", *keys) == array([NULL, *map(bulk, keys)])
    assert scan_all(redis) == sorted(split_array(redis("KEYS", "*"))) == sorted(map(bulk, keys))
    assert redis("RANDOMKEY") in map(bulk, keys)
    assert redis.ask(("DEL", *keys[:9]), ("EXISTS", *keys), ["DBSIZE"]) == [
        number(9),
        number(491),
        number(491),
    ]
    assert redis("RENAME", *KEYS[:2]).startswith(b"-CROSSSLOT")
    assert redis.ask(["FLUSHDB"], ["DBSIZE"], ["RANDOMKEY"]) == [OK, number(0), NULL]


def test_cluster_ports_partition_keys(cluster: Cluster, redis: RespClient, routed: RespClient) -> None:
    """Each key is listed, counted and flushed by exactly one cluster port."""
    redis.ask(*(("SET", key, 1) for key in KEYS))
    with RespClient(cluster.b.cluster_port) as other:
        assert sorted(scan_all(routed) + scan_all(other)) == scan_all(redis)
        assert b"db0:keys=2," in routed("INFO")
        assert routed.ask(["DBSIZE"], ["FLUSHALL"]) == [number(2), OK]
        assert scan_all(other) == scan_all(redis) != []


def test_unknown_cursor_is_not_the_end(redis: RespClient, routed: RespClient) -> None:
    """A cursor of a shard that does not exist, or beyond 2**53, is an error on both ports."""
    for client in (redis, routed):
        for cursor in (len(KEYS), 255, 1 << 60):
            assert client("SCAN", cursor) == b"-ERR invalid cursor\r\n"


def test_cluster_port_reports_own_subscribers(
    cluster: Cluster, redis: RespClient, routed: RespClient
) -> None:
    """PUBSUB covers all members on the ordinary port, and on the cluster port only the one that is asked."""
    requests = [
        ("PUBSUB", *it.split()) for it in ("NUMSUB c", "SHARDNUMSUB s", "NUMPAT", "CHANNELS", "SHARDCHANNELS")
    ]

    def replies(count: int) -> list[bytes]:
        counts = [array([bulk(it), number(count)]) for it in (b"c", b"s")]
        return [*counts, number(count), *(array([bulk(it)] * count) for it in (b"c", b"s"))]

    with RespClient(cluster.b.cluster_port) as subscriber, RespClient(cluster.b.cluster_port) as other:
        subscriber.ask(("SUBSCRIBE", "c"), ("SSUBSCRIBE", "s"), ("PSUBSCRIBE", "p*"))
        wait_until(lambda: redis.ask(*requests) == replies(1), what="the subscriptions")
        assert (routed.ask(*requests), other.ask(*requests)) == (replies(0), replies(1))


def test_masters_have_no_replicas(routed: RespClient) -> None:
    """CLUSTER REPLICAS is empty for a listed master, and CLUSTER HELP names the subcommand."""
    assert routed("CLUSTER", "REPLICAS", routed("CLUSTER", "MYID").split()[1]) == array([])
    assert routed("CLUSTER", "SLAVES", "other") == b"-ERR Unknown node other\r\n"
    assert b"+REPLICAS\r\n" in split_array(routed("CLUSTER", "HELP"))


def test_keys_in_slot(cluster: Cluster, redis: RespClient, routed: RespClient) -> None:
    """The keys of a slot are counted and listed across pages, without other slots, and only by their primary."""
    count, get = ("CLUSTER", "COUNTKEYSINSLOT"), ("CLUSTER", "GETKEYSINSLOT")
    slot, remote_slot = hash_slot(cluster.local.encode()), hash_slot(cluster.remote.encode())
    keys = [f"{cluster.local}{it:03}".encode() for it in range(500)]
    assert redis("MSET", *(it for key in keys[1:] for it in (key, 1))) == OK
    redis.ask(("HSET", keys[0], "a", 1, "b", 2), ("SET", cluster.remote, 1), ("DEL", keys.pop()))
    assert routed(*count, slot) == number(len(keys))
    for limit in (0, 1, 450, 1000):
        assert routed(*get, slot, limit) == array(list(map(bulk, keys[:limit])))
    for other in (slot ^ 1, remote_slot):
        assert routed.ask((*count, other), (*get, other, 1)) == [number(0), array([])]
    for request in ((*count, 16384), (*count, -1), (*get, 16384, 1), (*get, slot, -1)):
        assert routed(*request).startswith(b"-ERR Invalid slot")
    assert b"not allowed" in routed.ask(["MULTI"], (*count, slot), ["DISCARD"])[1]
    assert routed("EVAL", "return redis.call(unpack(ARGV))", 0, *count, slot).startswith(b"-ERR")


def test_pipeline_keeps_order(cluster: Cluster, redis: RespClient) -> None:
    """Replies keep their order across runs, large values, local commands and a final protocol error."""
    value = b"x" * 200_000
    assert redis.ask(*[("INCR", key) for key in KEYS] * 150) == [
        number(it + 1) for it in range(150) for _ in KEYS
    ]
    assert redis.ask(("SET", cluster.remote, value), ["ECHO", "a"]) == [OK, bulk(b"a")]
    assert redis.ask(*[("GET", cluster.remote)] * 3) == [bulk(value)] * 3
    assert redis("MGET", *[cluster.remote] * 8) == array([bulk(value)] * 8)
    redis.sock.sendall(encode(("DEL", cluster.remote)) + b"*x\r\n")
    assert (redis.answer(), redis.answer()[:19]) == (number(1), b"-ERR Protocol error")


def test_watch_sees_other_nodes(cluster: Cluster, redis: RespClient, key: str) -> None:
    """EXEC fails if and only if a watched key was written, through any node."""
    transaction = (["MULTI"], ("HINCRBY", key, "n", 1), ["EXEC"])
    for count in (1, 2):
        assert redis.ask(("WATCH", key), *transaction)[-1] == array([number(count)])
    assert redis("WATCH", key) == OK
    with RespClient(cluster.b.port) as other:
        assert other("HSET", key, "other", 1) == number(1)
    assert redis.ask(*transaction)[-1] == b"*-1\r\n"


def test_stopped_script_is_rolled_back(redis: RespClient, key: str) -> None:
    """A script that runs out of time leaves no writes on its shard, and the write before it stays."""
    script = "redis.call('SET', KEYS[1], 2) redis.call('SADD', KEYS[2], 'a') while true do end"
    assert b"changed nothing" in redis.ask(("SET", key, 1), ("EVAL", script, 2, key, key + "set"))[1]
    assert redis.ask(("INCR", key), ("EXISTS", key + "set")) == [number(2), number(0)]


def test_large_removal_continues_on_shard(redis: RespClient, key: str) -> None:
    """A command that runs in several slices stays on its shard."""
    redis.ask(*(("ZADD", key, *(it // 2 for it in range(at, at + 1000))) for at in range(0, 2 * MANY, 1000)))
    assert redis.ask(("ZREMRANGEBYRANK", key, 1, -1), ("ZCARD", key)) == [number(MANY - 1), number(1)]


def test_requests_cannot_leave_shard(redis: RespClient, key: str) -> None:
    """Scripts, transactions and MOVE are refused if they would reach another shard or database."""
    other, script = next(it for it in KEYS if it != key), "return redis.call(unpack(ARGV))"
    assert b"non local key" in redis("EVAL", script, 1, key, "SET", other, 1)
    assert b"send it separately" in redis("EVAL", script, 1, key, "DBSIZE")
    assert b"does not identify a shard" in redis("EVAL", script, 0, "SET", key, 1)
    assert redis.ask(["MULTI"], ("INCR", key), ("INCR", other), ["EXEC"])[-1].startswith(b"-CROSSSLOT")
    assert redis.ask(["MULTI"], ("SELECT", UNSHARDED), ("INCR", key), ["EXEC"])[-1].startswith(b"-EXECABORT")
    assert b"cannot be moved" in redis("MOVE", key, UNSHARDED)
    assert redis("DBSIZE") == number(0)


def test_flushall_covers_both_kinds(redis: RespClient) -> None:
    """FLUSHALL empties sharded and unsharded databases."""
    assert redis.ask(("SET", "a", 1), ("SELECT", UNSHARDED), ("SET", "a", 1), ["FLUSHALL"]) == [OK] * 4
    assert redis.ask(("GET", "a"), ("SELECT", 0), ("GET", "a")) == [NULL, OK, NULL]


def test_wait_counts_replicas_of_written_shards(cluster: Cluster, key: str) -> None:
    """WAIT reports the lowest count among the shards written, not the number of members."""
    with RespClient(cluster.a.port) as redis:
        redis.ask(("SELECT", REPLICATED), *(("SET", it, 1) for it in KEYS))
        assert redis("WAIT", 1, 0) == number(1)
        assert redis.ask(("SELECT", 0), ("SET", key, 1), ("WAIT", 1, 20)) == [OK, OK, number(0)]


def test_changes_are_reported_on_cluster_port(
    cluster: Cluster, redis: RespClient, routed: RespClient
) -> None:
    """Tracking and keyspace events cover forwarded writes on the cluster port, and are refused on the other."""
    tracking, events = ("CLIENT", "TRACKING", "ON"), ("CONFIG", "SET", "notify-keyspace-events")
    assert all(b"--redis-cluster" in it for it in redis.ask(tracking, (*events, "KA")))
    routed.ask(
        ("HELLO", 3), tracking, (*events, "KA"), ("GET", cluster.local), ("PSUBSCRIBE", "__keyspace@0*")
    )
    with RespClient(cluster.b.port) as other:
        assert other("HINCRBY", cluster.local, "n", 1) == number(1)
    assert split_array(routed.answer()) == [bulk(b"invalidate"), array([bulk(cluster.local.encode())])]
    assert split_array(routed.answer())[-1] == bulk(b"hincrby")
    assert redis(*events, "") == OK


def test_locks_bypass_shards(cluster: Cluster, redis: RespClient) -> None:
    """A declared lock is the same on every port, and is not stored in a shard."""
    wait_until(lambda: redis("SET", "lock:a", "one", "NX", "PX", 600_000) in (OK, NULL), what="the voters")
    with RespClient(cluster.b.cluster_port) as other:
        wait_until(lambda: other("GET", "lock:a") == bulk(b"one"), what="the lock's holder")
    assert redis("DBSIZE") == number(0)


def test_redis_tools_work(cluster: Cluster, redis: RespClient) -> None:
    """`redis-cli -c`, `redis-cli --cluster check` and `redis-benchmark --cluster` accept the cluster."""

    def run(program: str, *arguments: str) -> str:
        command = [require_program(program), "-h", "127.0.0.1", "-p", str(cluster.a.cluster_port), *arguments]
        return subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=True).stdout

    assert run("redis-cli", "-c", "INCR", cluster.remote) == "1\n"
    assert "All 16384 slots covered" in run(
        "redis-cli", "--cluster", "check", f"127.0.0.1:{cluster.a.cluster_port}"
    )
    assert (
        run("redis-benchmark", "--cluster", "-q", "-n", "100", "-c", "4", "-t", "set,get").count("per second")
        == 2
    )


def test_shared_address_is_explained(daemons: Daemons) -> None:
    """Members that advertise one address, as the default does on several machines, name the remedy and never loop."""
    address = f"127.0.0.1:{(port := free_port())}"
    start(daemons, "a", "--redis-cluster", address, "--tag", "ports=yes")
    start_with_ports(daemons, "b", "--redis-cluster-advertise", address)
    create(daemons, "redis")
    with RespClient(port) as client:
        refusals = [it for it in client.ask(*(("GET", key) for key in KEYS), ["DBSIZE"]) if it != NULL]
    assert len(refusals) == 3
    assert all(it.startswith(b"-CLUSTERDOWN") and b"--redis-cluster 0.0.0.0:6380" in it for it in refusals)
    health = daemons.command("health", "--node", "a")
    assert health.returncode and "--redis-cluster-advertise" in health.stdout
    assert f"a, b all advertise {address}" in " ".join(health.stdout.split())


def test_unserved_slots_are_explained(daemons: Daemons) -> None:
    """CLUSTERDOWN says whether the keyspace is unsharded, the primary lacks the port, or no replica is left."""
    port, advertised = free_port(), free_port()
    start(
        daemons,
        "a",
        "--redis-cluster",
        f"127.0.0.1:{port}",
        "--redis-cluster-advertise",
        f"localhost:{advertised}",
    )
    holder = start(daemons, "b", "--tag", "ports=no")
    with RespClient(port) as client:
        assert b"peernode keyspace create redis" in client("GET", "a")
        create(daemons, "redis", on="ports=no")
        assert b"start it with --redis-cluster" in client("GET", "a")
        assert b"cluster_state:fail" in client("CLUSTER", "INFO")
        assert b" localhost:%d@" % advertised in client("CLUSTER", "NODES")
        holder.kill()
        wait_until(lambda: b"no replica of shard" in client("GET", "a"), what="the shard to be unavailable")
        for command in (
            ("DBSIZE",),
            ("SCAN", 0),
            ("KEYS", "*"),
            ("FLUSHALL",),
            ("CLUSTER", "COUNTKEYSINSLOT", 0),
        ):
            assert client(*command).startswith(b"-CLUSTERDOWN"), command
