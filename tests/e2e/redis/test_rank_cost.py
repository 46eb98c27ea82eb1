"""The cost of ZRANK must not grow with the size of its sorted set."""

from ...bench.collection_costs import RATIO_MAX, compare
from ..harness.daemons import Daemons
from .resp import RespClient
from .servers import free_port


def test_zrank_does_not_sort_the_whole_set(daemons: Daemons) -> None:
    """ZRANK takes similar daemon CPU time for 50 and for 5,000 members, measured in interleaved rounds."""
    port = free_port()
    node = daemons("a").start("--redis", str(port))
    with RespClient(port) as redis:
        for size in (50, 5000):
            redis("ZADD", size, *(word for it in range(size) for word in (it * 7919 % size, it)))
        small, large = (node, redis, lambda: ("ZRANK", 50, 7)), (node, redis, lambda: ("ZRANK", 5000, 7))
        assert compare("ZRANK", small, large) <= RATIO_MAX
