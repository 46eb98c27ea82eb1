"""Scripts, transactions and commands that exceed their time are stopped and leave nothing behind."""

import pytest

from peernode.limits import REQUEST_CPU_S_MAX, REQUEST_SLOWDOWN_MAX

from ...waiting import wait_until
from ..harness.daemons import Daemons
from ..harness.patched_daemon import patched
from .resp import RespClient, split_array
from .servers import free_port
from .silence import RECORDS_SILENCE, assert_never_silent

KILLED = b"-ERR Script killed by user with SCRIPT KILL..."
ABORTED = b"-EXECABORT Transaction discarded because of: "
LONGEST_SCRIPT_S = 10 * REQUEST_CPU_S_MAX * REQUEST_SLOWDOWN_MAX
"""Guards against a hang: the real time that the largest CPU budget lasts if the daemon gets a tenth of a core."""
LITTLE_TIME = """
from peernode import limits
limits.REQUEST_CPU_S = 0.02
limits.REQUEST_CPU_S_MAX = 0.02
"""
MUCH_TIME = """
from peernode import limits
limits.REQUEST_CPU_S = limits.REQUEST_CPU_S_MAX = 60
"""
SMALL_QUEUE = """
from peernode.protocol import limits
limits.STAGED_BYTES_MAX = 4 << 20
"""
SLOW_MACHINE = """
import time
from peernode.frontends.redis import request_budget
request_budget.thread_time = lambda: 8 * time.thread_time()
request_budget.monotonic = lambda: 100 * time.monotonic()
request_budget.REQUEST_SLOWDOWN_MAX *= 8  # the real machine may be slow too, and the two factors multiply
"""
"""A patch that makes the CPU appear eight times slower to the request budget, and mostly busy elsewhere."""
BEFORE = [
    ("MSET", "text", "old", "gone", "old", "moved", "old"),
    ("INCRBY", "count", 5),
    ("HSET", "hash", "a", 1, "b", 2),
    ("SADD", "set", "a", "b"),
    ("ZADD", "zset", 1, "a", 2, "b"),
]
WRITES = [
    ("SET", "text", "new"),
    ("SET", "new", "new"),
    ("DEL", "gone"),
    ("RENAME", "moved", "target"),
    ("INCR", "count"),
    ("SET", "count", 100),
    ("INCR", "new count"),
    ("HSET", "hash", "a", 7, "c", 3),
    ("HDEL", "hash", "b"),
    ("EXPIRE", "hash", 1000),
    ("HSET", "new hash", "a", 1),
    ("DEL", "set"),
    ("SADD", "set", "c"),
    ("ZADD", "zset", 3, "a", 0, "c"),
    ("ZREM", "zset", "b"),
    ("PUBLISH", "news", "stopped"),
]
READS = [
    ("KEYS", "*"),
    ("DBSIZE",),
    ("MGET", "text", "new", "gone", "moved", "target", "count", "new count"),
    ("HMGET", "hash", "a", "b", "c"),
    ("HLEN", "hash"),
    ("TTL", "hash"),
    ("HGETALL", "new hash"),
    ("SMISMEMBER", "set", "a", "b", "c"),
    ("SCARD", "set"),
    ("ZRANGE", "zset", 0, -1, "WITHSCORES"),
]
AS_LUA = " ".join(f"redis.call{tuple(map(str, request))}" for request in WRITES)
STOPPED = {
    "script": [("EVAL", f"{AS_LUA} while true do end", 0)],
    "script in a transaction": [("MULTI",), ("EVAL", f"{AS_LUA} while true do end", 0), ("EXEC",)],
    "transaction": [
        ("MULTI",),
        *WRITES,
        ("SELECT", 1),
        ("SUBSCRIBE", "x"),
        *[("COMMAND",)] * 5000,
        ("EXEC",),
    ],
}


@pytest.mark.parametrize("how", STOPPED)
def test_a_stopped_request_leaves_nothing(two: tuple[int, int], how: str) -> None:
    """A stopped script or transaction leaves no writes on either node, and publishes no messages or events.

    The other commands in its pipeline take effect.
    """
    with RespClient(two[0], 60) as client, RespClient(two[0]) as listener, RespClient(two[1]) as other:
        client("CONFIG", "SET", "notify-keyspace-events", "EA")
        client.ask(*BEFORE)
        before = client.ask(*READS)
        listener("PSUBSCRIBE", "*")
        *_, stopped, count = client.ask(("SET", "text", "old"), *STOPPED[how], ("INCRBY", "count", 0))
        assert (ABORTED if how == "transaction" else KILLED) in stopped
        assert (count, client.ask(*READS)) == (b":5\r\n", before)
        client("PUBLISH", "news", "end")
        events = [b" ".join(it.split()[1] for it in split_array(listener.answer())[2:]) for _ in range(3)]
        assert events == [b"__keyevent@0__:set text", b"__keyevent@0__:incrby count", b"news end"]
        wait_until(lambda: other.ask(*READS) == before, what="the other node to have the same")
        other("HSET", "hash", "d", 4)
        wait_until(lambda: client("HEXISTS", "hash", "d") == b":1\r\n", what="the other node's write")
        assert client("HMGET", "hash", "a", "b", "c") == before[3]


