"""A simulation in which the deleted keys of a `manual` or `fww` keyspace are purged within seconds.

Nodes are away for longer than that, crash, and are restored from backups. To run many seeds:

    python -m tests.sim.cluster.sibling_purge_runs --seeds 1000

Each write has a unique value. Only what clients have written and read decides about these invariants:

- G1: a value that a node has stopped showing never shows there again, and in the end no replaced value is present
- G2: a value disappears only if a client has seen and replaced it, and in the end all others are present
- G3: in the end, few rows of deleted keys remain
- G4: in the end, listings and watchers show what reads do
"""

import argparse
import sys
from collections import Counter, defaultdict
from dataclasses import dataclass, field, replace
from functools import partial
from random import Random

from peernode.protocol.core.rows import Entry
from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import CreateKeyspace, Delete, Put, Resolve
from peernode.protocol.keyspaces.definitions import SIBLINGS_KEYSPACE, KeyspaceDefinition
from peernode.protocol.keyspaces.policies import FWW, MANUAL
from peernode.protocol.kv.conflicts.siblings import MergedEntry, version_prefix
from peernode.protocol.outcomes import KeyspaceCreated, Written

from . import faults
from .checks import Violation, require
from .hosts import Host, Plan
from .simulation import Swarm
from .tombstone_runs import NEVER_S, GcInvariantChecker, GcSwarm, gc_plan, start_long_outage
from .workloads.sibling_watch import WatchClient
from .workloads.watchers import Watchers

NAME = "shared"
KEYS = tuple(b"k%d" % number for number in range(8))
INTERVAL_S = 0.1
RESTING_SHARE = 0.6
"""The share of deletes after which no client writes the key for long enough that it may be purged."""


@dataclass
class Write:
    """A put or delete. `replaces` are the values that its client had read.

    `holders` are the hosts that have acknowledged or shown it, and have not been restored since.
    """

    key: bytes
    replaces: frozenset[bytes]
    holders: set[str] = field(default_factory=set)


