"""Tests of Redis counters that are incremented on two nodes concurrently."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from ...soak.store_growth import RedisPair
from ...waiting import wait_until
from ..harness.daemons import Daemons
from .resp import RespClient

INCREMENTS = 1000


def number_in(answer: bytes) -> int:
    return 0 if answer == b"$-1\r\n" else int(answer.split()[1])


def test_counter_resets_return_each_increment_once(daemons: Daemons) -> None:
    """GETSET and GETDEL on alternating nodes return each increment exactly once while both nodes increment."""

    def count(redis: RespClient) -> None:
        with RespClient(redis.sock.getpeername()[1]) as own:
            for _ in range(INCREMENTS):
                assert own("INCR", "n").startswith(b":")

    with closing(RedisPair(daemons, ())) as site, ThreadPoolExecutor() as threads:
        daemons.await_links()
        nodes, taken = list(site.redis.values()), []
        wait_until(lambda: all(redis("INCRBY", "ready", 0) == b":0\r\n" for redis in nodes))
        counting = [threads.submit(count, redis) for redis in nodes]

        def take() -> bool:
            command = ("GETSET", "n", 0) if len(taken) % 3 else ("GETDEL", "n")
            answer, holders = nodes[len(taken) % 2].ask(command, ("WAIT", 1, 0))
            assert holders == b":1\r\n"
            taken.append(number_in(answer))
            return sum(taken) >= 2 * INCREMENTS and all(it.done() for it in counting)

        wait_until(take, what="all counts")
        assert [it.result() for it in counting] == [None, None]
        assert (sum(taken), [number_in(redis("GET", "n")) for redis in nodes]) == (2 * INCREMENTS, [0, 0])
        assert len(list(filter(None, taken))) > 2


def test_clock_is_frozen_during_a_transaction(daemons: Daemons) -> None:
    """All commands of a transaction see the same time, including writes that follow slow reads.

    Otherwise a counter could expire midway and restart without a TTL.
    """
    slow = [("EXISTS", "other")] * 2000
    with closing(RedisPair(daemons, ())) as site:
        limit = [("SET", "limit", 40, "PX", 1), ("INCR", "limit"), ("GET", "limit"), ("PTTL", "limit")]
        *_, answers = site.redis[site.one].ask(("MULTI",), *slow, *limit, ("EXEC",))
        assert answers.endswith(b"+OK\r\n:41\r\n$2\r\n41\r\n:1\r\n")


def test_rate_limit_counter_always_expires(daemons: Daemons) -> None:
    """A rate-limit counter always expires if the client whose INCR returns 1 sets the TTL.

    This holds on two nodes concurrently, even if the window expires while an increment is being processed.
    """

    def limit(redis: RespClient) -> None:
        for _ in range(INCREMENTS // 4):
            *_, count = redis.ask(*[("EXISTS", "other")] * 20, ("INCR", "limit"))
            if count == b":1\r\n":
                redis("PEXPIRE", "limit", 10)

    with closing(RedisPair(daemons, ())) as site, ThreadPoolExecutor() as threads:
        daemons.await_links()
        nodes = list(site.redis.values())
        wait_until(lambda: all(redis("INCRBY", "ready", 0) == b":0\r\n" for redis in nodes))
        list(threads.map(limit, nodes))
        wait_until(lambda: all(redis("EXISTS", "limit") == b":0\r\n" for redis in nodes), what="its end")
