"""The largest request of each command on collections, for memory_cap.py.

One collection grows through three sizes: the largest that one command can copy or return, the largest whose index
fits into memory, and one beyond that. At each size every command is sent alone, and many times in a transaction and
in a script. It must be served, or refused with a message that names a limit.
"""

import re
from typing import NamedTuple

from peernode.limits import REPLY_BYTES_MAX
from peernode.protocol.limits import (
    COLLECTION_CACHE_BYTES_MAX,
    COMMAND_ROWS_MAX,
    INDEXED_MEMBER_BYTES,
    RANKED_MEMBER_BYTES,
)

from .resp import RespClient

KEY, ALL, REPEATS = "k", 10_000_000, 40
"""REPEATS copies of the largest reply are more than 1 GiB."""
WIDTHS = {"short": 8, "medium": 1600, "long": 250_000}
"""Bytes in one member. At the medium width, the limits on rows and on replies are reached together."""
LIMIT_NAMED = re.compile(
    rb"larger than \d+ MiB|more than \d+ MiB|at most \d+ |its CPU time|replies unread|cannot keep up"
)
SCRIPT = """
local replies, width = {}, #ARGV / %d
for first = 1, #ARGV, width do replies[#replies + 1] = redis.call(unpack(ARGV, first, first + width - 1)) end
return replies
"""


class Commands(NamedTuple):
    """Requests in which `k` is the collection and `target` is another key."""

    reads: str
    copies: str
    removals: str


COMMANDS = {
    "hash": Commands(
        f"HLEN k, HGETALL k, HKEYS k, HVALS k, HRANDFIELD k {ALL} WITHVALUES, HSCAN k 0 COUNT {ALL}",
        "COPY k target REPLACE",
        "RENAME k target, RENAMENX k target, MOVE k 1",
    ),
    "set": Commands(
        f"SCARD k, SMEMBERS k, SRANDMEMBER k {ALL}, SSCAN k 0 COUNT {ALL}, SUNION k k, SINTER k k, SDIFF k none, "
        "SINTERCARD 2 k k",
        "SUNIONSTORE target k k, SINTERSTORE target k k, SDIFFSTORE target k none",
        f"SPOP k {ALL}",
    ),
    "zset": Commands(
        "ZCARD k, ZRANK k none, ZREVRANK k none, ZCOUNT k -inf +inf, ZLEXCOUNT k - +, ZRANGE k 0 -1 WITHSCORES, "
        "ZREVRANGE k 0 -1, ZRANGEBYSCORE k -inf +inf, ZREVRANGEBYSCORE k +inf -inf, ZRANGEBYLEX k - +, "
        f"ZREVRANGEBYLEX k + -, ZRANDMEMBER k {ALL} WITHSCORES, ZSCAN k 0 COUNT {ALL}, ZUNION 2 k k WITHSCORES, "
        "ZINTER 2 k k WITHSCORES, ZDIFF 2 k none WITHSCORES, ZINTERCARD 2 k k",
        "ZRANGESTORE target k 0 -1, ZUNIONSTORE target 2 k k, ZINTERSTORE target 2 k k, ZDIFFSTORE target 2 k none",
        f"ZPOPMIN k {ALL}, ZPOPMAX k {ALL}, ZMPOP 1 k MIN COUNT {ALL}, ZREMRANGEBYRANK k 0 -1, "
        "ZREMRANGEBYSCORE k -inf +inf, ZREMRANGEBYLEX k - +",
    ),
}


def requests(text: str) -> list[list[str]]:
    return [request.split() for request in text.split(", ")]


class Collection:
    """The collection under `KEY`, whose members all have one width."""

    def __init__(self, redis: RespClient, kind: str, width: int) -> None:
        self._redis, self._kind, self._width = redis, kind, width
        self._count = 0

    def sizes(self) -> tuple[int, int, int]:
        overhead = INDEXED_MEMBER_BYTES + RANKED_MEMBER_BYTES * (self._kind == "zset") + 8
        indexed = (COLLECTION_CACHE_BYTES_MAX - 10_000) // (self._width + overhead)
        return min(COMMAND_ROWS_MAX, REPLY_BYTES_MAX // (self._width + 40)), indexed, indexed * 21 // 20

    def grow(self, count: int) -> None:
        batch = max(1, min(2000, 500_000 // self._width))
        for first in range(self._count, count, batch):
            numbers = range(first, min(count, first + batch))
            words = (word for number in numbers for word in self._words(number))
            assert self._redis(
                f"{self._kind[0]}SET" if self._kind == "hash" else f"{self._kind[0]}ADD", KEY, *words
            ) == b":%d\r\n" % len(numbers)
        self._count = count

    def _words(self, number: int) -> tuple[bytes, ...]:
        member = (b"%07d" % number).ljust(self._width, b"x")
        return {"hash": (member[:7], member), "set": (member,), "zset": (b"1", member)}[self._kind]

    def _repeating(self) -> list[list[str | bytes]]:
        """The requests that return one member many times."""
        name, letter = self._words(0)[self._kind == "zset"], self._kind[0]
        random = {
            "h": "HRANDFIELD k -100000 WITHVALUES",
            "s": "SRANDMEMBER k -100000",
            "z": "ZRANDMEMBER k -100000",
        }
        return [[*random[letter].split()], *([["HMGET", KEY, *[name] * 5000]] if letter == "h" else [])]

    def read(self, *, must_be_served: bool) -> None:
        for request in requests(COMMANDS[self._kind].reads):
            assert self.is_served(request) or not must_be_served, request
            self._repeat(request)
        for repeating in self._repeating():
            self.is_served(repeating)

    def copy(self, *, must_be_served: bool) -> None:
        for request in requests(COMMANDS[self._kind].copies):
            assert self.is_served(request) or not must_be_served, request
            self._repeat(request)
            self._redis("DEL", "target", *(f"target{number}" for number in range(REPEATS)))

    def remove(self) -> None:
        """Send each command that empties the collection, and fill it again if that was served."""
        for request in requests(COMMANDS[self._kind].removals):
            if self.is_served(request):
                self._redis("DEL", "target")
                count, self._count = self._count, 0
                self.grow(count)

    def _repeat(self, request: list[str]) -> None:
        repeats = [[f"{it}{number}" if it == "target" else it for it in request] for number in range(REPEATS)]
        self.is_served(["MULTI"], *repeats, ["EXEC"])
        self.is_served(["EVAL", SCRIPT % REPEATS, 1, KEY, *(word for it in repeats for word in it)])

    def is_served(self, *sent: list) -> bool:
        """Send requests, and return whether the last one succeeded. An error must name a limit."""
        reply = self._redis.ask(*sent)[-1]
        assert len(reply) <= REPLY_BYTES_MAX, sent[-1][:4]
        assert not reply.startswith(b"-") or LIMIT_NAMED.search(reply), (sent[-1][:4], reply)
        return not reply.startswith(b"-")
