"""Chaos clients that compete for one lock, checked for mutual exclusion and increasing fencing tokens."""

import time
from collections.abc import Iterable, Iterator
from itertools import pairwise
from typing import NamedTuple

from peernode.client import Client, Conflict

from .workload import Worker

NAME = "a"
"""The name of the only lock. With two locks, contention was too low to expose a broken implementation."""

TTL_S = 2.0
HELD_S = 0.3


class LockInterval(NamedTuple):
    """An interval, from `since_s` to `until_s`, during which a client certainly held the lock."""

    fence: int
    holder: str
    requested_s: float
    since_s: float
    until_s: float


class LockWorker(Worker):
    """A chaos client that acquires the lock, holds it briefly, and usually releases it."""

    kind = "locks"

    def __init__(self, *arguments: object) -> None:
        super().__init__(*arguments)  # type: ignore[arg-type]
        self.held: list[LockInterval] = []

    def do_one(self, client: Client, node: str) -> bool:
        if not self.work.locks_enabled.is_set():
            return False
        try:
            self.hold_lock(client, node)
        except Conflict:  # another client holds the lock, which is not an error
            return False
        return True

    def hold_lock(self, client: Client, node: str, wait_s: float = 0.0) -> None:
        """Acquire the lock, hold it briefly, and record the interval. May raise `PeernodeError`."""
        requested_s = time.monotonic()
        lease = client.acquire(NAME, ttl=TTL_S, wait=wait_s)
        since_s = time.monotonic()
        self.work.is_over.wait(self.random.uniform(0, HELD_S))
        until_s = min(time.monotonic(), requested_s + TTL_S)
        self.held.append(
            LockInterval(lease.fence, f"{self.name} through {node}", requested_s, since_s, until_s)
        )
        if self.random.random() < 0.8 and lease.left_s > 0:
            client.release(lease)


def check_locks(held: Iterable[LockInterval]) -> Iterator[str]:
    """Yield a violation for overlapping lock intervals, and for fencing tokens that do not increase."""
    for one, other in pairwise(sorted(held)):
        if one.fence == other.fence or other.since_s < one.requested_s:
            yield f"fences do not grow: {one}, {other}"
        elif max(one.since_s, other.since_s) < min(one.until_s, other.until_s):
            yield f"held by two: {one}, {other}"
