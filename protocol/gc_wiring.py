"""Constructs the garbage collector of one store, and lists its tasks in the order in which they run."""

from collections.abc import Callable, Iterable
from typing import Protocol

from .antientropy.receiver import SyncReceiver
from .antientropy.write_readiness import Readiness
from .collections.format_upgrade import FormatGate
from .collections.maintenance_scheduler import RepairQueue, RepairScan
from .commit.idle_locks import IdleLockSweeper
from .commit.request_types import TxnTask
from .config import Config
from .core.turn import Turn
from .gc.collector import GarbageCollector, GcTask, TombstonePurger
from .gc.expired_values import ExpiredValuePurger
from .gc.orphan_entry_rewrite import OrphanRewriter
from .gc.voted_tombstones import VotedTombstones
from .keyspaces.index import Keyspaces
from .kv.conflicts.erasure import ValueEraser
from .kv.conflicts.purge import DeadKeyPurger, PlaceholderScan
from .kv.conflicts.row_repair import SiblingRepair
from .kv.conflicts.superseded import SupersededVersions
from .kv.counters.reset import CounterReset
from .kv.counters.stranded import StrandedCounters
from .kv.gc_tasks import DeadEphemeralKeysTask, StrayCounterRowsTask
from .limits import COUNTER_TOMBSTONES_WAITING_MAX
from .membership.cluster_view import ClusterView
from .membership.node_ephemeral_keys import EphemeralOwners
from .replica.replica import Replica
from .replica.store import Store
from .types import Instant


class CollectedStore(Protocol):
    """The components of a store on which its garbage collector depends. `StoreComponents` has them."""

    config: Config
    store: Store
    replica: Replica
    keyspaces: Keyspaces
    cluster: ClusterView
    ephemeral_owners: EphemeralOwners
    readiness: Readiness
    sync_receiver: SyncReceiver
    counter_reset: CounterReset
    collection_gate: FormatGate
    repair: RepairQueue
    superseded_versions: SupersededVersions
    sibling_repair: SiblingRepair
    value_eraser: ValueEraser
    value_purger: ExpiredValuePurger
    purger: TombstonePurger


def build_tombstone_purger(
    parts: CollectedStore, voted: VotedTombstones, sharers: Callable[[], Iterable[TombstonePurger]]
) -> TombstonePurger:
    """Construct the task that purges tombstones, apart from those that a counter or a voter still needs."""
    config = parts.config
    replica = parts.replica
    store = parts.store
    waiting_max = min(config.tombstones_kept, COUNTER_TOMBSTONES_WAITING_MAX)
    stranded = StrandedCounters(
        replica, store, parts.counter_reset, parts.cluster, parts.sync_receiver.peer_heads, waiting_max
    )
    return TombstonePurger(
        config, replica, store, voted, stranded.without_needed, parts.counter_reset.delete_idle_rows, sharers
    )


def build_garbage_collector(
    parts: CollectedStore, voted: VotedTombstones, transact: Callable[[Turn, TxnTask], None], now: Instant
) -> GarbageCollector:
    """Construct the collector with all its tasks. A witness only purges tombstones."""
    config = parts.config
    replica = parts.replica
    store = parts.store
    orphan_rewriter = OrphanRewriter(replica, store, parts.cluster, parts.counter_reset.awaits_increments)
    dead_keys = DeadKeyPurger(config, replica, parts.keyspaces, store, parts.cluster)
    tasks: tuple[GcTask, ...] = (
        parts.purger,
        *([] if config.is_leaf else [orphan_rewriter]),
        replica.uncovered_writes.dots,
        parts.superseded_versions.counters,
        parts.value_eraser,
        StrayCounterRowsTask(replica, store, parts.counter_reset),
        dead_keys,
        PlaceholderScan(replica, parts.keyspaces, store, parts.sibling_repair, parts.value_eraser, dead_keys),
        DeadEphemeralKeysTask(replica, store, parts.ephemeral_owners),
        RepairScan(store, parts.repair, parts.collection_gate, config.tombstone_age_s),
        IdleLockSweeper(config, replica, store, parts.cluster, voted, transact),
    )
    return GarbageCollector(
        config,
        replica,
        (parts.purger,) if config.is_witness else tasks,
        now,
        parts.value_purger,
        parts.readiness,
    )