class PurgeClients(Watchers):
    """Clients that write, delete and read keys on all nodes. They replace the watchers of the default keyspace."""

    def __init__(self, swarm: Swarm, policy: str) -> None:
        super().__init__(swarm)
        self._swarm, self._policy, self._random = swarm, policy, Random(f"purge clients {swarm.seed}")
        self.keyspace = 0
        self.writes: dict[bytes, Write] = {}
        """The writes that no node has refused, by value. A delete has a name instead."""
        self._count = 0
        self._shown: defaultdict[str, dict[bytes, frozenset[bytes]]] = defaultdict(dict)
        self._gone: defaultdict[str, set[bytes]] = defaultdict(set)
        self._resting_until_s = dict.fromkeys(KEYS, 0.0)
        self._watch_clients: defaultdict[str, WatchClient] = defaultdict(WatchClient)
        swarm.at(1.0, self._create)

    def subscribe(self, host: Host) -> None:
        """Ignore a node's start, because these clients connect on their own schedule."""

    def hear(self, host: Host) -> None:
        """Ignore change notifications, because these clients poll on their own schedule."""

    def _create(self) -> None:
        def created(outcome: object) -> None:
            if isinstance(outcome, KeyspaceCreated) and not self.keyspace:
                self.keyspace = outcome.definition.id
                self.step()

        if not self.keyspace:
            for host in self._swarm.hosts.values():
                self._swarm.handle(host, CreateKeyspace(created, NAME, self._policy))
            self._swarm.at(1.0, self._create)

    def step(self) -> None:
        swarm = self._swarm
        for host in filter(self._is_serving, swarm.hosts.values()):
            if self._random.random() < 0.1:
                self._watch_clients[host.name].read(host, self.keyspace)
            key = self._random.choice(KEYS)
            if self._resting_until_s[key] < swarm.now < swarm.plan.faults_s and self._random.random() < 0.5:
                self._write_randomly(host, key)
        swarm.at(INTERVAL_S, self.step)

    def _is_serving(self, host: Host) -> bool:
        if host.node is None or host.is_paused:
            return False
        resolved = host.node.queries.root_store.resolve(NAME)
        return isinstance(resolved, KeyspaceDefinition) and resolved.id == self.keyspace

    def _write_randomly(self, host: Host, key: bytes) -> None:
        components, found, kind = host.node.components, self.read(host, key), self._random.random()
        is_queued = (
            not components.write_gate._is_open
            or components.startup_queue._waiting
            or components.first_sync.wait_until_s >= self._swarm.now
        )
        if isinstance(found, RequestError) or is_queued or components.replica.in_flight:
            return  # the write could replace values that the client has not read
        if found is not None and kind < 0.6:
            self.delete(host, key)
            if self._random.random() < RESTING_SHARE:
                self._resting_until_s[key] = self._swarm.now + self._random.uniform(2, 8)
        elif found is not None and len(found.siblings) > 1:
            value, answer = self._begin(host, key, found)
            self._swarm.handle(host, Resolve(answer, NAME, key, value=value))
        elif found is not None and self._policy == MANUAL and kind < 0.85:
            other = self._random.choice(list(self._swarm.hosts.values()))
            self._swarm.at(self._random.choice((0.0, 0.5, 6.0)), partial(self._put_late, other, key, found))
        else:
            self.put(host, key)

    def _put_late(self, host: Host, key: bytes, found: MergedEntry) -> None:
        if self._is_serving(host) and self._swarm.now < self._swarm.plan.faults_s:
            self.put(host, key, found)

    def put(self, host: Host, key: bytes, found: MergedEntry | None = None) -> None:
        """Write a new value over what `host` shows, or with the context of an earlier read, `found`."""
        value, answer = self._begin(host, key, found or self.read(host, key))
        self._swarm.handle(host, Put(answer, NAME, key, value, context=found and found.context))

    def delete(self, host: Host, key: bytes) -> None:
        _, answer = self._begin(host, key, self.read(host, key), b"delete ")
        self._swarm.handle(host, Delete(answer, NAME, key))

    def _begin(
        self, host: Host, key: bytes, found: object, label: bytes = b""
    ) -> tuple[bytes, partial[None]]:
        self._count += 1
        value = label + b"%d" % self._count
        self.writes[value] = Write(key, values_of(found))
        return value, partial(self._on_response, host, value)

    def _on_response(self, host: Host, value: bytes, outcome: object) -> None:
        if isinstance(outcome, Written):
            self.writes[value].holders.add(host.name)
            self._swarm.stats["sibling writes"] += 1
        else:
            del self.writes[value]

    def read(self, host: Host, key: bytes) -> MergedEntry | RequestError | None:
        return host.node.queries.root_store.get(NAME, key, self._swarm.instant(host))

    def look(self, host: Host) -> None:
        """Read every key on a node whose disk has changed."""
        shown, gone = self._shown[host.name], self._gone[host.name]
        for key in KEYS if self._is_serving(host) else ():
            if isinstance(found := self.read(host, key), RequestError):
                continue
            values = values_of(found)
            require(not values & gone, f"G1: {sorted(values & gone)} of {key} returns on {host.name}")
            for value in shown.get(key, values) - values:
                require(self._is_replaced(value), f"G2: {value} of {key} vanishes from {host.name}")
                gone.add(value)
            for value in values:
                self.writes[value].holders.add(host.name)
            shown[key] = values

    def _is_replaced(self, value: bytes) -> bool:
        return any(value in it.replaces for it in self.writes.values())

    def on_disk_rollback(self, host: Host) -> None:
        for write in self.writes.values():
            write.holders.discard(host.name)
        for state in (self._shown, self._gone, self._watch_clients):
            state.pop(host.name, None)

    def at_quiet(self) -> None:
        durable = {value: it for value, it in self.writes.items() if it.holders}
        replaced = frozenset().union(*(it.replaces for it in durable.values()))
        expected = {it for it in durable if not it.startswith(b"delete") and not self._is_replaced(it)}
        for host in self._swarm.hosts.values():
            found = {key: entry for key in KEYS if (entry := self.read(host, key)) is not None}
            values = frozenset().union(*map(values_of, found.values()))
            require(not values & replaced, f"G1: {sorted(values & replaced)} is back on {host.name}")
            require(expected <= values, f"G2: {sorted(expected - values)} is missing on {host.name}")
            page = host.node.queries.root_store.scan(NAME, b"", None, len(KEYS), self._swarm.instant(host))
            require({it.key: it for it in page.items} == found, f"G4: the listing of {host.name} is wrong")
            self._watch_clients[host.name].read(host, self.keyspace)
            watched = {key: it.siblings for key, it in self._watch_clients[host.name].known.items()}
            require(
                watched == {key: it.siblings for key, it in found.items()},
                f"G4: the watch on {host.name} is wrong",
            )
            self._check_garbage(host, [key for key in KEYS if key not in found])

    def _check_garbage(self, host: Host, dead: list[bytes]) -> None:
        """The newest tombstones of the placeholders and those of the version rows may each keep a key."""
        plan = self._swarm.plan
        remaining = [key for key in dead if self.rows(host, key)]
        require(len(remaining) <= 2 * plan.tombstones_kept, f"G3: {host.name} keeps the rows of {remaining}")
        self._swarm.stats.update({"dead keys": len(dead), "of them stored": len(remaining)})

    def rows(self, host: Host, key: bytes) -> list[Entry]:
        """Return all that a host stores for a key."""
        rows = host.disk.scan(SIBLINGS_KEYSPACE, version_prefix((self.keyspace, key)), None)
        return [*rows, *filter(None, [host.disk.get(self.keyspace, key)])]


