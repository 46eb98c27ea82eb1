"""Measure whether the cost of a command depends on the size of its collection.

    python -m tests.bench.collection_costs [--members 100000]

It compares a large sorted set with one of 1,000 members, and HGETALL of a ten-field hash with release 0.2.0. It
also compares SET, GET and DEL of strings with that release. Costs are the daemon's CPU time per command of one
client, as medians of interleaved rounds. It exits with 1 if a ratio exceeds 2.
"""

import argparse
import tempfile
from collections.abc import Callable
from functools import partial
from itertools import count
from pathlib import Path
from random import Random
from statistics import median

from ..e2e.harness.daemons import Daemon, daemons_in
from ..e2e.redis.resp import RespClient
from ..e2e.redis.servers import free_port
from ..release import SCHEMA_5
from ..release.released import extract_commit, released
from .servers import cpu_s

SMALL, ROUNDS, CALLS, RATIO_MAX = 1000, 15, 200, 2
rng = Random(1)
Case = tuple[Daemon, RespClient, Callable[[], tuple]]


def member(size: int) -> str:
    return f"{rng.randrange(size):030}"


COMMANDS: dict[str, Callable[[int], tuple]] = {
    "ZADD": lambda size: ("ZADD", size, rng.randrange(size), member(size)),
    "ZSCORE": lambda size: ("ZSCORE", size, member(size)),
    "ZRANK": lambda size: ("ZRANK", size, member(size)),
    "ZRANGE 0 9": lambda size: ("ZRANGE", size, 0, 9),
}
"""Builds each measured command for a sorted set of a given size. The size is also the set's key."""


def cost_us(daemon: Daemon, redis: RespClient, request: Callable[[], tuple]) -> float:
    began_s = cpu_s(daemon.pid)
    for _ in range(CALLS):
        reply = redis(*(words := request()))
        assert not reply.startswith((b"-", b"$-1", b"*0")) and (words[0], reply) != ("DEL", b":0\r\n"), reply
    return (cpu_s(daemon.pid) - began_s) / CALLS * 1e6


def compare(name: str, base: Case, case: Case) -> float:
    """Print the median CPU time per command of `base` and of `case`, and return the ratio of `case` to `base`."""
    costs = [(cost_us(*base), cost_us(*case)) for _ in range(ROUNDS)]
    base_us, case_us = map(median, zip(*costs, strict=True))
    print(f"{name:30} {base_us:6.0f} us -> {case_us:6.0f} us  ratio {case_us / base_us:.2f}", flush=True)
    return case_us / base_us


def on_new_keys(name: str, *arguments: str) -> Callable[[], tuple]:
    """Return a request factory that uses a fixed sequence of keys, so GET and DEL find the keys SET wrote."""
    numbers = count()
    return lambda: (name, f"string{next(numbers)}", *arguments)


def load(redis: RespClient, size: int) -> None:
    for first in range(0, size, 1000):
        numbers = range(first, min(size, first + 1000))
        redis("ZADD", size, *(word for it in numbers for word in (rng.randrange(size), f"{it:030}")))
    assert redis("ZCARD", size) == b":%d\r\n" % size


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--members", type=int, default=100_000)
    large = parser.parse_args().members
    with tempfile.TemporaryDirectory() as home, daemons_in(Path(home)) as daemons:
        port, old_port, code = free_port(), free_port(), Path(home) / "code"
        extract_commit(SCHEMA_5, code, "peernode", "protocol")
        with released(str(code)):
            old = daemons("old", "old").start("--redis", str(old_port))
        node = daemons("new").start("--redis", str(port))
        with RespClient(port) as redis, RespClient(old_port) as old_redis:
            for client in (redis, old_redis):
                client("HSET", "session", *(word for it in range(10) for word in (f"field{it}", "x" * 30)))
            session = partial(tuple, ("HGETALL", "session"))
            ratios = [compare("HGETALL, 0.2.0 -> today", (old, old_redis, session), (node, redis, session))]
            for words in (("SET", "x" * 30), ("GET",), ("DEL",)):
                cases = (old, old_redis, on_new_keys(*words)), (node, redis, on_new_keys(*words))
                ratios.append(compare(f"{words[0]}, 0.2.0 -> today", *cases))
            for size in (SMALL, large):
                load(redis, size)
            for name, make in COMMANDS.items():
                cases = (node, redis, partial(make, SMALL)), (node, redis, partial(make, large))
                ratios.append(compare(f"{name}, {SMALL} -> {large}", *cases))
    return 1 if max(ratios) > RATIO_MAX else 0


if __name__ == "__main__":
    raise SystemExit(main())
