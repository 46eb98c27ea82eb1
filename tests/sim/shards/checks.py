"""The invariants of a sharded keyspace. The first word of each violation names its invariant.

Most checks follow *facts*: keys and hash fields that are written once, may have their TTL refreshed, and may be
deleted by a client that has seen them. Their correct state does not depend on the order of timestamps.
"""

from collections import Counter
from dataclasses import dataclass, field

from peernode.protocol.core.effects import Effect, Send, Stage
from peernode.protocol.core.rows import DroppedRow, Entry, ReplicaRow, ShardRows
from peernode.protocol.features.sharding.replicas.messages import ShardBulk
from peernode.protocol.keyspaces.definitions import KeyspaceDefinition
from peernode.protocol.recovery.first_sync import FIRST_SYNC_META_KEY, FirstSyncCause
from peernode.protocol.replica.messages import Batch, Chunk
from peernode.protocol.replica.store import FullKey

from ...unit.fixtures.node import payloads
from ..cluster.checks import require
from ..cluster.fakes import Disk
from .network import Machine, Network

VALUE = b"resident value"
HANDOFF_WINDOW_S = 6.0
"""An upper bound for the duration of one handoff attempt."""


@dataclass(eq=False)
class Fact:
    """A key, or a field of the hash `key`, that is written once. `full_key` names its row."""

    shard: int
    key: bytes
    full_key: FullKey
    member: bytes | None = None
    copies: int = 0
    """On how many disks the write must be: as many as acknowledged, less those lost since."""
    delete_copies: int | None = None
    """The same number for the delete, or None if no client has attempted one."""
    first_entry: Entry | None = None
    is_settled: bool = False
    """Whether every replica has held the value at one time, so that every later ready replica must hold it."""
    deleted_on: set[Disk] = field(default_factory=set)
    may_return: bool = False
    """Whether a complete replica has purged the tombstone before it heard of the write, as a root store may too."""

    def is_on(self, disk: Disk) -> bool:
        entry = disk.entries.get(self.full_key)
        return entry is not None and entry.value is not None

    def __str__(self) -> str:
        return (self.key + (self.member or b"")).decode()


