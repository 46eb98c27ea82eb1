"""Clients with a near cache, and a check that their reads never go backwards."""

from collections import defaultdict
from random import Random

import peernode
from peernode.client import Client

from ...waiting import DEADLINE_S
from ..harness.daemons import Daemon

NEAR_BYTES = 1 << 20


class Stale(AssertionError):
    """A read returned a value older than a state that its connection had already seen."""


def near(daemon: Daemon, timeout_s: float = DEADLINE_S, *, old: bool = False) -> Client:
    return peernode.connect_sync(
        daemon.directory / "sock", timeout_s=timeout_s, near=NEAR_BYTES, near_old=old
    )


class MonotonicReadChecker:
    """Tracks, for each key on a shared connection, the highest value seen and the lowest still allowed."""

    def __init__(self) -> None:
        self._highest: dict[str, int] = defaultdict(int)
        self._lowest: dict[str, int] = defaultdict(int)

    def check(self, node: Client, key: str) -> None:
        """Read a key from the daemon and then through the cache. Raise `Stale` if its value goes backwards."""
        lowest, gone = self._lowest[key], self._highest[key] + 1
        (fresh,) = node.get_many([key])
        lowest = max(lowest, gone if fresh is None else int(fresh.value))
        self._lowest[key] = max(self._lowest[key], lowest)
        for _ in range(3):
            cached = node.get(key)
            if cached is not None:
                if int(cached.value) < lowest:
                    raise Stale(f"{key}: {cached.value!r} after {lowest}")
                lowest = int(cached.value)
                self._highest[key] = max(self._highest[key], lowest)


def write(node: Client, key: str, number: int, random: Random) -> None:
    """Delete `key` or set it to `number`, with random options. Callers pass strictly increasing numbers."""
    match random.randrange(5):
        case 0:
            node.delete(key)
        case 1:
            node.put(key, str(number), ttl=random.choice([0.02, 0.1]))
        case 2:
            node.put(key, str(number), durability="memory")
        case _:
            node.put(key, str(number))
