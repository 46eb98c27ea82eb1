"""Node selection and failover for the calls of a `Cluster`.

A read may be retried on another node. A write may be retried only if it was never executed: request ids are
deduplicated per node, so the write could otherwise be applied twice. A node that lacks writes covered by the
client's session token executes nothing, so that call also moves to another node.

If no node is healthy, the least bad one is used. Health information is up to a second old, and a slow node may
still respond in time.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from itertools import filterfalse
from typing import Any, Literal, NamedTuple

from ..client.calls.requests import RpcRequest
from ..client.errors import UNSENT, Closed, NoDaemon, PeernodeError, TimedOut
from ..client.session_token import BEHIND, SESSION_RESET, CausalSession
from ..client.transport.fork_safety import PerProcess
from ..client.transport.reconnect import is_unsynced_error
from ..method_table import METHOD_TABLE, MethodSpec
from ..resilience.balance import Balancer, LeastInFlight, NoNode, RoundRobin, Weighted
from ..resilience.circuit import CircuitStateMachine
from ..resilience.health_probes import Health
from ..system.boot_clock import monotonic_s
from ..system.signal_safe_lock import SignalSafeLock

Balance = Literal["round_robin", "weighted", "least_in_flight"]
BALANCERS: dict[str, type[Balancer[str]]] = {
    "round_robin": RoundRobin,
    "weighted": Weighted,
    "least_in_flight": LeastInFlight,
}

ATTEMPTS_MAX = 2
UNKNOWN_METHOD = MethodSpec()


class NodeState(NamedTuple):
    """The health, circuit breaker state and number of in-flight calls of one node of a `Cluster`."""

    node: str
    health: Health
    circuit: str
    in_flight: int


class NodeRouter:
    """Selects the node for each call, using a load balancer, health probes and circuit breakers.

    The callbacks take a node. `health` returns its health, `is_behind` whether it lacks writes that the client has
    observed, and `is_unreachable` whether the last probe found no daemon.
    """

    def __init__(
        self,
        nodes: Mapping[str, float],
        balance: Balance,
        health: Callable[[str], Health],
        is_behind: Callable[[str], bool] = lambda _: False,
        is_unreachable: Callable[[str], bool] = lambda _: False,
    ) -> None:
        self.balancer = BALANCERS[balance](nodes)
        self._health = health
        self._is_behind = is_behind
        self._is_unreachable = is_unreachable
        self._breakers: dict[str, CircuitStateMachine] = {}
        """They need no lock: a race between threads can only miscount a failure or admit a second trial."""
        self._lock, self._sticky_node = PerProcess(SignalSafeLock), ""
        self._were_all_well = False
        """Whether the last ranking found no node to avoid. The balancer's choice then needs only to be confirmed."""
        self.session = CausalSession()
        self.session.on_timeout = self._give_up_lost_writes

    def breaker(self, node: str) -> CircuitStateMachine:
        return self._breakers.get(node) or self._breakers.setdefault(
            node, CircuitStateMachine(failures=5, timeout_s=5)
        )

    def on_interrupted(self, node: str) -> None:
        """Reset the node's circuit breaker if it is half-open after an interrupted call.

        The call may have been the breaker's trial call, whose outcome would then never be recorded.
        """
        if self.breaker(node).state(monotonic_s()) == "half_open":
            self.reset_breaker(node)

    def reset_breaker(self, node: str) -> None:
        """Reset the circuit breaker of `node` to closed."""
        self._breakers.pop(node, None)

    def states(self) -> list[NodeState]:
        return [
            NodeState(
                node,
                self._health(node),
                self.breaker(node).state(monotonic_s()),
                self.balancer.in_flight(node),
            )
            for node in self.balancer.nodes
        ]

    def available_nodes(self) -> set[str]:
        """Return the nodes that are not down and whose circuit breaker is not open."""
        return {*filter(self._is_available, self.balancer.nodes)}

    def _is_available(self, node: str) -> bool:
        return self._health(node) != "down" and self.breaker(node).state(monotonic_s()) != "open"

    def _give_up_lost_writes(self, error: TimedOut) -> None:
        """Reset the session, and note that in `error`, if each available node lacks writes that the client has seen.

        If all nodes are slow, those that can be reached count as available. Every request that carries the session's
        token reports its timeout here, whether or not it is a `RoutedCall`.
        """
        nodes = self.available_nodes() or {*filterfalse(self._is_unreachable, self.balancer.nodes)}
        if nodes and all(map(self._is_behind, nodes)):
            self.session.reset_to()
            error.details[SESSION_RESET] = True

    @contextmanager
    def last_attempt(self) -> Iterator[None]:
        """Convert a `NoDaemon` raised in the block into `NoNode`, if no node is available."""
        try:
            yield
        except NoDaemon as failure:
            if isinstance(failure, Closed) or self.available_nodes():
                raise
            raise NoNode(
                f"no node is available: {failure.message}", hint=failure.hint, retryable=True
            ) from None

    def each_node(self) -> Iterator[tuple[str, AbstractContextManager[None]]]:
        """Yield each node once, the best first, with a context that suppresses `NoDaemon` unless it is the last."""
        tried: tuple[str, ...] = ()
        while True:
            tried += (self.choose(tried=tried),)
            has_more = any(self.balancer.weight(node) for node in self.balancer.nodes if node not in tried)
            yield tried[-1], suppressing_no_daemon() if has_more else self.last_attempt()

    def choose(self, method: str = "", tried: tuple[str, ...] = ()) -> str:
        """Select one of the healthiest nodes that are not in `tried`. Raises `NoNode` if none is left.

        Methods that use node-local state stick to one node while it remains among the healthiest.
        """
        is_node_local = METHOD_TABLE.get(method, UNKNOWN_METHOD).is_node_local
        if self._were_all_well and not (tried or is_node_local):
            node = self.balancer.next()
            if self._is_available(node) and not self._is_behind(node):
                return node
        available, nodes = self.available_nodes(), self.balancer.nodes
        ranks = {
            node: (False, self._is_behind(node)) if node in available else (True, self._is_unreachable(node))
            for node in nodes
            if node not in tried and self.balancer.weight(node)
        }
        best = min(ranks.values(), default=None)
        skip = {node for node in nodes if node not in ranks or ranks[node] != best}
        self._were_all_well = not tried and not any(map(any, ranks.values()))
        if not is_node_local:
            return self.balancer.next(skip)
        with self._lock():
            if self._sticky_node not in self.balancer.nodes or self._sticky_node in skip:
                self._sticky_node = self.balancer.next(skip)
            return self._sticky_node


