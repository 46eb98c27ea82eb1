"""Fuzz test: no arguments to a Redis command or to a third-party Lua script may crash a node."""

from random import Random

import pytest

from ...harness.daemons import Daemons
from ..resp import RespClient
from ..servers import free_port
from .installed import INSTALL_S_MAX, installed

COMMANDS = """
    SUBSCRIBE UNSUBSCRIBE PSUBSCRIBE PUNSUBSCRIBE SSUBSCRIBE SUNSUBSCRIBE PUBLISH SPUBLISH PUBSUB CLIENT
    CONFIG EVAL EVALSHA SCRIPT FCALL HSET HMSET HSETNX HGET HMGET HDEL HGETALL HLEN HINCRBY HINCRBYFLOAT
    HSCAN PEERNODE SET GET DEL MULTI EXEC DISCARD EXPIRE PTTL RENAME COPY INCR RESET HELLO
    SADD SREM SPOP SRANDMEMBER SUNIONSTORE SSCAN ZADD ZRANGE ZINCRBY ZPOPMIN ZRANK ZRANDMEMBER ZRANGESTORE ZSCAN
"""
WORDS = (
    b"NX PX EX ON OFF BCAST OPTIN OPTOUT NOLOOP PREFIX REDIRECT TRACKING CACHING YES TRACKINGINFO GETREDIR SET KEA "
    b"notify-keyspace-events NUMSUB CHANNELS NUMPAT LOAD EXISTS FLUSH FENCE MATCH COUNT"
)
VALUES = [
    *(
        b"",
        b"a",
        b"b",
        b"lock:a",
        b"lock:b",
        b"0",
        b"1",
        b"2",
        b"-1",
        b"1.5",
        b"nan",
        b"inf",
        b"1000",
        b"*",
        b"[",
        b"%41",
    ),
    *(b"9223372036854775807", b"-9223372036854775808", b"99999999999999999999", b"\xff\x00\n", b"x" * 1100),
    *(
        b"\xff" + kind + b"\xa9\x1d\x83" + rest
        for kind in (b"hash", b"sets", b"zset")
        for rest in (b"", b"\x81\xa1a\x92", b"\x81\xc4\x01a\x92\x01\xc4\x01b", b"\xc1")
    ),
]
REQUESTS = 4000


def draw(rng: Random, scripts: list[bytes]) -> list[bytes]:
    if rng.random() < 0.4:
        arguments = [rng.choice(VALUES) for _ in range(rng.randrange(6))]
        return [b"EVAL", rng.choice(scripts), rng.choice((b"0", b"1", b"2", b"3")), *arguments]
    words = [rng.choice((*VALUES, *WORDS.split())) for _ in range(rng.randrange(6))]
    return [rng.choice(COMMANDS.split()).encode(), *words]


@pytest.mark.long
@pytest.mark.timeout(INSTALL_S_MAX + 120)
@pytest.mark.parametrize("seed", [1, 2])
def test_random_arguments_do_not_crash_the_node(daemons: Daemons, seed: int) -> None:
    """Every random request gets a reply, possibly an error, and the node keeps running."""
    scripts = [path.read_bytes() for path in sorted(installed("python").glob("lib/**/*.lua"))]
    assert scripts
    port, rng = free_port(), Random(seed)
    node = daemons("n1").start("--redis", f"127.0.0.1:{port}", "--redis-locks", "lock:*")
    with RespClient(port) as client:
        for number in range(REQUESTS):
            request = draw(rng, scripts)
            try:
                client(*request)
            except EOFError, OSError:
                pytest.fail(f"request {number} has no answer: {request}\n{node.log.read_text()[-3000:]}")