def test_the_time_limit_holds_within_one_command(daemons: Daemons) -> None:
    """One long command is stopped, whether a script, a transaction or the client sends it."""
    port, keys = free_port(), [f"key:{number}" for number in range(20_000)]
    daemons("a").start("--redis", f"127.0.0.1:{port}", prefix=patched(LITTLE_TIME))
    with RespClient(port, 60) as client:
        assert set(client.ask(*(("SET", key, "") for key in keys))) == {b"+OK\r\n"}
        assert client("EVAL", "return redis.pcall('flushall')", 0).startswith(KILLED)
        assert client.ask(("MULTI",), ("FLUSHDB",), ("EXEC",))[-1].startswith(ABORTED)
        assert client("DEL", *keys).startswith(b"-ERR the command was stopped and has changed nothing")
        assert len(split_array(client("KEYS", "*"))) == len(keys)


def test_only_a_request_of_several_writes_is_too_large_for_the_write_queue(daemons: Daemons) -> None:
    """A single command that exceeds the write queue succeeds, although it is written in batches.

    A transaction that exceeds the queue fails with advice to split it, because a retry could not succeed.
    """
    port, value = free_port(), "x" * 4000
    daemons("a").start("--redis", f"127.0.0.1:{port}", prefix=patched(SMALL_QUEUE))
    with RespClient(port, 60) as client:
        for first in range(0, 2000, 200):
            client("HSET", "hash", *(word for name in range(first, first + 200) for word in (name, value)))
        assert client.ask(("COPY", "hash", "copy"), ("HLEN", "copy")) == [b":1\r\n", b":2000\r\n"]
        too_much = b"at most 4 MiB may wait for the disk; split it into smaller requests"
        for writes in [("COPY", "hash", "new"), ("DEL", "hash")], [("SET", "new", value)] * 2000:
            reply = client.ask(("MULTI",), *writes, ("EXEC",))[-1]
            assert reply.startswith(ABORTED) and too_much in reply
            assert client("SET", "copy", "") == b"+OK\r\n"
        assert (client("EXISTS", "new"), client("HLEN", "hash")) == (b":0\r\n", b":2000\r\n")


@pytest.mark.long
@pytest.mark.parametrize("machine", ["", SLOW_MACHINE], ids=["this machine", "a slow machine"])
@pytest.mark.timeout(2 * LONGEST_SCRIPT_S)
@pytest.mark.fresh_interpreter  # a fork would spend some of the CPU budget on copying pages
def test_a_script_deletes_10000_tagged_keys(daemons: Daemons, machine: str) -> None:
    """A script that deletes 10,000 keys one by one finishes, and the node keeps sending to its peer."""
    port, keys = free_port(), [f"page:{number}" for number in range(10_000)]
    a = daemons("a").start("--redis", f"127.0.0.1:{port}", prefix=patched(machine + RECORDS_SILENCE))
    daemons("b").start("--seed", a.address)
    daemons.await_links()
    script = """
        local keys = redis.call('smembers', KEYS[1])
        for _, key in ipairs(keys) do redis.call('del', key) end
        redis.call('del', KEYS[1])
        return #keys"""
    with RespClient(port, LONGEST_SCRIPT_S) as client:
        client.ask(*(("SET", key, "") for key in keys), ("SADD", "tag", *keys))
        assert client("EVAL", script, 1, "tag") == b":10000\r\n"
        assert client("EVAL", "for i = 1, 1e9 do redis.call('set', i, i) end", 0).startswith(KILLED)
        assert client("KEYS", "*") == b"*0\r\n"
    assert_never_silent(a)


def test_a_script_that_runs_out_of_memory_inside_a_call_is_stopped(daemons: Daemons) -> None:
    """Running out of Lua memory while Python builds or returns a result stops the script without a deadlock."""
    daemons("a").start("--redis", str(port := free_port()), prefix=patched(MUCH_TIME))
    fill = "local t, s = {}, string.rep('x', 65536) for i = 1, 900 do t[i] = i .. s end"
    with RespClient(port) as redis:
        redis("SADD", "set", *range(2000))
        for call in ("redis.call('SMEMBERS', 'set')", "cjson.decode('[[1], [2]]')", "cmsgpack.pack(i, s)"):
            reply = redis("EVAL", f"{fill} for i = 901, 1e9 do t[i] = {call} end", 0)
            assert b"the script needs more than 64 MiB of memory" in reply, call
        assert redis("EVAL", "return redis.call('SCARD', 'set')", 0) == b":2000\r\n"
