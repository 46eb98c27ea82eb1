"""Simulation tests of siblings (concurrent values): none vanishes unresolved, and no resolved one reappears.

Each write has a unique value, and its client records the values that it had seen. The invariants are:

- B1: a value disappears from a node only if a client has seen and replaced it
- B2: in the end, each acknowledged write is present, or was replaced by one that is
- B3: no replaced value is present
- B4: a watcher's state matches the result of a read
"""

from collections.abc import Callable
from functools import partial
from itertools import count
from random import Random
from typing import Any

import pytest

from peernode.protocol.core.rows import Entry
from peernode.protocol.inputs import CreateKeyspace, Delete, Put, Resolve
from peernode.protocol.keyspaces.definitions import SIBLINGS_KEYSPACE, KeyspaceDefinition
from peernode.protocol.keyspaces.policies import FWW, MANUAL
from peernode.protocol.kv.conflicts.resolution import SiblingWrites
from peernode.protocol.kv.conflicts.row_names import RowNames
from peernode.protocol.kv.conflicts.siblings import (
    CausalContext,
    KeyVersion,
    KeyVersions,
    MergedEntry,
    encode,
    version_prefix,
)
from peernode.protocol.kv.reads import ScanPage
from peernode.protocol.outcomes import KeyspaceCreated, Written

from ..mutation import Seeded, caught_by, mutants_of
from .checks import require
from .hosts import Host, Plan
from .scripted import CALM_S, ScriptedCluster
from .simulation import Swarm
from .tombstone_runs import ignore
from .workloads.sibling_watch import WatchClient
from .workloads.watchers import Watchers

INTERVAL_S = 0.05
KEYS = (b"a", b"b")
NAME = "shared"

Write = bytes
"""Identifies a write by its unique value. A delete has no value, and gets a unique name instead."""


