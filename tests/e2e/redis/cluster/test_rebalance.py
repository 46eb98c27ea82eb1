"""Stock Redis clients while shards move."""

import os
import re
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from subprocess import DEVNULL, PIPE, Popen

import pytest

from peernode.frontends.redis.resp.encoder import bulk, number

from ....waiting import DEADLINE_S, wait_until
from ...harness.daemons import Daemons
from ..packages.installed import INSTALL_S_MAX, installed
from ..resp import RespClient
from ..servers import require_program
from .members import KEYS, SHARDS, await_members, await_placement, create, start_with_ports

HERE = Path(__file__).parent
READ_MODIFY_WRITE = "return redis.call('SET', KEYS[1], (redis.call('GET', KEYS[1]) or 0) + 1)"

SERVES_SYNC_LATE = """
import time
from peernode.protocol.antientropy.sender import SyncSender
def on_pull(*arguments, original=SyncSender.on_pull):
    time.sleep(0.2)
    original(*arguments)
SyncSender.on_pull = on_pull
"""


@pytest.mark.timeout(2 * INSTALL_S_MAX + 180)
def test_rebalance_loses_no_increment(daemons: Daemons) -> None:
    """Every INCR and Lua read-modify-write of redis-py and ioredis counts once, on both ports, as shards move."""
    python = [installed("python") / "bin/python", HERE / "redis_py_counter.py"]
    environment = {**os.environ, "NODE_PATH": str(installed("node") / "node_modules")}
    a, b = (start_with_ports(daemons, name) for name in "ab")
    create(daemons, "redis", replicas=2)
    c = start_with_ports(daemons, "c", "--tag", "weight=2")
    await_members(daemons)
    await_placement(daemons, "redis")
    commands = (
        [*python, "RedisCluster", a.cluster_port],
        [*python, "Redis", c.port],
        ["node", HERE / "ioredis_counter.cjs", b.cluster_port],
    )
    with ExitStack() as stack, a.daemon.connect() as admin, RespClient(c.cluster_port) as joiner:
        programs = []
        for command in commands:
            arguments = [*map(str, command), READ_MODIFY_WRITE, *KEYS]
            programs.append(stack.enter_context(Popen(arguments, stdin=PIPE, stdout=PIPE, env=environment)))
            stack.callback(programs[-1].kill)
        assert all(it.stdout and it.stdout.readline() == b"ready\n" for it in programs)
        assert joiner("DBSIZE") == b":0\r\n"
        admin.call("keyspace.rebalance", name="redis")
        wait_until(lambda: re.match(rb":[1-9]", joiner("DBSIZE")), what="the new member to be a primary")
        await_placement(daemons, "redis")
        rounds = sum(int(it.communicate(timeout=DEADLINE_S)[0]) for it in programs)
    counters = [key + kind for key in KEYS for kind in ("incr", "lua")]
    with RespClient(a.port) as client:
        assert {it: client("GET", it) for it in counters} == dict.fromkeys(counters, bulk(b"%d" % rounds))


def test_redis_tools_follow_a_rebalance(daemons: Daemons) -> None:
    """One `redis-cli -c` session and one `redis-benchmark --cluster` run continue while a shard moves.

    Both members serve slots from the start, because redis-benchmark exits if a slot moves to any other master.
    """
    a, b = (start_with_ports(daemons, name) for name in "ab")
    create(daemons, "redis")
    address, rounds = ("-h", "127.0.0.1", "-p", str(a.cluster_port)), count(1)
    load = ("--cluster", "-q", "-c", "2", "-n", "1000000000", "SET", "benchmark:{tag}", "value")
    with (
        Popen([require_program("redis-cli"), *address, "-c"], stdin=PIPE, stdout=PIPE, bufsize=0) as cli,
        Popen([require_program("redis-benchmark"), *address, *load], stdout=DEVNULL) as benchmark,
        RespClient(a.cluster_port) as source,
        RespClient(b.cluster_port) as target,
        b.daemon.connect() as admin,
        ExitStack() as stack,
    ):
        stack.callback(cli.kill)
        stack.callback(benchmark.kill)

        def tools_work() -> bool:
            assert cli.stdin and cli.stdout and benchmark.poll() is None
            cli.stdin.write("".join(f"INCR {key}\n" for key in KEYS).encode())
            replies = (line for line in cli.stdout if not line.startswith(b"-> Redirected"))
            assert [next(replies) for _ in KEYS] == [b"%d\n" % next(rounds)] * len(KEYS)
            return True

        wait_until(lambda: tools_work() and b"benchmark" in target("KEYS", "b*"), what="the benchmark")
        admin.set_tags({"weight": "3"})
        admin.call("keyspace.rebalance", name="redis")
        wait_until(lambda: tools_work() and target("KEYS", "{*").startswith(b"*3"), what="the move")
        await_placement(daemons, "redis")
        # The benchmark writes to the first slot of each master, and that of `a` has moved.
        wait_until(lambda: tools_work() and b"benchmark" in source("KEYS", "b*"), what="its next slot")


def test_first_peer_does_not_interrupt_increments(daemons: Daemons) -> None:
    """INCR waits, and does not fail with LOADING, while a shard's only replica syncs with a new one."""
    a, rounds = start_with_ports(daemons, "a"), count(1)
    with a.daemon.connect() as admin, RespClient(a.port) as client:

        def increment_and_get_state() -> object:
            assert client.ask(*(("INCR", key) for key in KEYS)) == [number(next(rounds))] * len(KEYS)
            return admin.keyspace("redis")["placement"]["state"]

        admin.create_keyspace("redis", shards=SHARDS, replicas=2)
        assert increment_and_get_state() == "degraded"
        start_with_ports(daemons, "b", patch=SERVES_SYNC_LATE)
        wait_until(lambda: increment_and_get_state() == "ok", what="the second replicas")


def test_move_invalidates_tracked_keys(daemons: Daemons) -> None:
    """A member that gives up a shard tells its clients to discard their caches."""
    a = start_with_ports(daemons, "a")
    create(daemons, "redis")
    start_with_ports(daemons, "b")
    await_members(daemons)
    with RespClient(a.cluster_port) as client, a.daemon.connect() as admin:
        client.ask(("HELLO", 3), ("CLIENT", "TRACKING", "ON"), *(("GET", key) for key in KEYS))
        admin.call("keyspace.rebalance", name="redis")
        assert client.answer() == b">2\r\n$10\r\ninvalidate\r\n_\r\n"
