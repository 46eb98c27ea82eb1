"""Simulated clients that increment and reset counters, and use them as rate limiters.

Each increment adds a different bit, so a counter's value shows which increments it includes. The invariants are:

- K2: in the end all nodes return the same value
- K4: an acknowledged increment is in the sum, unless a set or a delete had observed it
- K5: an increment that a set or a delete had observed is not in the sum, and none is included twice
- K6: a rate-limit counter has a TTL
"""

from dataclasses import dataclass
from random import Random
from typing import TYPE_CHECKING

from peernode.protocol.core.rows import Entry
from peernode.protocol.inputs import Increment, SetExpiry, WriteKeys
from peernode.protocol.keyspaces.definitions import define
from peernode.protocol.node import Node
from peernode.protocol.outcomes import CountResult, Written

from ..checks import require

if TYPE_CHECKING:
    from ..hosts import Host
    from ..simulation import Swarm

KEYSPACE = "default"
KEYS = (b"hits/1", b"hits/2", b"hits/3", b"limit/1", b"limit/2", b"limit/3")
BITS = 60
INTERVAL_S = 0.08
WINDOWS_MS = (300, 1000, 3000, 1 << 40)


@dataclass
class CounterHistory:
    """The clients' operations on one counter. Sets of increments are stored as bit masks."""

    bits: int = 0
    acknowledged: int = 0
    """The bit mask of the acknowledged increments."""
    seen: int = 0
    """The bit mask of the increments that a set or delete had observed, whether or not it was acknowledged."""
    undone: int = 0
    """The bit mask of the increments that an acknowledged set or delete had observed."""
    unacked_ttls: int = 0
    """The number of rate-limit windows whose request to set the TTL has not been acknowledged."""


def is_ready(node: Node) -> bool:
    """Return whether the node executes a request immediately, and so on the state that was just read."""
    return (
        node.components.startup_queue._is_writable
        and not node.components.startup_queue._waiting
        and not node.queries.root_store.increment_error
    )


class CounterClients:
    """All counter clients of a simulation, with the history of each counter."""

    def __init__(self, swarm: Swarm) -> None:
        self._swarm, self._random = swarm, Random(f"tallies {swarm.seed}")
        self._histories = {key: CounterHistory() for key in KEYS}
        swarm.at(1.0, self._issue_request)

    def read(self, host: Host, key: bytes) -> Entry | None:
        assert host.node is not None
        time_ms = host.node.queries.time_ms(self._swarm.instant(host))
        entry = host.node.queries.root_store.latest((define(KEYSPACE).id, key), time_ms)
        return entry if isinstance(entry, Entry) else None

    def at_quiet(self, *, is_exact: bool, keeps_disks: bool) -> None:
        """Check the final value of each counter against its history.

        `keeps_disks` means that no disk was restored. `is_exact` means that, in addition, no node was unreachable
        while tombstones were purged.
        """
        hosts = [host for host in self._swarm.hosts.values() if host.node is not None]
        for key, history in self._histories.items():
            shown = [self.read(host, key) for host in hosts]
            numbers = {it and int(it.value) for it in shown}
            require(len(numbers) == 1, f"K2: {key} is {numbers}")
            number = numbers.pop() or 0
            if is_exact and key.startswith(b"hits"):
                lost = history.acknowledged & ~history.seen & ~number
                require(not lost, f"K4: {key} lacks {lost:#x}")
            if keeps_disks and key.startswith(b"hits"):
                require(0 <= number < 1 << history.bits, f"K5: {key} is {number:#x}")
                require(not number & history.undone, f"K5: {key} has {number & history.undone:#x} again")
            elif is_exact and shown[0] is not None and not history.unacked_ttls:
                require(shown[0].has_expiry, f"K6: {key} never expires")

    def _issue_request(self) -> None:
        if self._swarm.now >= self._swarm.plan.faults_s:
            return
        self._swarm.at(INTERVAL_S, self._issue_request)
        host, key = self._random.choice(list(self._swarm.hosts.values())), self._random.choice(KEYS)
        if host.node is None or host.is_paused or not is_ready(host.node):
            return
        if key.startswith(b"hits") and self._random.random() < 0.3:
            self.reset(host, key, self._random.choice((b"0", None)))
        elif self._histories[key].bits < BITS:
            self.increment(host, key)

    def increment(self, host: Host, key: bytes) -> None:
        history = self._histories[key]
        bit, history.bits = 1 << history.bits, history.bits + 1

        def on_incremented(outcome: object) -> None:
            history.acknowledged |= bit if isinstance(outcome, CountResult) else 0

        def on_ttl_set(outcome: object) -> None:
            history.unacked_ttls -= isinstance(outcome, Written)

        self._swarm.handle(host, Increment(on_incremented, KEYSPACE, key, bit))
        entry = self.read(host, key)
        if key.startswith(b"limit") and entry is not None and int(entry.value) == bit:
            history.unacked_ttls += 1
            expires_ms = self._swarm.wall_ms_of(host) + self._random.choice(WINDOWS_MS)
            self._swarm.handle(host, SetExpiry(on_ttl_set, KEYSPACE, key, expires_ms))

    def reset(self, host: Host, key: bytes, value: bytes | None) -> None:
        history, entry = self._histories[key], self.read(host, key)
        seen = int(entry.value) if entry is not None else 0
        history.seen |= seen

        def written(outcome: object) -> None:
            history.undone |= seen if isinstance(outcome, Written) else 0

        if entry is not None or value is not None:
            self._swarm.handle(host, WriteKeys.single(written, KEYSPACE, key, value))
