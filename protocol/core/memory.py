"""Makes memory limits apply to a whole node, although each of its stores has its own caches and queues.

A node has the root store and up to `LOCAL_REPLICAS_MAX` shard replicas. A limit per store would be multiplied by that
number, and an equal split would leave too little for one busy shard. The stores therefore draw on common limits.
Caches use a *pool*, which evicts across stores. Queues, whose items cannot be evicted, use a `Quota`.

Besides these limits, an empty replica takes about 60 KB, and its digest buckets grow by about as much when it fills.
"""

from collections import Counter
from collections.abc import Callable
from typing import cast

from ..config import CacheSizes
from .component import Component
from .turn import Turn


class NodeMemory:
    """The pools and the quota usage that all stores of a node share."""

    def __init__(self, sizes: CacheSizes | None = None) -> None:
        self.sizes = sizes or CacheSizes()
        self.store_count = 0
        self.pools: dict[type, object] = {}
        self.usage: Counter[str] = Counter()


class Quota:
    """One store's access to a node-wide limit on the length of a queue.

    A store may use whatever the others leave free. It may always use an equal share, so that a stalled store cannot
    block the others. All queues together can therefore reach twice the limit.
    """

    def __init__(self, node: NodeMemory, name: str, limit: int, measure: Callable[[], int]) -> None:
        self._node = node
        self._name = name
        self._limit = limit
        self.measure = measure
        self._reported = 0

    def has_room(self) -> bool:
        """Return whether the store may add an item to its queue."""
        self.report(length := self.measure())
        return self._node.usage[self._name] < self._limit or length * self._node.store_count < self._limit

    def report(self, length: int) -> None:
        """Record the current length of the store's queue in the node's total."""
        if length != self._reported:
            self._node.usage[self._name] += length - self._reported
            self._reported = length


class StoreMemory(Component):
    """One store's access to the memory of its node."""

    def __init__(self, node: NodeMemory) -> None:
        self.node = node
        node.store_count += 1
        self._quotas: list[Quota] = []
        self._releases: list[Callable[[], None]] = []

    def pool[T](self, pool_type: type[T], release: Callable[[], None] | None = None) -> T:
        """Return the node's only instance of `pool_type`. `release` is called when this store is closed."""
        if pool_type not in self.node.pools:
            self.node.pools[pool_type] = pool_type()
        if release is not None:
            self._releases.append(release)
        return cast(T, self.node.pools[pool_type])  # each value is an instance of its key

    def quota(self, name: str, limit: int, measure: Callable[[], int]) -> Quota:
        """Return a quota for the queue whose length `measure` returns. Queues with the same name share `limit`."""
        self._quotas.append(Quota(self.node, name, limit, measure))
        return self._quotas[-1]

    def tick(self, turn: Turn) -> None:
        """Make the room in queues that have shrunk available to the other stores."""
        if self.node.store_count > 1:
            for quota in self._quotas:
                quota.report(quota.measure())

    def close(self) -> None:
        """Return everything that this store has taken from the node's limits."""
        self.node.store_count -= 1
        for quota in self._quotas:
            quota.report(0)
        for release in self._releases:
            release()