class Writers(Watchers):
    """Clients on all nodes that write, delete and resolve conflicts, sometimes based on an outdated read.

    In the simulation, this object replaces the watchers of the default keyspace.
    """

    def __init__(self, swarm: Swarm, policy: str) -> None:
        super().__init__(swarm)
        self._swarm, self._random, self._policy = swarm, Random(f"writers {swarm.seed}"), policy
        self._numbers = count(1)
        self.covers: dict[Write, frozenset[Write]] = {}
        """For each write, the values of its key that the client had seen, and that the write therefore replaces."""
        self.acknowledged: set[tuple[bytes, Write]] = set()
        self.written = 0
        self._shown: dict[tuple[str, bytes], frozenset[Write]] = {}
        self._keyspace = 0
        self._watch_clients = {name: WatchClient() for name in swarm.hosts}
        swarm.at(1.0, self._create)

    def subscribe(self, host: Host) -> None:
        """Ignore a node's start, because these clients connect on their own schedule."""

    def hear(self, host: Host) -> None:
        """Ignore change notifications, because these clients poll on their own schedule."""

    def _create(self) -> None:
        """Create the keyspace, retrying until a node confirms it, because nodes may crash before they respond."""

        def created(outcome: object) -> None:
            if isinstance(outcome, KeyspaceCreated) and not self._keyspace:
                self._keyspace = outcome.definition.id
                self._swarm.at(INTERVAL_S, self._step)

        if not self._keyspace:
            for host in self._swarm.hosts.values():
                self._swarm.handle(host, CreateKeyspace(created, NAME, self._policy))
            self._swarm.at(1.0, self._create)

    def siblings(self, host: Host, key: bytes) -> list[KeyVersion]:
        rows = host.disk.scan(SIBLINGS_KEYSPACE, version_prefix((self._keyspace, key)), None)
        return KeyVersions(rows).siblings

    def _step(self) -> None:
        for host in self._swarm.hosts.values():
            if host.node is not None and not host.is_paused:
                if self._random.random() < 0.3:
                    self._watch_clients[host.name].read(host, self._keyspace)
                for key in KEYS:
                    self._check_siblings(host, key)
                if self._swarm.now < self._swarm.plan.faults_s and self._random.random() < 0.2:
                    self._issue_request(host, self._random.choice(KEYS))
        self._swarm.at(INTERVAL_S, self._step)

    def _check_siblings(self, host: Host, key: bytes) -> None:
        shown = values_of(self.siblings(host, key))
        before = self._shown.get((host.name, key), frozenset())
        for gone in before - shown:
            require(
                self._is_covered(gone), f"B1: {gone!r} vanishes from {host.name}, but no writer had seen it"
            )
        self._shown[host.name, key] = shown

    def _is_covered(self, write: Write) -> bool:
        return any(write in seen for seen in self.covers.values())

    def _issue_request(self, host: Host, key: bytes) -> None:
        """Send one random write. Without a context, it replaces all siblings on the node, even staged ones."""
        assert host.node is not None
        resolved = host.node.queries.root_store.resolve(NAME)
        if not isinstance(resolved, KeyspaceDefinition) or resolved.id != self._keyspace:
            return  # the node has not received the keyspace's definition yet
        if (
            not host.node.components.write_gate._is_open
            or self._swarm.now <= host.node.components.first_sync.wait_until_s + INTERVAL_S
        ):
            return  # the write would be queued, and could replace siblings that arrive meanwhile
        name = b"%d" % next(self._numbers)
        known = values_of(host.node.components.sibling_writes._read_versions((self._keyspace, key)).siblings)
        answer = partial(self._on_response, key, name)
        found = host.node.queries.root_store.get(NAME, key, self._swarm.instant(host))
        kind = self._random.random()
        if kind < (0.15 if self._policy == MANUAL else 0.4):
            self.covers[b"deleted " + name] = known
            self._swarm.handle(host, Delete(partial(self._on_response, key, b"deleted " + name), NAME, key))
        elif kind < 0.6 and len(known) > 1:
            self.covers[name] = known
            self._swarm.handle(host, Resolve(answer, NAME, key, value=name))
        elif kind < 0.8 and isinstance(found, MergedEntry) and self._policy == MANUAL:
            self.covers[name] = frozenset(it.value for it in found.siblings if it.value)
            late = Put(answer, NAME, key, name, context=found.context)
            other = self._random.choice([host, *self._swarm.hosts.values()])
            self._swarm.at(self._random.choice((0.0, 0.5, 3.0)), lambda: self._swarm.handle(other, late))
        else:
            self.covers[name] = known
            self._swarm.handle(host, Put(answer, NAME, key, name))

    def _on_response(self, key: bytes, write: Write, outcome: object) -> None:
        if isinstance(outcome, Written):
            self.acknowledged.add((key, write))
            self.written += 1
        else:  # nothing was written
            self.covers.pop(write, None)

    def on_disk_rollback(self, host: Host) -> None:
        """After a rollback of the host's disk, stop expecting the writes that no other disk holds."""
        others = [it for it in self._swarm.hosts.values() if it is not host]
        held = {
            (key, write)
            for it in others
            for key in KEYS
            for write in self._with_ancestors(values_of(self.siblings(it, key)))
        }
        self.acknowledged &= held
        self._watch_clients[host.name].reset_cursor()
        for key in KEYS:
            self._shown.pop((host.name, key), None)

    def _with_ancestors(self, shown: frozenset[Write]) -> set[Write]:
        """Return the given writes and all writes that they replace, directly or transitively."""
        found: set[Write] = set()
        left = set(shown)
        while left:
            write = left.pop()
            found.add(write)
            left |= self.covers.get(write, frozenset()) - found
        return found

    def at_quiet(self) -> None:
        for host in self._swarm.hosts.values():
            self._check_watch_client(host)
            for key in KEYS:
                siblings = self.siblings(host, key)
                shown = values_of(siblings)
                replaced = self._with_ancestors(
                    frozenset().union(*(self.covers.get(it, frozenset()) for it in shown))
                )
                resurrected = sorted(shown & replaced)
                require(not resurrected, f"B3: {resurrected} reappeared on {host.name}")
                if all(it.entry.value is not None for it in siblings):
                    lost = {write for of, write in self.acknowledged if of == key} - self._with_ancestors(
                        shown
                    )
                    lost = {it for it in lost if not self._is_deleted(it)}
                    require(
                        not lost, f"B2: {sorted(lost)} are gone from {host.name}, and {sorted(shown)} there"
                    )

    def _check_watch_client(self, host: Host) -> None:
        assert host.node is not None
        client = self._watch_clients[host.name]
        client.read(host, self._keyspace)
        page = host.node.queries.root_store.scan(NAME, b"", None, 10, self._swarm.instant(host))
        assert isinstance(page, ScanPage)
        actual = {entry.key: entry for entry in page.items}
        require(actual == client.known, f"B4: {host.name} has {actual}, but its watcher has {client.known}")

    def _is_deleted(self, write: Write) -> bool:
        """Return whether `write` is a delete, or a delete has replaced it or one of its successors."""
        deletes = [seen for it, seen in self.covers.items() if it.startswith(b"deleted")]
        return write.startswith(b"deleted") or write in self._with_ancestors(frozenset().union(*deletes))