def values_of(found: object) -> frozenset[bytes]:
    return frozenset(it.value for it in found.siblings) if isinstance(found, MergedEntry) else frozenset()


class PurgeChecker(GcInvariantChecker):
    """Lets the clients read after every commit. Placeholders, unlike version rows, may differ until a repair."""

    def __init__(self, swarm: Swarm, clients: PurgeClients) -> None:
        super().__init__(swarm)
        self._clients = clients

    def after_turn(self, host: Host, deadline_s: float, now: float, *, ticked: bool) -> None:
        if host.name in self._changed_disks:
            self._clients.look(host)
        for node in host.node.components.divergence.divergent_peers:
            differing = set(host.disk.entries.values()) ^ set(self._swarm.by_id[node].disk.entries.values())
            self.may_differ |= any(it.is_versioned for it in differing)
        super().after_turn(host, deadline_s, now, ticked=ticked)


def purge_plan(seed: int) -> Plan:
    """Return the faults of `gc_plan`, with few writes to the default keyspace."""
    return replace(
        gc_plan(seed),
        writes_per_s=2,
        tied=0,
        tombstones_kept=seed // 4 % 2,
        quiet_s=28,
    )


class PurgeSwarm(GcSwarm):
    """A simulation of `PurgeClients`, with long partitions and outages."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed, purge_plan(seed))
        self.watchers = PurgeClients(self, FWW if seed % 7 < 2 else MANUAL)
        self.checks = PurgeChecker(self, self.watchers)

    def _simulate(self) -> None:
        if self.plan.crash_every_s < NEVER_S:
            faults.repeat(self, 8.0, start_long_outage)
        Swarm._simulate(self)  # without the sessions and counters of `GcSwarm`


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.sim.cluster.sibling_purge_runs", description=__doc__
    )
    parser.add_argument("--seeds", type=int, default=1000)
    parser.add_argument("--first-seed", type=int, default=0)
    options, totals = parser.parse_args(), Counter[str]()
    for seed in range(options.first_seed, options.first_seed + options.seeds):
        swarm = PurgeSwarm(seed)
        try:
            swarm.run()
        except Violation as violation:
            print(f"seed {seed}: {str(violation).splitlines()[0]}", flush=True)
            totals["wrong"] += 1
        totals.update(swarm.stats + Counter(runs=1))
    names = "runs", "wrong", "crashes", "restores", "sibling writes", "dead keys", "of them stored"
    print(", ".join(f"{name} {totals[name]}" for name in names))
    return 1 if totals["wrong"] else 0


if __name__ == "__main__":
    sys.exit(main())
