"""A simulated cluster with one sharded keyspace, and the actions of its operators and clients."""

from collections import Counter
from collections.abc import Callable
from itertools import count
from random import Random

import msgspec

from peernode.protocol.collections.layout import CollectionKind, member_key, prefix_of
from peernode.protocol.config import Config
from peernode.protocol.core.turn import Turn
from peernode.protocol.errors import RequestError
from peernode.protocol.features.sharding.replicas.replica import ShardReplica
from peernode.protocol.inputs import (
    Delete,
    Increment,
    Input,
    Put,
    ShardInput,
    Touch,
    WaitForHeads,
    WriteMembers,
)
from peernode.protocol.keyspaces.definitions import MEMBERS_KEYSPACE, SYSTEM_KEYSPACE, define_sharded, encode
from peernode.protocol.keyspaces.placement import Placement
from peernode.protocol.keyspaces.shard_directory import (
    ASSIGNMENT_PREFIX,
    FOUNDERS_PREFIX,
    Assignment,
    Founders,
    directory_key,
)
from peernode.protocol.outcomes import CountResult, Done, Written

from ..cluster.checks import require
from ..cluster.fakes import Disk
from .checks import VALUE, Fact, ShardChecks, is_complete
from .network import Machine, Network

NAME = "big"
OUTSIDER = "x"
"""The name of the machine whose tags never match the keyspace's rule."""
LONG_TTL_MS = 86_400_000
SETTLE_S = 200.0
TIMING = {
    # Membership is slow, because other simulators test it and its messages would take most of the CPU time.
    "heartbeat_s": 4.0,
    "probe_after_s": 14.0,
    "stalled_s": 15.0,
    "silence_s": 16.0,
    "silent_link_close_s": 30.0,
    "redial_min_s": 2.0,
    "redial_dead_s": 8.0,
    "lag_credit_s": 1.0,
    "tombstone_age_s": 8.0,
    "tombstones_kept": 0,
    "shard_join_s": 4.0,
    "shard_lost_s": 4.0,
    "sync_rows_max": 6,
    "sync_deferred_s": 8.0,
    "checkpoint_origins_min": 4,
}

Table = list[list[Machine]]


