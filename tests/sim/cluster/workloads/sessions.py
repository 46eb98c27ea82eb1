"""Clients that log in, refresh their sessions and log out. key_history.py checks the outcome."""

from typing import TYPE_CHECKING

from peernode.protocol.core.rows import Entry
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE

from .. import faults
from ..key_history import KeyHistory, Operation

if TYPE_CHECKING:
    from ..hosts import Host
    from ..simulation import Swarm

KEYS = [b"s%d" % it for it in range(12)]
INTERVAL_S = 0.1
TTLS_S = (2, 10, 1000)


def value_on(swarm: Swarm, host: Host, key: bytes) -> bytes | None:
    """Return the value that a running node shows to clients."""
    entry = host.node.queries.root_store.get(DEFAULT_KEYSPACE, key, swarm.instant(host))
    return entry.value if isinstance(entry, Entry) else None


class SessionClients:
    """Sets, refreshes and deletes login session keys on random nodes during the fault period."""

    def __init__(self, swarm: Swarm) -> None:
        self._swarm = swarm
        self.history = KeyHistory(lambda: swarm.now, slack_s=2 * swarm.plan.max_clock_error_ms / 1000)

    def start(self) -> None:
        faults.repeat(self._swarm, INTERVAL_S, self._issue_request)

    def at_quiet(self) -> None:
        for key in KEYS:
            for value in {value_on(self._swarm, host, key) for host in self._swarm.hosts.values()}:
                self.history.check(key, value)

    def _issue_request(self, swarm: Swarm) -> None:
        host, key, draw = faults.random_host(swarm), swarm.rng.choice(KEYS), swarm.rng.random()
        ttl_s = swarm.rng.choice(TTLS_S)
        if draw < 0.2:
            operation = Operation("set", host.name, swarm.now, swarm.rng.randbytes(8), ttl_s)
        elif draw < 0.9:
            operation = Operation("touch", host.name, swarm.now, ttl_s=ttl_s)
        else:
            operation = Operation("delete", host.name, swarm.now)
        if host.node is not None:
            seen = value_on(swarm, host, key)
            swarm.handle(host, operation.request(self.history.begin(key, operation), key))
            if not host.is_paused and not host.node.components.startup_queue._waiting:
                operation.seen = seen
