"""Measures repeated reads of one key through each server's own Python client library."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from importlib import import_module
from importlib.util import find_spec

from peernode import Client, connect_sync

from .measurements import Bench, interleaved
from .results import Table
from .servers import Redis, Server, ServerKind, running

Get = Callable[[str], object]
KEY = "flag"
READS = 100
"""The number of reads between two clock readings."""
NEAR_CACHE_BYTES = 64 << 20
CHANGES = 100
"""The number of writes per round of the invalidation benchmark."""


def near(bench: Bench) -> list[Table]:
    """Measure a hot `get` with and without the near cache, and through redis-py if that is installed."""
    with bench.running() as servers, ExitStack() as stack:
        readers = {name: get for kind, (server,) in servers for name, get in readers_of(kind, server, stack)}
        table = Table("A hot `get` from Python", "us", servers=list(readers))
        row = table.row("one key of 100 bytes")
        for name, get in interleaved(list(readers.items()), bench.rounds, [row]):
            row.add("us", name, read_us(get, bench.seconds))
    return [table, invalidation_delay(bench)]


def invalidation_delay(bench: Bench) -> Table:
    """Measure how long the near cache serves an old value after its own node has received a remote write."""
    kinds = [kind for kind in bench.kinds if not isinstance(kind, Redis)]
    table = Table("A change by another node", "ms", servers=[kind.name for kind in kinds])
    p50, p99 = table.row("shown by `near` after its node has it, p50"), table.row("... p99", "5 at most")
    for kind in kinds:
        with (
            running(kind, bench.directory(), 2) as (server, other),
            connect_sync(server.path, near=NEAR_CACHE_BYTES) as cached,
            connect_sync(other.path) as writer,
        ):
            for _ in range(bench.rounds):
                took_ms = sorted(change_ms(cached, writer, number) for number in range(CHANGES))
                p50.add("ms", kind.name, took_ms[CHANGES // 2])
                p99.add("ms", kind.name, took_ms[CHANGES * 99 // 100])
    return table


def change_ms(cached: Client, writer: Client, number: int) -> float:
    value = str(number).encode()
    writer.put(KEY, value, acks=1)
    begin_s = time.perf_counter()
    while (item := cached.get(KEY)) is None or item.value != value:
        pass
    return (time.perf_counter() - begin_s) * 1000


def readers_of(kind: ServerKind, server: Server, stack: ExitStack) -> Iterator[tuple[str, Get]]:
    if not isinstance(kind, Redis):
        cached = stack.enter_context(connect_sync(server.path, near=NEAR_CACHE_BYTES))
        plain = stack.enter_context(connect_sync(server.path))
        plain.put(KEY, bytes(100))
        yield f"{kind.name} with `near`", cached.get
        yield kind.name, plain.get
    elif find_spec("redis") is not None:
        redis, cache = import_module("redis"), import_module("redis.cache")
        client = stack.enter_context(redis.Redis(unix_socket_path=str(server.path)))
        client.set(KEY, bytes(100))
        yield "redis-py", client.get
        with suppress(redis.ConnectionError):  # redis-py's cache requires Redis 7.4
            options = {"protocol": 3, "cache_config": cache.CacheConfig()}
            caching = stack.enter_context(redis.Redis(unix_socket_path=str(server.path), **options))
            caching.get(KEY)
            yield "redis-py with its cache", caching.get


def read_us(get: Get, seconds: float) -> float:
    get(KEY)
    begin_s, reads = time.perf_counter(), 0
    while (took_s := time.perf_counter() - begin_s) < seconds or not reads:
        for _ in range(READS):
            get(KEY)
        reads += READS
    return took_s / reads * 1e6