class ShardChecks:
    """Checks the invariants after every turn and every commit."""

    def __init__(self, network: Network, definition: KeyspaceDefinition) -> None:
        self._network, self._definition, self._placement = network, definition, definition.placement
        self.facts: dict[FullKey, Fact] = {}
        self.counts: Counter[str] = Counter()
        self.losses_s: list[float] = []
        self.unfounded: set[Machine] = set()
        """The founders that may still start an empty ready replica."""
        self._drops: list[tuple[float, int]] = []
        self._dots: dict[tuple, tuple] = {}
        self._serving: set[object] = set()
        self._shards_with_deletes: set[int] = set()

    def disks(self, shard: int) -> dict[Machine, Disk]:
        """Return the stored replicas of a shard that are not dropped, whether or not their machines run."""
        return {
            machine: machine.disk.shard(row.number)
            for machine in self._network.machines
            for row in machine.disk.replicas()
            if row.shard == shard and not row.is_dropped
        }

    def on_disk_lost(self) -> None:
        self.losses_s.append(self._network.now_s)
        self.counts["lost disks"] += 1
        for fact in self.facts.values():
            fact.copies -= 1
            if fact.delete_copies is not None:
                fact.delete_copies -= 1

    def expect_stale_replicas(self, founders: set[Machine]) -> None:
        """Allow for ready replicas that lack old writes, after a restore or a forced rebalance."""
        self.unfounded |= founders
        for fact in self.facts.values():
            fact.is_settled = False

    def on_turn(self, machine: Machine, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Send) and VALUE in effect.frame:
                self._check_frame(machine, effect)
            elif isinstance(effect, Stage):
                for row in effect.rows:
                    if isinstance(row, ReplicaRow) and row.is_dropped:
                        self._check_drop(machine, row)
        local = machine.node.components.sharding.replicas
        for shard, replica in local.replicas.items():
            if replica not in self._serving and local.ready(shard):
                self._serving.add(replica)
                self._network.note(machine, "serves", shard[1])
                for fact in self._undeleted(shard[1]):
                    require(
                        not fact.is_settled or fact.is_on(replica.components.store),
                        f"completeness: {machine} serves without {fact}",
                    )
            if any(it.timestamp for it in replica.components.replica.horizons.by_keyspace.values()):
                require(
                    shard[1] in self._shards_with_deletes,
                    f"isolation: {machine} has the GC horizon of another shard",
                )

    def on_stored(self, machine: Machine, stage: Stage) -> None:
        for row in stage.rows:
            if isinstance(row, Entry):
                require(VALUE not in (row.value or b""), f"residency: the root store of {machine} has a key")
            elif isinstance(row, ReplicaRow):
                self._network.note(machine, row)
                require(self._is_allowed(machine), f"residency: {machine} has a replica")
                self.check_copies(row.shard)
            elif isinstance(row, ShardRows):
                (shard,) = (it.shard for it in machine.disk.replicas() if it.number == row.replica)
                if changes := [it for it in row.rows if isinstance(it, Entry | DroppedRow)]:
                    for change in changes:
                        self._check_change(machine, shard, machine.disk.shard(row.replica), change)
                    self.check_copies(shard)

    def check_copies(self, shard: int) -> None:
        """Check that each acknowledged write is in as many complete replicas as promised."""
        disks = list(self.disks(shard).values())
        complete = list(filter(is_complete, disks))
        is_founded = all(it.disk.records("founded") for it in self.unfounded) and not self.counts["forced"]
        for fact in self._undeleted(shard):
            copies = sum(map(fact.is_on, complete))
            require(
                copies >= fact.copies, f"durability: {fact} is on {copies} disks instead of {fact.copies}"
            )
            fact.is_settled |= is_founded and 0 < copies == len(disks)

    def _check_change(self, machine: Machine, shard: int, disk: Disk, row: Entry | DroppedRow) -> None:
        fact = self.facts.get((row.keyspace, row.key))
        self._network.note(machine, "stores", str(fact or ""), row)
        if isinstance(row, DroppedRow):
            self.counts["purged rows"] += 1
            if fact and disk in fact.deleted_on and is_complete(disk):
                coverage = disk.coverage().get(fact.first_entry.origin)
                fact.may_return |= coverage is None or not coverage.covers(fact.first_entry.seq)
            return
        write = (row.key, row.hlc)
        require(
            self._dots.setdefault((shard, row.origin, row.seq), write) == write,
            f"uniqueness: {machine} stores a second write with one sequence number",
        )
        if row.value is None or row.expires_ms:
            self._shards_with_deletes.add(shard)
        if fact and row.value is None:
            fact.deleted_on.add(disk)
        elif fact:
            fact.first_entry = fact.first_entry or row
            require(fact.may_return or disk not in fact.deleted_on, f"deletion: {fact} is back on {machine}")

    def _check_drop(self, machine: Machine, row: ReplicaRow) -> None:
        """Check that a node decides to drop a complete replica only when enough others hold all its values."""
        disk, now_s = machine.disk.shard(row.number), self._network.now_s
        if not is_complete(disk):
            return
        self.counts["handoffs"] += 1
        others = [it for it in self.disks(row.shard).values() if it is not disk and is_complete(it)]
        needed, since_s = self._placement.replicas, now_s - HANDOFF_WINDOW_S
        if any(at_s > since_s and shard == row.shard for at_s, shard in self._drops):
            # A peer may have confirmed, and then handed off to a disk whose loss this node cannot observe.
            needed -= sum(at_s > since_s for at_s in self.losses_s)
        self._drops.append((now_s, row.shard))
        for fact in self._undeleted(row.shard):
            copies = sum(map(fact.is_on, others))
            require(
                copies >= needed or not fact.is_on(disk),
                f"handoff: {machine} drops {fact}, which {copies} others hold",
            )

    def _check_frame(self, machine: Machine, send: Send) -> None:
        outsiders = [
            it for link, it in machine.links.items() if link in send.links and not self._is_allowed(it)
        ]
        require(
            not (outsiders and payloads([send], ShardBulk | Batch | Chunk)),
            f"residency: {machine} sends rows to {outsiders}",
        )

    def _is_allowed(self, machine: Machine) -> bool:
        return self._placement.allows(machine.config.tags)

    def _undeleted(self, shard: int) -> list[Fact]:
        return [it for it in self.facts.values() if it.shard == shard and it.delete_copies is None]

    def unfinished(self, table: list[list[Machine]]) -> str:
        """Describe what keeps the cluster from its final state under an assignment, or return an empty string."""
        for shard, assigned in enumerate(table):
            disks, shard_id = self.disks(shard), (self._definition.id, shard)
            replicas = [it.node.queries.shards.ready(shard_id) for it in assigned]
            if len(disks) != self._placement.replicas or disks.keys() != set(assigned) or not all(replicas):
                return f"placement: shard {shard} is assigned to {assigned}, but {list(disks)} hold it"
            for machine, replica in zip(assigned, replicas, strict=True):
                if replica.peers.connected.keys() != {it.id for it in assigned if it is not machine}:
                    return f"placement: shard {shard} on {machine} is connected to the wrong peers"
                if replica.role.is_acting != (machine is assigned[0]):
                    return f"placement: {machine} has the wrong role in shard {shard}"
            first, *rest = (
                {it for it in disk.entries.values() if it.value is not None} for disk in disks.values()
            )
            for other in rest:
                if other != first:
                    return f"convergence: shard {shard} differs in {sorted(it.key for it in first ^ other)}"
        for fact in self.facts.values():
            is_deleted = (fact.delete_copies or 0) > 0 and not fact.may_return
            if is_deleted and any(map(fact.is_on, self.disks(fact.shard).values())):
                return f"deletion: {fact} exists in the end"
        if any(row.is_dropped for it in self._network.machines for row in it.disk.replicas()):
            return "placement: a dropped replica is not purged"
        return ""


def is_complete(disk: Disk) -> bool:
    return disk.get_meta(FIRST_SYNC_META_KEY) == FirstSyncCause.COMPLETE.value
