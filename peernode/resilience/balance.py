"""Client-side load balancers. A node is any hashable value, such as an address, a client or a name.

Threads and async tasks may share a balancer, because choosing a node never waits. After a fork, each process counts
only its own calls.
"""

from abc import ABC, abstractmethod
from collections.abc import Collection, Hashable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, AbstractContextManager

from ..client.errors import PeernodeError
from ..client.transport.fork_safety import PerProcess
from ..system.signal_safe_lock import SignalSafeLock


class NoNode(PeernodeError):
    """The load balancer has no eligible node."""

    code = "unavailable"


class TrackedCall[N: Hashable](AbstractContextManager[N], AbstractAsyncContextManager[N]):
    """Chooses a node, and counts a call to it as in flight for the duration of a `with` or `async with` block."""

    def __init__(self, balancer: Balancer[N], skip: Collection[N]) -> None:
        self._balancer, self._skip = balancer, skip

    def __enter__(self) -> N:
        self._node = self._balancer.next(self._skip)
        self._balancer.under_way[self] = self._node
        return self._node

    def __exit__(self, *_: object) -> None:
        self._balancer.under_way.pop(self, None)

    async def __aenter__(self) -> N:
        return self.__enter__()

    async def __aexit__(self, *_: object) -> None:
        self.__exit__()


class Balancer[N: Hashable](ABC):
    """The base class of load balancers: a set of weighted nodes, which may be added and removed at any time."""

    def __init__(self, nodes: Mapping[N, float] | Iterable[N] = ()) -> None:
        self._lock = PerProcess(SignalSafeLock)
        self._weights: dict[N, float] = {}
        self._calls: PerProcess[dict[object, N]] = PerProcess(dict)
        for node in nodes:
            self.add(node, nodes[node] if isinstance(nodes, Mapping) else 1)

    @property
    def under_way(self) -> dict[object, N]:
        """The node of each call in flight.

        Unlike a counter, this mapping stays correct if a signal interrupts a call.
        """
        return self._calls()

    @property
    def nodes(self) -> list[N]:
        with self._lock():
            return list(self._weights)

    def add(self, node: N, weight: float = 1) -> None:
        """Add a node, or change its weight. A node with weight 0 stays registered, but is never chosen."""
        if weight < 0:
            raise ValueError(f"{node} has the weight {weight}; it must not be below 0")
        with self._lock():
            self._weights[node] = weight

    def weight(self, node: N) -> float:
        """Return the weight of a node, or 0 if it is not registered."""
        return self._weights.get(node, 0)

    def remove(self, node: N) -> None:
        """Stop choosing a node. Calls to it that are in flight are not affected."""
        with self._lock():
            self._weights.pop(node, None)

    def next(self, skip: Collection[N] = ()) -> N:
        """Choose the node for the next call, excluding those in `skip`. Raises `NoNode` if none is eligible."""
        with self._lock():
            candidates = [node for node, weight in self._weights.items() if weight > 0 and node not in skip]
            if not candidates:
                names = ", ".join(map(str, self._weights)) or "none"
                raise NoNode("no node is available", hint=f"known: {names}", retryable=True)
            return self._choose(candidates)

    def use(self, skip: Collection[N] = ()) -> TrackedCall[N]:
        """Return a context manager, sync or async, that chooses a node and counts the block as a call in flight."""
        return TrackedCall(self, skip)

    def in_flight(self, node: N) -> int:
        """Return the number of unfinished calls to `node` that were started with `use` or `begun`."""
        return [*self.under_way.values()].count(node)

    def begun(self, node: N) -> None:
        """Record that a call to `node` has started."""
        self.under_way[object()] = node

    def ended(self, node: N) -> None:
        """Record that a call to `node` has finished."""
        with self._lock():
            calls = {other: call for call, other in self.under_way.copy().items()}
            self.under_way.pop(calls.get(node), None)

    @abstractmethod
    def _choose(self, candidates: list[N]) -> N:
        """Choose one of `candidates`, which is not empty. Called with the balancer's lock held."""


class Weighted[N: Hashable](Balancer[N]):
    """Spreads calls evenly over nodes, in proportion to their weights: `Weighted({"large": 3, "small": 1})`.

    This is nginx's smooth weighted round robin. On every choice, each node's credit grows by its weight. The node
    with the most credit is chosen, and its credit is reduced by the sum of all weights.
    """

    def __init__(self, nodes: Mapping[N, float] | Iterable[N] = ()) -> None:
        self._credit: dict[N, float] = {}
        super().__init__(nodes)

    def _choose(self, candidates: list[N]) -> N:
        self._credit = {node: self._credit.get(node, 0) + self._weights[node] for node in candidates}
        chosen = max(candidates, key=self._credit.__getitem__)
        self._credit[chosen] -= sum(map(self._weights.__getitem__, candidates))
        return chosen


class RoundRobin[N: Hashable](Weighted[N]):
    """A load balancer that chooses each node in turn: `RoundRobin(["h1:80", "h2:80"])`."""


class LeastInFlight[N: Hashable](Weighted[N]):
    """A load balancer that chooses the node with the fewest calls in flight, relative to its weight.

    Ties are broken by round robin. Make calls with `use`, so that they are counted.
    """

    def _choose(self, candidates: list[N]) -> N:
        load = {node: self.in_flight(node) / self._weights[node] for node in candidates}
        least = min(load.values())
        return super()._choose([node for node in candidates if load[node] == least])
