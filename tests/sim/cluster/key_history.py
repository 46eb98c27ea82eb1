"""Records clients' requests and responses, and checks the nodes' final values against that history alone.

The oracle never reads a stored timestamp, rank or dot, so an entry that the system rewrote cannot justify itself.

- E4: if the last write of a key set a value that cannot have expired, every node returns that value
- E5: no counter includes an increment that an acknowledged set or delete had seen
- E6: no node returns a value that an acknowledged set or delete had seen, or a value that no client set
- E7: no node returns a value after the latest expiry that a client gave it

A write that no delete had seen may be resurrected after the tombstone is purged (docs/guide/keys.md), so a final
delete guarantees no more than E6.
"""

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from math import inf

from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import Delete, Put, Touch
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE
from peernode.protocol.outcomes import KeyAbsent, Written

from .checks import require


@dataclass
class Operation:
    """One client request on a key, and its outcome. Times are in simulated seconds."""

    kind: str
    """The type of request: `set`, `delete` or `touch` (a TTL refresh)."""
    host: str
    began_s: float
    value: bytes | None = None
    """The value that a `set` writes. Each `set` has a unique value."""
    ttl_s: float = inf
    seen: bytes | None = None
    """The key's value on the node when it executed the request, if the client knows that value."""
    seen_counts: int = 0
    """The counter increments that were visible when the node executed the request, one bit for each."""
    refreshed: bytes | None = None
    """The value in the response to a touch. It can be newer than `seen`, as reads return only durable writes."""
    ended_s: float = inf
    is_certain: bool = False
    """Whether the request was acknowledged, and no later disk loss can have undone it."""
    has_failed: bool = False

    def request(self, on_response: Callable[[object], None], key: bytes) -> Put | Touch | Delete:
        """Return this operation as a request for a plain key."""
        if self.kind == "set":
            return Put(on_response, DEFAULT_KEYSPACE, key, self.value, int(self.ttl_s * 1000))
        if self.kind == "touch":
            return Touch(on_response, DEFAULT_KEYSPACE, key, int(self.ttl_s * 1000))
        return Delete(on_response, DEFAULT_KEYSPACE, key)


class KeyHistory:
    """All requests by key. `slack_s` is the most by which two clocks can differ."""

    def __init__(self, now: Callable[[], float], slack_s: float) -> None:
        self._now, self._slack_s = now, slack_s
        self.by_key: defaultdict[bytes, list[Operation]] = defaultdict(list)

    def begin(self, key: bytes, operation: Operation) -> Callable[[object], None]:
        """Record a request, and return the callback for its response."""
        self.by_key[key].append(operation)

        def on_response(outcome: object) -> None:
            operation.ended_s, operation.has_failed = self._now(), isinstance(outcome, KeyAbsent)
            operation.is_certain = not isinstance(outcome, KeyAbsent | RequestError)
            if operation.kind == "touch" and isinstance(outcome, Written):
                operation.refreshed = outcome.entry.value

        return on_response

    def disk_lost(self, host: str, since_s: float) -> None:
        """Mark the requests that `host` acknowledged since `since_s` as possibly lost with its disk."""
        for operations in self.by_key.values():
            for operation in operations:
                if operation.host == host and operation.ended_s >= since_s:
                    operation.is_certain = False

    def check(self, key: bytes, value: bytes | None, counts: int = 0) -> None:
        """Check the value and the increments that all nodes show for a key in the end. Raises Violation."""
        operations = [it for it in self.by_key[key] if not it.has_failed]
        writes = [it for it in operations if it.kind != "touch"]
        certain = [it for it in writes if it.is_certain]
        for write in certain:
            require(not counts & write.seen_counts, f"E5: {key} has counts {counts:#x} again after {write}")
            require(value is None or value != write.seen, f"E6: {key} is {value} again after {write}")
        if value is not None:
            origin = next((it for it in writes if it.value == value), None)
            require(origin is not None, f"E6: {key} is {value}, which no client set")
            expiry_s = max(it.ended_s + it.ttl_s for it in _lifetimes(origin, operations))
            require(
                self._now() <= expiry_s + self._slack_s, f"E7: {key} outlives its expiry at {expiry_s:.2f} s"
            )
        last = [it for it in writes if not any(self._follows(other, it) for other in certain)]
        if certain and all(
            it.value is not None and not self._may_have_expired(it, operations) for it in last
        ):
            require(
                value in [it.value for it in last], f"E4: {key} is {value}, but was last written by {last}"
            )

    def _follows(self, later: Operation, earlier: Operation) -> bool:
        has_seen = earlier.value is not None and later.seen == earlier.value
        return has_seen or later.began_s > earlier.ended_s + self._slack_s

    def _may_have_expired(self, write: Operation, operations: list[Operation]) -> bool:
        return any(
            it.began_s + it.ttl_s <= self._now() + self._slack_s for it in _lifetimes(write, operations)
        )


def _lifetimes(write: Operation, operations: list[Operation]) -> list[Operation]:
    """Return `write`, and all TTL refreshes that may have changed the expiry of its value."""
    return [write, *(it for it in operations if it.kind == "touch" and it.refreshed in (write.value, None))]
