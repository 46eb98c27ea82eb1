"""Differential tests: a node and a real Redis give the same replies to the same requests."""

import re
from random import Random

import pytest

from .differential import compare
from .resp import RespClient


@pytest.mark.parametrize("seed", [1, 2])
def test_replies_match_redis(port: int, real: int, seed: int) -> None:
    """The replies to 1,000 random commands and scripts match those of Redis, in RESP2 and RESP3."""
    assert not compare(port, real, seed, count=1000)


@pytest.mark.parametrize("protocol", [2, 3])
def test_pipelined_gets_match_redis(port: int, real: int, protocol: int) -> None:
    """Pipelined GETs give the same replies and statistics as in Redis.

    The keys have various types, and are either durable or just written.
    """
    writes = [
        *(("SET", key, value) for key, value in {"a": "1", "a\r\n$1": "x", "big": "x" * 70_000}.items()),
        *(("SET", "empty", ""), ("SET", "timed", "t", "EX", 1000), ("SET", "gone", "g"), ("DEL", "gone")),
        *(("INCR", "count"), ("INCR", "limit"), ("EXPIRE", "limit", 1000), ("HSET", "hash", "f", "v")),
    ]
    keys, rng = ["never", *sorted({it[1] for it in writes})], Random(protocol)
    rows = [[("GET", key) for key in rng.choices(keys, k=length)] for length in (1, 2, 3, 5, 8, 200) * 4]
    rows += [[*rows[4], ("SET", "a", "2"), ("GET", "never"), ("GET", "a")], [("MULTI",), *rows[3], ("EXEC",)]]
    results = []
    for it in (port, real):
        with RespClient(it) as client:
            client.ask(("HELLO", protocol), ("SELECT", 9), ("FLUSHDB",), *writes)
            client("CONFIG", "RESETSTAT")
            answers = [client.ask(*row) for row in rows]
            results.append(
                (answers, re.findall(rb"keyspace_misses:\d+|get:calls=\d+", client("INFO", "all")))
            )
    assert results[0] == results[1]