@contextmanager
def suppressing_no_daemon() -> Iterator[None]:
    try:
        yield
    except Closed:
        raise
    except NoDaemon:
        pass


class RoutedCall[T]:
    """The retry state of one client call across its attempts on different nodes."""

    def __init__(self, route: NodeRouter, request: RpcRequest[T]) -> None:
        self._route, self._request = route, request
        self._tried: tuple[str, ...] = ()
        self._is_sent = False
        self.is_done = False
        self._response: Any = None

    @contextmanager
    def attempt(self) -> Iterator[str]:
        """Yield the node for the next attempt, which the caller makes inside the block.

        A `PeernodeError` raised in the block is suppressed if the call may be retried on another node. An error
        response from a node does not count as a failure of that node.
        """
        node = self._route.choose(self._request.method, self._tried)
        self._tried, self._is_sent = (*self._tried, node), False
        breaker, in_flight = self._route.breaker(node), self._route.balancer.under_way
        generation = breaker.admit(monotonic_s())
        try:
            in_flight[self] = node
            yield node
            if generation is None:  # No better node was left, or another call was the breaker's trial.
                self._route.reset_breaker(node)
            else:
                breaker.record_success(generation)
        except PeernodeError as failure:
            if generation is not None:
                breaker.record_failure(generation, monotonic_s())
            self._is_sent &= UNSENT not in failure.details
            if SESSION_RESET in failure.details:
                raise
            if not self._can_retry:
                with nullcontext() if self._is_sent else self._route.last_attempt():
                    raise
        except BaseException:
            self._route.on_interrupted(node)
            raise
        finally:
            in_flight.pop(self, None)  # one atomic step, so a signal cannot skip it

    def on_sent(self) -> None:
        """Record that the current attempt's node may have received the request."""
        self._is_sent = True

    def on_response(self, response: Any) -> None:
        """Record a result or error response, and set `is_done` unless a retry is due. Call inside `attempt`."""
        self._response = response
        self.is_done = not (is_turned_away(response) and self._has_alternative)

    def result(self) -> T:
        """Return the call's result or raise its `PeernodeError`. Call after the last `attempt` block."""
        response = self._response
        if isinstance(response, PeernodeError):
            raise response
        return self._request.parse_result(response)

    @property
    def _has_alternative(self) -> bool:
        return len(self._tried) < ATTEMPTS_MAX and not self._route.available_nodes() <= set(self._tried)

    @property
    def _can_retry(self) -> bool:
        is_read = METHOD_TABLE.get(self._request.method, UNKNOWN_METHOD).is_read_only
        untried = [node for node in self._route.balancer.nodes if node not in self._tried]
        has_candidate = len(self._tried) < ATTEMPTS_MAX and any(map(self._route.balancer.weight, untried))
        return (is_read or not self._is_sent) and has_candidate


def is_turned_away(response: object) -> bool:
    """Return whether a node has not executed a request that another may: it lacks data, or is stopping."""
    if not isinstance(response, PeernodeError) or SESSION_RESET in response.details:
        return False
    return not response.details.keys().isdisjoint((BEHIND, UNSENT, "witness")) or is_unsynced_error(response)
