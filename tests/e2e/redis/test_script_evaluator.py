"""The daemon's evaluator saves round trips to the Lua worker, and changes nothing else."""

from collections.abc import Iterator

import pytest

from peernode.frontends.redis.lua.evaluator import DATA_BYTES_MAX

from ..harness.daemons import daemons_in
from .random_scripts import CountingNode, compare
from .resp import RespClient
from .script_errors import KILLED

Nodes = tuple[CountingNode, CountingNode]

COMMON_SCRIPTS = (
    "local n = redis.call('INCR', KEYS[1]) if n == 1 then redis.call('EXPIRE', KEYS[1], 600) end return n",
    """if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end
    return redis.call('set', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2] * 1000)""",
    """local bucket, now = redis.call('hmget', KEYS[1], 'tokens', 'at'), tonumber(ARGV[2])
    local tokens = math.min(2, (tonumber(bucket[1]) or 2) + math.floor((now - (bucket[2] or now)) / 10))
    local is_allowed = tokens >= 1
    if is_allowed then redis.call('hset', KEYS[1], 'tokens', tokens - 1, 'at', now) end
    return {is_allowed, tokens}""",
    """redis.call('zremrangebyscore', KEYS[1], 0, ARGV[2] - 3)
    if redis.call('zcard', KEYS[1]) >= 2 then return 0 end
    return redis.call('zadd', KEYS[1], ARGV[2], ARGV[1] .. ':' .. ARGV[2])""",
)
"""A fixed window, a lock, a token bucket and a sliding window."""


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Nodes]:
    """A node with the evaluator, and one without."""
    directory = tmp_path_factory.mktemp("nodes")
    with daemons_in(directory) as daemons:
        yield (
            CountingNode(daemons, directory, evaluates=True),
            CountingNode(daemons, directory, evaluates=False),
        )


def run_counted(node: CountingNode, script: str, *arguments: str) -> tuple[bytes, bytes, int]:
    """Run a script on an empty node. Return its reply, the value of the key `n`, and the number of round trips."""
    with RespClient(node.port) as redis:
        redis.ask(("FLUSHALL",), ("SCRIPT", "LOAD", script), ("EVAL", script, 0, *arguments), ("FLUSHALL",))
        before = node.round_trips
        return redis("EVAL", script, 0, *arguments), redis("GET", "n"), node.round_trips - before


def test_common_scripts_need_no_round_trip(nodes: Nodes, real: int) -> None:
    """Locks and rate limiters reply as in Redis, and need the worker only to be compiled."""
    node = nodes[0]
    requests = [
        ("EVAL", script, 1, f"key:{number}", "token", now)
        for number, script in enumerate(COMMON_SCRIPTS)
        for now in (60, 61, 62, 63, 75, 76)
    ]
    with RespClient(node.port) as ours, RespClient(real) as theirs:
        ours.ask(*(("SCRIPT", "LOAD", script) for script in COMMON_SCRIPTS))
        before = node.round_trips
        assert ours.ask(*requests) == theirs.ask(*requests)
        assert node.round_trips == before


@pytest.mark.parametrize("seed", [0, 1])
def test_random_scripts_behave_as_in_lua(nodes: Nodes, seed: int) -> None:
    """Replies, errors, data and statistics are the same with and without the evaluator, in RESP2 and RESP3."""
    before = [node.round_trips for node in nodes]
    compare(*nodes, seed, count=200)
    on, off = (node.round_trips - it for node, it in zip(nodes, before, strict=True))
    assert on < off / 2


@pytest.mark.parametrize(
    "rest",
    [
        "return cjson.encode({n})",
        "return n + {}",
        "redis.call('hget', 'n', 'field')",
        "local s = ARGV[1] " + "s = s .. s " * 12 + "return #s",
        "local t = {n} " + "t = {t, t} " * 3 + "return t",
    ],
    ids=["library", "type error", "failed command", "long string", "nested tables"],
)
def test_commands_run_once_if_the_evaluator_gives_up(nodes: Nodes, rest: str) -> None:
    """Lua gets the replies to the commands that have already run, in the one message that starts the script."""
    script = f"redis.call('incr', 'n')\nlocal n = redis.call('incr', 'n')\n{rest}"
    on, off = (run_counted(node, script, "x" * 100) for node in nodes)
    assert on == (off[0], b"$1\r\n2\r\n", 1)


@pytest.mark.parametrize(
    "rest", ["local s = 'x' " + "s = s .. s " * 40, "while true do end"], ids=["memory", "time"]
)
def test_limits_roll_back_the_commands_of_the_evaluator(nodes: Nodes, rest: str) -> None:
    """A script that exceeds a limit in the worker also loses the writes that it made in the daemon."""
    reply, value, _ = run_counted(nodes[0], f"redis.call('incr', 'n') {rest}")
    assert (reply[: len(KILLED)], value) == (KILLED, b"$-1\r\n")


@pytest.mark.parametrize(
    "script",
    [
        "return #ARGV[1] + #ARGV[2]",
        "redis.call('set', 'k', ARGV[1]) return 1",
        "redis.call('setrange', 'k', #ARGV[1], 'x') return #redis.call('get', 'k')",
    ],
    ids=["arguments", "command", "reply"],
)
def test_large_data_is_left_to_the_worker(nodes: Nodes, script: str) -> None:
    """The memory that a script can take in the daemon is bounded, wherever its data comes from."""
    half = "x" * (DATA_BYTES_MAX // 2)
    on, off = (run_counted(node, script, half, half if "ARGV[2]" in script else "") for node in nodes)
    assert on[0] == off[0]
    assert on[2] > 0