def values_of(siblings: list[KeyVersion]) -> frozenset[Write]:
    return frozenset(it.entry.value for it in siblings if it.entry.value is not None)


def plan(*, restores: bool, wrong_clock: bool = False) -> Plan:
    rare_s = 1e9
    return Plan(
        nodes=3,
        faults_s=15,
        quiet_s=20 if not wrong_clock else 40,
        writes_per_s=5,
        restore_every_s=2 if restores else rare_s,
        wrong_clock_ms=900_000 if wrong_clock else 0,
    )


def seed_runner(policy: str, settings: Plan) -> Callable[[int], None]:
    def run(seed: int) -> None:
        swarm = Swarm(seed, settings)
        writers = Writers(swarm, policy)
        swarm.watchers = writers
        swarm.run()
        assert writers.written > 5

    return run


@pytest.mark.long(except_for=["settings0-fww"])
@pytest.mark.parametrize("policy", [FWW, MANUAL])
@pytest.mark.parametrize(
    "settings", [plan(restores=False), plan(restores=True), plan(restores=False, wrong_clock=True)]
)
def test_siblings_are_kept_until_resolved(policy: str, settings: Plan) -> None:
    """Siblings survive crashes, partitions and pauses. A restored disk loses only unreplicated writes."""
    for seed in range(2):
        seed_runner(policy, settings)(seed)


CONFLICTING_WRITES = Seeded(seed_runner(MANUAL, plan(restores=False)), range(20))


def written_after_a_restore() -> None:
    """A node is restored from a backup that lacks its last write, and writes the key again while it is isolated."""
    cluster = ScriptedCluster(2, tombstone_age_s=60)
    writers = cluster.watchers = Writers(cluster, MANUAL)
    a, _ = cluster.nodes

    def write(value: Write, *seen: Write) -> None:
        writers.covers[value] = frozenset(seen)
        cluster.handle(a, Put(ignore, NAME, KEYS[0], value))
        cluster.until(lambda: value in values_of(writers.siblings(a, KEYS[0])), 30, "the write is not stored")
        cluster.advance(0.5)

    cluster.advance(CALM_S)
    write(b"first")
    backup = a.disk.copy()
    write(b"lost", b"first")
    cluster.isolate(a)
    cluster.restore(a, backup)
    write(b"concurrent", b"first")
    cluster.heal()


def test_a_restored_node_keeps_the_sibling_that_it_lost() -> None:
    """A write after a restore does not replace the write that only a peer still has."""
    written_after_a_restore()


@caught_by(written_after_a_restore, "B1")
def restart_reuses_sibling_row(patch):
    """A node reuses its sibling rows after a restart, which is unsafe after a restore from backup."""
    patch.setattr("peernode.protocol.store_wiring.make_writer_id", lambda node, run, began: node[:10])
    patch.setattr("peernode.protocol.kv.conflicts.row_names.origin_tag", lambda origin: origin[0][:4])
    patch.setattr(RowNames, "is_own", lambda self, name, origin: name.startswith(origin[0][:4]))
    patch.setattr(
        "peernode.protocol.kv.conflicts.resolution.encode",
        lambda tag, key, value, _, seen, at: encode(
            tag, key, value, max(seen.values(), default=0) + 1, seen, at
        ),
    )


@caught_by(CONFLICTING_WRITES, "B1")
def ignores_context(patch):
    """A write ignores the client's causal context, and replaces all siblings that the node has."""
    write = SiblingWrites._write

    def write_all(self: SiblingWrites, *args: Any) -> Entry:
        return write(self, *args[:5])

    patch.setattr(SiblingWrites, "_write", write_all)


@caught_by(CONFLICTING_WRITES, "B3")
def context_is_not_transitive(patch):
    """A write that replaces a sibling does not also supersede the versions which that sibling replaced."""
    following = KeyVersions.next_write

    def next_row(
        self: KeyVersions, names: Any, origin: Any, seen: CausalContext
    ) -> tuple[bytes, CausalContext]:
        return (
            following(self, names, origin, seen)[0],
            {it.name: it.counter for it in self.siblings if it.counter <= seen.get(it.name, 0)},
        )

    patch.setattr(KeyVersions, "next_write", next_row)


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """The checks catch each mutant that loses a sibling or resurrects a replaced one."""
    mutant.assert_caught()
