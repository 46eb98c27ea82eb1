"""What the simulator knows and no node does: which writes were acknowledged, and which disks hold them.

The keys that it follows are written once and never deleted, so a disk either has one or lacks it.
"""

from collections import defaultdict

from peernode.protocol.core.effects import Effect, Stage
from peernode.protocol.core.rows import Entry, ShardRows
from peernode.protocol.recovery.first_sync import FIRST_SYNC_META_KEY, FirstSyncCause
from peernode.protocol.types import FullKey

from ..cluster.fakes import Disk
from .network import Machine, Network

ROOT = -1
"""Stands for the root store wherever a store is named by the index of its shard."""


class Truth:
    """Follows the acknowledged keys of the root store and of each shard."""

    def __init__(self, network: Network, shards: int) -> None:
        self._network, self.stores = network, (ROOT, *range(shards))
        self.acknowledged_s: dict[int, dict[FullKey, float]] = {it: {} for it in self.stores}
        self.settled: dict[int, set[FullKey]] = {it: set() for it in self.stores}
        """The keys that all copies of a store have held at one time, so that no later copy can be merely stale."""
        self.holders: defaultdict[FullKey, set[Disk]] = defaultdict(set)
        """The disks that have ever stored each key."""
        self._writers: dict[FullKey, Disk] = {}
        self.restored: set[Disk] = set()
        """The stores that came from a copy of a data directory which its node can recognize as one."""
        self.damaged: set[FullKey] = set()
        """The keys whose row has been corrupted on some disk."""
        self.changed_s = network.now_s
        """When a fault last began or ended."""

    def copies(self, store: int) -> dict[Machine, Disk]:
        """Return the copies of a store, including partial ones and those of stopped machines."""
        found = ((it, self.disk_of(it, store)) for it in self._network.machines)
        return {machine: disk for machine, disk in found if disk is not None}

    def whole_copies(self, store: int) -> dict[Machine, Disk]:
        return {machine: disk for machine, disk in self.copies(store).items() if is_whole(disk)}

    def disk_of(self, machine: Machine, store: int) -> Disk | None:
        if store == ROOT:
            return machine.disk
        rows = (it for it in machine.disk.replicas() if it.shard == store and not it.is_dropped)
        return next((machine.disk.shard(it.number) for it in rows), None)

    def keys_on(self, disk: Disk, store: int) -> set[FullKey]:
        return self.acknowledged_s[store].keys() & disk.entries.keys()

    def spreading_keys(self, disk: Disk, store: int, present: list[Machine]) -> set[FullKey]:
        """Return the keys on a disk, except those beyond a sequence gap whose writer is none of `present`.

        No version vector shows such a row, and only its writer is sure to close the gap. Until then it spreads
        only with a sync session that has another cause.
        """
        coverage, writers = disk.coverage(), {self.disk_of(it, store) for it in present}
        return {
            key
            for key in self.keys_on(disk, store)
            if self._writers[key] in writers
            or (entry := disk.entries[key]).seq <= coverage[entry.origin].head
        }

    def common_keys(self, store: int, disks: list[Disk]) -> set[FullKey]:
        return set.intersection(*(self.keys_on(it, store) for it in disks)) if disks else set()

    def on_acknowledged(self, store: int, key: FullKey) -> None:
        self.acknowledged_s[store][key] = self._network.now_s

    def declare_lost(self, store: int) -> None:
        """Stop expecting the keys that an operator gives up, although the disk of a lost machine still has them."""
        self.acknowledged_s[store].clear()
        self.settled[store].clear()

    def on_step(self) -> None:
        for store in self.stores:
            self.settled[store] |= self.common_keys(store, list(self.copies(store).values()))

    def on_disk_replaced(self, machine: Machine, *, is_recognizable: bool) -> None:
        """Stop expecting the keys that are gone for good, and those that a disguised old copy may deny."""
        for store in self.stores:
            self.settled[store] &= {key for it in self.whole_copies(store).values() for key in it.entries}
            if (disk := self.disk_of(machine, store)) is None or not is_whole(disk):
                continue
            if is_recognizable:
                self.restored.add(disk)
            else:  # to its node, this is an ordinary restart
                self.settled[store] &= disk.entries.keys()

    def on_turn(self, machine: Machine, effects: list[Effect]) -> None:
        """Ignore turns, because only commits change a disk."""

    def on_stored(self, machine: Machine, stage: Stage) -> None:
        for row in stage.rows:
            is_shard = isinstance(row, ShardRows)
            for entry in row.rows if is_shard else (row,):
                if isinstance(entry, Entry):
                    disk = machine.disk.shard(row.replica) if is_shard else machine.disk
                    self.holders[entry.keyspace, entry.key].add(disk)
                    self._writers.setdefault((entry.keyspace, entry.key), disk)


def is_whole(disk: Disk) -> bool:
    """Return whether a disk passes for a copy that was complete once. The founder of a cluster stores no cause."""
    cause = disk.get_meta(FIRST_SYNC_META_KEY)
    return cause in (FirstSyncCause.COMPLETE.value, FirstSyncCause.COPIED.value) or (
        cause is None and bool(disk.entries)
    )


def names(keys: set[FullKey]) -> str:
    return " ".join(sorted(key.decode() for _, key in keys))
