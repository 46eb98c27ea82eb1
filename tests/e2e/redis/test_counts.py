"""Counters of Redis clients on two nodes at once."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from ...waiting import wait_until
from ..ageing import Site
from ..daemons import Daemons
from .resp import Raw

COUNTS = 1000


def number_in(answer: bytes) -> int:
    return 0 if answer == b"$-1\r\n" else int(answer.split()[1])


def test_each_count_is_handed_out_once(daemons: Daemons) -> None:
    """By GETSET and GETDEL on each node in turn, while both count."""

    def count(redis: Raw) -> None:
        with Raw(redis.sock.getpeername()[1]) as own:
            for _ in range(COUNTS):
                assert own("INCR", "n").startswith(b":")

    with closing(Site(daemons, ())) as site, ThreadPoolExecutor() as threads:
        daemons.meet()
        nodes, taken = list(site.redis.values()), []
        wait_until(lambda: all(redis("INCRBY", "ready", 0) == b":0\r\n" for redis in nodes))
        counting = [threads.submit(count, redis) for redis in nodes]

        def take() -> bool:
            command = ("GETSET", "n", 0) if len(taken) % 3 else ("GETDEL", "n")
            answer, holders = nodes[len(taken) % 2].ask(command, ("WAIT", 1, 0))
            assert holders == b":1\r\n"
            taken.append(number_in(answer))
            return sum(taken) >= 2 * COUNTS and all(it.done() for it in counting)

        wait_until(take, 60, "all counts")
        assert [it.result() for it in counting] == [None, None]
        assert (sum(taken), [number_in(redis("GET", "n")) for redis in nodes]) == (2 * COUNTS, [0, 0])
        assert len(list(filter(None, taken))) > 2
