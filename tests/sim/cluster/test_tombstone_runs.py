"""Tests of tombstone garbage collection and counter resets under random faults, with mutants for the checks."""

from dataclasses import replace

import pytest

from peernode.protocol.antientropy.pre_horizon import PreHorizonEntries
from peernode.protocol.gc.collector import TombstonePurger
from peernode.protocol.keyspaces.definitions import COUNTERS_KEYSPACE
from peernode.protocol.kv.counters.layout import CounterShare
from peernode.protocol.kv.counters.reset import CounterReset
from peernode.protocol.kv.watcher import Watcher
from peernode.protocol.limits import TOMBSTONES_KEPT
from peernode.protocol.replica.gc_horizon import is_before_horizon

from ..mutation import Seeded, caught_by, mutants_of, noop, wrap
from .hosts import Plan
from .regressions import counter_mutants, write_order_mutants
from .rejoin_runs import RejoinSwarm
from .scripted import ScriptedCluster
from .tombstone_runs import NEVER_S, GcSwarm, gc_plan


def counter_plan(seed: int) -> Plan:
    """Return a plan without tombstone purges or disk rollbacks, in which no increment may be lost."""
    plan = gc_plan(4 * seed + 1)
    return replace(
        plan, tombstones_kept=TOMBSTONES_KEPT, restore_every_s=NEVER_S, writes_per_s=2, tied=0, quiet_s=18
    )


@pytest.mark.seeds(24, sample=2)
def test_gc_purges_tombstones_and_keeps_live_data(seed: int) -> None:
    """Under random faults, tombstones are purged without losing live data or undoing deletes."""
    GcSwarm(seed).run()


@pytest.mark.seeds(40, sample=3)
def test_last_write_wins_in_any_rejoin_order(seed: int) -> None:
    """After isolated nodes reconnect in any order, every node has the clients' last write (see rejoin_runs.py)."""
    RejoinSwarm(seed).play()


def test_history_allows_for_the_refresh_of_a_staged_write() -> None:
    """A TTL refresh extends a write that is not durable yet, although its client has read the previous value."""
    cluster = ScriptedCluster(2)
    a, _ = cluster.nodes
    cluster.record(a, "set", b"previous")
    cluster.advance(1)
    cluster.record(a, "set", b"v", ttl_ms=500)
    cluster.record(a, "touch")
    cluster.advance(10)
    assert cluster.visible_values() == {b"v"}
    cluster.check_outcome()


@pytest.mark.seeds(8, sample=2)
def test_counter_reset_cancels_only_observed_increments(seed: int) -> None:
    """A set or delete of a counter cancels exactly the increments that it observed (see workloads/counters.py)."""
    GcSwarm(seed, counter_plan(seed)).run()


GC_RUNS = Seeded(lambda seed: GcSwarm(seed).run(), range(40))
COUNTER_RUNS = Seeded(lambda seed: GcSwarm(seed, counter_plan(seed)).run(), range(40))
REJOIN_RUNS = Seeded(lambda seed: RejoinSwarm(seed).play(), range(1, 40))


@caught_by(GC_RUNS, "E1")
def resurrects_stored_entries(patch):
    """Stored entries from before the GC horizon are judged like incoming ones."""

    def treating_stored_entries_as_incoming(original, self, turn, *rest):
        for entry in self._replica._store.entries.values():
            if entry.value is not None and is_before_horizon(entry, self._replica.horizons.by_keyspace):
                self._resolve_entry(turn, entry, 0)
        return original(self, turn, *rest)

    wrap(patch, PreHorizonEntries, "resolve", treating_stored_entries_as_incoming)


@caught_by(GC_RUNS, "E3")
def never_purges_tombstones(patch):
    """Tombstones are kept forever."""
    patch.setattr(TombstonePurger, "_try_purge", noop)


@caught_by(GC_RUNS, "W1")
def watcher_ignores_purged_deletes(patch):
    """A watcher that has missed a purged delete continues without a resync."""
    patch.setattr(Watcher, "has_gap", False)


@caught_by(COUNTER_RUNS, "K5")
def set_cancels_no_increments(patch):
    """A set or delete of a counter writes no reset rows."""
    patch.setattr(CounterReset, "_write_resets", noop)


@caught_by(COUNTER_RUNS, "K5")
def reset_deletes_counter_rows(patch):
    """A set or delete of a counter deletes the rows of other nodes."""

    def deleting_rows(self, turn, shares):
        for share in shares:
            self._replica.put(turn, (COUNTERS_KEYSPACE, share.row.key), None, 0, share.row.value_hlc)

    patch.setattr(CounterReset, "_write_resets", deleting_rows)


@caught_by(COUNTER_RUNS, "K4")
def reset_cancels_later_increments(patch):
    """A reset cancels all increments of a row, even those that it has not seen."""
    patch.setattr(CounterShare, "has_increments", property(lambda it: it.reset is None))


@caught_by(REJOIN_RUNS, "E4")
def inverted_writes_stay_in_random_runs(patch):
    """The random runs, too, catch a lifted write that keeps winning against later ones."""
    write_order_mutants.inverted_writes_stay(patch)


@caught_by(REJOIN_RUNS, "E5")
def any_node_deletes_counter_rows_in_random_runs(patch):
    """The random runs, too, catch a node that deletes other members' counter rows."""
    counter_mutants.any_node_deletes_counter_rows(patch)


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant of garbage collection, counter resets or write order violates its invariant."""
    mutant.assert_caught()
