"""Tests that the shortcuts for counters and collections change no reply on the Redis port."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from ..harness.daemons import Daemon, Daemons, daemons_in
from ..harness.patched_daemon import patched
from .differential import Comparison
from .random_commands import REQUESTS, RequestGenerator
from .servers import free_port

SWITCHES = {
    "CounterSums.is_enabled": "protocol.kv.counters.sums",
    "CollectionCache.skips_updates": "protocol.collections.cache",
    "CollectionWriter.skips_headers": "protocol.collections.writer",
    "StoreDigests.skips_replaced": "protocol.replica.digests",
    "RedisDatabase.skips_reads": "frontends.redis.database",
    "Runtime.defers_deadline": "runtime.runtime",
}
"""The module of each switch."""
AS_AFTER_THE_FIRST_SCAN = """
from peernode.protocol.collections.maintenance_scheduler import RepairQueue
RepairQueue.may_need_repair = RepairQueue.is_queued
"""
FREQUENT = (
    *("INCR", "INCR", "INCRBY", "DECRBY", "GET", "SET", "DEL", "EXPIRE", "PERSIST", "TTL", "TYPE"),
    *("HSET", "HDEL", "HGETALL", "SADD", "SREM", "SMOVE", "SMEMBERS", "ZADD", "ZADD", "ZREM", "ZRANGE"),
)


class CountersAndCollections(RequestGenerator):
    """Draws mostly the commands that have shortcuts, and otherwise any command."""

    def __call__(self) -> list[str]:
        name = self.rng.choice(FREQUENT)
        return [name, *REQUESTS[name](self)] if self.rng.random() < 0.8 else super().__call__()


def start(daemon: Daemon, code: str = "") -> int:
    port = free_port()
    daemon.start("--redis", str(port), prefix=patched(AS_AFTER_THE_FIRST_SCAN + code))
    return port


@pytest.fixture(scope="module")
def with_shortcuts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with daemons_in(tmp_path_factory.mktemp("node")) as daemons:
        yield start(daemons("on"))


@pytest.mark.long
@pytest.mark.parametrize("switch", SWITCHES)
def test_replies_do_not_depend_on_a_shortcut(daemons: Daemons, with_shortcuts: int, switch: str) -> None:
    """A seeded sequence of pipelined commands gets the same replies from nodes with and without a shortcut."""
    code = f"from peernode.{SWITCHES[switch]} import {switch.partition('.')[0]}\n{switch} = False"
    seed = list(SWITCHES).index(switch)

    with closing(Comparison(with_shortcuts, start(daemons("off"), code), seed, protocol=2)) as comparison:
        comparison.draw = CountersAndCollections(seed)
        assert not comparison.run(3000 if switch.endswith("reads") else 1000)
