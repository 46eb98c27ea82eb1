"""Differential test: send the same requests to a node and a real Redis, and compare the reply bytes.

    python -m tests.e2e.redis.differential --answers 100000

Two connections alternate at random, so that one modifies keys that the other watches. The known differences are
listed in docs/reference/redis.md; for those, `replies_match` compares only the reply type.
"""

import argparse
import re
import sys
import tempfile
from pathlib import Path

from ..harness.daemons import daemons_in
from .random_commands import RequestGenerator
from .resp import RespClient, split_array
from .servers import free_port, real_redis

BATCH = 50
"""The number of requests per pipeline."""
TIME_TOLERANCE = 2000
"""The allowed difference between the two servers' TTLs or expiry times, in the unit of the reply."""
TIME_CAP = 10**15
"""TTLs and expiry times above this value are treated as equal."""
TIME_COMMANDS = frozenset(("ttl", "pttl", "expiretime", "pexpiretime"))
UNORDERED = frozenset(("keys", "scan", "smembers", "sunion", "sinter", "sdiff", "spop", "sscan"))
NONDETERMINISTIC = frozenset(("randomkey", "object", "time"))
NUMBER = re.compile(rb":(\d+)\r\n")


def replies_match(request: list[str], ours: bytes, theirs: bytes) -> bool:
    """Return whether two replies are equal, allowing for timing, ordering and random results."""
    if ours == theirs:
        return True
    name = request[0].lower()
    if name in TIME_COMMANDS and (mine := NUMBER.fullmatch(ours)) and (other := NUMBER.fullmatch(theirs)):
        return abs(min(TIME_CAP, int(mine[1])) - min(TIME_CAP, int(other[1]))) <= TIME_TOLERANCE
    if name in UNORDERED and ours[:1] == theirs[:1] and ours[:1] in b"*~":
        return sorted(ours) == sorted(theirs)
    return name in NONDETERMINISTIC and ours[:1] == theirs[:1]


def exec_replies_match(requests: list[list[str]], ours: bytes, theirs: bytes) -> bool:
    """Return whether two EXEC replies match, by applying `replies_match` to each queued request."""
    mine, other = split_array(ours), split_array(theirs)
    return len(mine) == len(other) == len(requests) and all(
        map(replies_match, requests, mine, other, strict=False)
    )


class Comparison:
    """Sends the same random requests to a node and a real Redis, and compares their replies."""

    def __init__(self, ours: int, theirs: int, seed: int, *, protocol: int) -> None:
        self.draw = RequestGenerator(seed)
        self.pairs = [(RespClient(ours), RespClient(theirs)) for _ in range(2)]
        self.queues: list[list[list[str]] | None] = [None, None]
        for pair in self.pairs:
            for server in pair:
                server("HELLO", protocol)
                server("FLUSHALL")

    def run(self, count: int) -> str:
        """Compare `count` replies. Return a description of the first difference, or an empty string."""
        done = 0
        while done < count:
            index = self.draw.rng.randrange(2)
            requests = [self.draw() for _ in range(min(BATCH, count - done))]
            encoded = [[word.encode("latin-1") for word in request] for request in requests]
            ours, theirs = (server.ask(*encoded) for server in self.pairs[index])
            for number, (request, mine, other) in enumerate(zip(requests, ours, theirs, strict=True)):
                if not self._is_same(index, request, mine, other):
                    before = "\n".join(map(repr, requests[max(0, number - 12) : number + 1]))
                    details = f"node:  {mine!r}\nRedis: {other!r}"
                    return f"after {done + number} answers, behind these:\n{before}\n{details}"
            done += len(requests)
        return ""

    def _is_same(self, index: int, request: list[str], ours: bytes, theirs: bytes) -> bool:
        queue = self.queues[index]
        name = request[0].lower()
        if theirs == b"+QUEUED\r\n" and queue is not None:
            queue.append(request)
        elif name == "multi" and theirs == b"+OK\r\n":
            self.queues[index] = []
        elif name in ("exec", "discard", "reset") and theirs[:1] != b"-":
            self.queues[index] = None
            if name == "exec" and queue and theirs[:1] == ours[:1] == b"*" and ours != theirs:
                return exec_replies_match(queue, ours, theirs)
        elif theirs.startswith(b"-EXECABORT"):
            self.queues[index] = None
        return replies_match(request, ours, theirs)

    def close(self) -> None:
        for pair in self.pairs:
            for server in pair:
                server.close()


def compare(ours: int, theirs: int, seed: int, count: int) -> str:
    """Compare `count` replies, half in RESP2 and half in RESP3.

    Return a description of the first difference, or an empty string.
    """
    for protocol in (2, 3):
        comparison = Comparison(ours, theirs, seed, protocol=protocol)
        try:
            if difference := comparison.run(count // 2):
                return f"seed {seed}, RESP{protocol}, {difference}"
        finally:
            comparison.close()
    return ""


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--answers", type=int, default=100_000)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as home,
        daemons_in(Path(home)) as daemons,
        real_redis(Path(home)) as theirs,
    ):
        ours = free_port()
        daemon = daemons("a").start("--redis", f"127.0.0.1:{ours}")
        try:
            difference = compare(ours, theirs, options.seed, options.answers)
        except EOFError, ConnectionError:
            code = daemon.wait()
            difference = f"seed {options.seed}: the node has ended with {code}\n{daemon.log.read_text()}"
    print(difference or f"{options.answers} answers are the same")
    return 1 if difference else 0


if __name__ == "__main__":
    sys.exit(main())