class ShardCluster(Network):
    """Has one machine for each letter of `names`. The first `replicas` of them found every shard."""

    def __init__(self, names: str, replicas: int, shards: int = 1, seed: int = 0) -> None:
        zones = {name: "us" if name == OUTSIDER else "eu" for name in names}
        super().__init__(
            [Config(it, f"{it}:1", tags=(("zone", zones[it]),), **TIMING) for it in names], Random(seed)
        )
        self.placement = Placement(shards, replicas, (("zone", ("eu",)),))
        self.definition = define_sharded(NAME, self.placement)
        self.eligible = [it for it in self.machines if it.name != OUTSIDER]
        self.checks = ShardChecks(self, self.definition)
        self.observers.append(self.checks)
        self._serials = count()
        self._increments: Counter[tuple[int, str]] = Counter()
        self._last_updates: Counter[int] = Counter()

    # Operators

    def start(self) -> None:
        """Start all machines, and stage the creation of the keyspace."""
        for machine in self.machines:
            self.boot(machine, is_first=machine is self.machines[0])
        self.advance(1)
        first, table = self.machines[0], [self.eligible[: self.placement.replicas]] * self.placement.shards
        self.write_system_rows(
            first,
            {
                self.definition.key: encode(self.definition),
                **self._founders(table),
                **self._assignment(table),
            },
        )
        while not first.node.queries.shards.definitions:
            self.run_round()

    def assign(self, machine: Machine, table: Table) -> None:
        """Write an assignment on one node, from which it spreads like any other row."""
        self.note("assign", machine, table)
        self.write_system_rows(machine, self._assignment(table))

    def believe(self, machine: Machine, *table: list[Machine]) -> None:
        """Make one node act on an assignment that no other node receives."""
        self.note("believe", machine, table)
        ((key, value),) = self._assignment(list(table)).items()
        self.handle(machine, lambda _: machine.node.queries.shards.map.directory.apply_entry(key, value))

    def replace_disk(self, machine: Machine, backup: Disk | None = None) -> None:
        """Kill a node, and give it an empty disk or a backup."""
        self.crash(machine)
        self.note("restore" if backup else "wipe", machine)
        machine.disk = backup or Disk()
        self.checks.on_disk_lost()
        if backup:
            self.checks.expect_stale_replicas(set())

    def _assignment(self, table: Table) -> dict[bytes, bytes]:
        return {
            directory_key(ASSIGNMENT_PREFIX, self.definition.id): msgspec.msgpack.encode(assignment_of(table))
        }

    def _founders(self, table: Table) -> dict[bytes, bytes]:
        members = {it for row in table for it in row}
        self.checks.expect_stale_replicas(members)
        store_ids = [it.node.components.write_gate.store_id for it in sorted(members, key=lambda it: it.id)]
        founders = Founders(assignment_of(table), store_ids, 1 + self.checks.counts["forced"])
        return {directory_key(FOUNDERS_PREFIX, self.definition.id): msgspec.msgpack.encode(founders)}

    def write_system_rows(self, machine: Machine, rows: dict[bytes, bytes]) -> None:
        def write(turn: Turn) -> None:
            root = machine.node.components
            for key, value in rows.items() if root.readiness.may_write(turn) else ():
                root.replica.put(turn, (SYSTEM_KEYSPACE, key), value, 0)

        self.handle(machine, write)

    # Clients. Each request goes to the machine's own replica, which refuses it unless it is ready.

    def replica(self, machine: Machine, shard: int = 0) -> ShardReplica | None:
        return machine.node and machine.node.queries.shards.replicas.get((self.definition.id, shard))

    def ready(self, machine: Machine, shard: int = 0) -> ShardReplica | None:
        return machine.node and machine.node.queries.shards.ready((self.definition.id, shard))

    def submit(self, machine: Machine, shard: int, request: Input) -> None:
        self.handle(machine, ShardInput((self.definition.id, shard), request))

    def new_fact(self, shard: int) -> Fact:
        key = b"k%d." % next(self._serials)
        fact = self.checks.facts[self.definition.id, key] = Fact(shard, key, (self.definition.id, key))
        return fact

    def put(self, machine: Machine, shard: int = 0, acks: int = 0) -> Fact:
        fact = self.new_fact(shard)
        self.submit(machine, shard, Put(self.promise(fact, "copies", acks), NAME, fact.key, VALUE, acks=acks))
        return fact

    def add_field(self, machine: Machine, shard: int = 0) -> Fact:
        key, member = b"hash%d" % shard, b"f%d." % next(self._serials)
        full_key = (
            MEMBERS_KEYSPACE,
            member_key(prefix_of((self.definition.id, key)), CollectionKind.HASH, member),
        )
        fact = self.checks.facts[full_key] = Fact(shard, key, full_key, member)
        self.submit(
            machine,
            shard,
            WriteMembers(
                self.promise(fact, "copies", 0), NAME, key, CollectionKind.HASH, ((member, VALUE, 0),)
            ),
        )
        return fact

    def delete(self, machine: Machine, fact: Fact, acks: int = 0) -> None:
        """Delete a fact that the machine holds."""
        fact.delete_copies = fact.delete_copies or 0
        if fact.member is None:
            request = Delete(self.promise(fact, "delete_copies", acks), NAME, fact.key, acks=acks)
        else:
            request = WriteMembers(
                self.promise(fact, "delete_copies", 0),
                NAME,
                fact.key,
                CollectionKind.HASH,
                ((fact.member, None, 0),),
            )
        self.submit(machine, fact.shard, request)

    def touch(self, machine: Machine, fact: Fact) -> None:
        self.submit(machine, fact.shard, Touch(ignore, NAME, fact.key, LONG_TTL_MS))

    def overwrite(self, machine: Machine, shard: int = 0, ttl_ms: int | None = None) -> None:
        self.submit(machine, shard, Put(ignore, NAME, b"contended", VALUE, ttl_ms))

    def increment(self, machine: Machine, shard: int = 0) -> None:
        def on_response(outcome: object) -> None:
            self._increments[shard, "acknowledged" if isinstance(outcome, CountResult) else "refused"] += 1

        self._increments[shard, "sent"] += 1
        self.submit(machine, shard, Increment(on_response, NAME, b"counter"))

    def update_at_primaries(self, shard: int = 0) -> None:
        """Run a read-modify-write on each acting primary. Without faults, it must read the previous one's result."""
        for machine in self.machines:
            if (replica := self.ready(machine, shard)) and replica.role.is_acting:
                entry = replica.components.replica.newest((self.definition.id, b"updated"))
                require(
                    int(entry.value if entry else 0) == self._last_updates[shard],
                    f"takeover: {machine} has missed an update",
                )
                self._last_updates[shard] += 1
                self.checks.counts["updates"] += 1
                self.submit(machine, shard, Put(ignore, NAME, b"updated", b"%d" % self._last_updates[shard]))

    def read_twice(self, first: Machine, second: Machine, fact: Fact) -> None:
        """Take a session token from a machine that holds a fact, and read the fact with it on another."""

        def on_response(outcome: object) -> None:
            if outcome == Done() and fact.delete_copies is None and losses == len(self.checks.losses_s):
                require(
                    fact.is_on(self.checks.disks(fact.shard)[second]),
                    f"session: {second} accepts a token but lacks {fact}",
                )

        losses = len(self.checks.losses_s)
        heads = self.ready(first, fact.shard).components.key_reader.token_heads
        self.submit(second, fact.shard, WaitForHeads(on_response, tuple(heads)))

    def promise(self, fact: Fact, attribute: str, acks: int) -> Callable[[object], None]:
        """Return a callback that records how many disks a successful response promises."""
        losses_before = len(self.checks.losses_s)

        def on_response(outcome: object) -> None:
            if isinstance(outcome, Written | Done):
                self.checks.counts["acknowledged"] += 1
                copies = 1 + acks - (len(self.checks.losses_s) - losses_before)
                setattr(fact, attribute, max(copies, getattr(fact, attribute)))
                self.checks.check_copies(fact.shard)

        return on_response

    # The end of a schedule

    def settle(self, *rows: list[Machine]) -> None:
        """End all faults, and check the final state under this assignment, or under the planner's."""
        table, deadline_s = list(rows), self.now_s + SETTLE_S
        self.heal()
        self.advance(1)
        for attempt in count(1):
            views = [
                it.node.queries.shards.map.directory.assignments.get(self.definition.id)
                for it in self.machines
            ]
            if self.has_planner and (planned := next(filter(None, views), None)):
                by_id = {it.id: it for it in self.machines}
                table = [[by_id[it] for it in planned.members_of(shard)] for shard in range(len(table))]
            elif outdated := [
                it for it, view in zip(self.machines, views, strict=True) if view != assignment_of(table)
            ]:
                self.assign(outdated[0], table)
            self.advance(1)
            if not (problem := self.checks.unfinished(table)):
                break
            require(self.now_s < deadline_s, problem)
            if attempt % 8 == 0 and self.checks.losses_s:
                self._recover_from_losses(table)
        for shard, row in enumerate(table):
            self._check_counter(row[0], shard)

    def _recover_from_losses(self, table: Table) -> None:
        """Force the shards that have lost every replica, and delete a key in the others.

        As in a root store, a row behind a sequence gap that a lost disk has left spreads only once tombstones
        are collected in its keyspace, or at the next sync session.
        """
        lost = [
            [] if any(map(is_complete, self.checks.disks(shard).values())) else row
            for shard, row in enumerate(table)
        ]
        if any(lost):
            self.note("force", lost)
            self.checks.counts["forced"] += 1
            self.write_system_rows(
                self.machines[0], {self.definition.key: encode(self.definition), **self._founders(lost)}
            )
        for shard, row in enumerate(table):
            self.delete(row[0], self.put(row[0], shard))

    def _check_counter(self, machine: Machine, shard: int) -> None:
        entry = self.ready(machine, shard).components.key_reader.get(
            NAME, b"counter", self.instant(machine).wall_ms
        )
        assert not isinstance(entry, RequestError)
        total, increments = int(entry.value if entry else 0), self._increments
        least = 0 if self.checks.losses_s else increments[shard, "acknowledged"]
        most = increments[shard, "sent"] - increments[shard, "refused"]
        require(least <= total <= most, f"counter: shard {shard} has {total} instead of {least} to {most}")


def assignment_of(table: Table) -> Assignment:
    return Assignment.of([[machine.id for machine in row] for row in table])


def ignore(outcome: object) -> None:
    """Discard the response to a request that promises nothing that is checked."""
