"""Ways to keep one number in Redis keys, such that a write which applies late does not simply lose.

Each shape has the keys to watch, the command that reads them, and the commands that replace one number by another.
The number is the sum of all that the read returns, or None if that is nothing.
"""

from collections.abc import Callable
from typing import NamedTuple


class Shape(NamedTuple):
    keys: Callable[[str], list[str]]
    read: str
    swap: Callable[[str, int | None, int], list[tuple]]


SHAPES = {
    "set": Shape(
        lambda key: [key], "SMEMBERS", lambda key, old, new: [("SREM", key, old), ("SADD", key, new)]
    ),
    "hash": Shape(
        lambda key: [key],
        "HVALS",
        lambda key, old, new: [("DEL", key), ("HSET", key, new, new), ("EXPIRE", key, 3600)],
    ),
    "counter": Shape(lambda key: [key], "MGET", lambda key, old, new: [("INCRBY", key, new - (old or 0))]),
    "two keys": Shape(
        lambda key: [f"{key}/0", f"{key}/1"],
        "MGET",
        lambda key, old, new: [("INCRBYFLOAT", f"{key}/{new % 2}", new - (old or 0))],
    ),
}


def number_in(reply: bytes) -> int | None:
    numbers = [int(line) for line in reply.split() if line[:1] not in b"*$"]
    return sum(numbers) if numbers else None
