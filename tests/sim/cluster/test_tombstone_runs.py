"""Tests of tombstone garbage collection and counter resets under random faults, with mutants for the checks."""

from __future__ import annotations

from dataclasses import replace

import pytest
from msgspec import structs

from peernode.protocol.antientropy.pre_horizon import PreHorizonEntries
from peernode.protocol.antientropy.reconcile import Reconciler
from peernode.protocol.gc.collector import TombstonePurger
from peernode.protocol.kv import writes
from peernode.protocol.kv.counters.layout import CounterShare
from peernode.protocol.kv.counters.reset import CounterReset
from peernode.protocol.kv.gc_tasks import DeadEphemeralKeysTask, StrayCounterRowsTask
from peernode.protocol.kv.watcher import Watcher
from peernode.protocol.limits import TOMBSTONES_KEPT
from peernode.protocol.replica.digests import StoreDigests
from peernode.protocol.replica.gc_horizon import is_before_horizon
from peernode.protocol.replica.replica import Replica

from ..mutation import Seeded, caught_by, mutants_of, noop, wrap
from .hosts import Plan
from .regressions import counter_mutants, write_order_mutants
from .rejoin_runs import RejoinSwarm
from .tombstone_runs import NEVER_S, GcSwarm, gc_plan


def counter_plan(seed: int) -> Plan:
    """Return a plan without tombstone purges or disk rollbacks, in which no increment may be lost."""
    plan = gc_plan(4 * seed + 1)
    return replace(
        plan, tombstones_kept=TOMBSTONES_KEPT, restore_every_s=NEVER_S, writes_per_s=2, tied=0, quiet_s=18
    )


@pytest.mark.parametrize("seed", [0, 1, 2, 3, 142, 469, 513, 519, 637, 766])
def test_gc_purges_tombstones_and_keeps_live_data(seed: int) -> None:
    """Under random faults, tombstones are purged without losing live data or undoing deletes.

    tombstone_runs.py runs more seeds, and test_regressions.py has schedules for the bugs that it found. These seeds
    cover further cases:

    - 469: reconciliation deleted an entry that the manifest listed
    - 519: a tick closed a link and left a heartbeat overdue
    - 142, 513 and 766: a counter won on nodes that had purged a tombstone, and lost on the others
    - 637: a value was stored after its expiry, and the run ended before it was purged
    """
    GcSwarm(seed).run()


@pytest.mark.parametrize(
    "seed",
    [
        0,
        1,
        2,
        5,
        7,
        27,
        76,
        89,
        222,
        357,
        374,
        459,
        578,
        697,
        727,
        789,
        861,
        904,
        954,
        99,
        723,
        729,
        787,
        799,
        391,
    ],
)
def test_last_write_wins_in_any_rejoin_order(seed: int) -> None:
    """After isolated nodes reconnect in any order, every node has the clients' last write (see rejoin_runs.py).

    The seeds cover these cases:

    - 27: a counter and a tombstone lifted above the GC horizon replaced each other forever
    - 89: the rewrite of an orphaned entry undid a delete
    - 76: a client refreshes the TTL of a write that is not durable yet
    - those listed from 222 to 954: a deleted value was resurrected because its key had an earlier entry, or because
      its sender was not behind the GC horizon
    - those listed from 99 to 799: a counter created on an absent key conflicted with a tombstone, or with the value
      that the tombstone had deleted
    - 391: a node deleted a live value because an old copy of it arrived during a sync
    """
    RejoinSwarm(seed).play()


@pytest.mark.parametrize("seed", [0, 1, 12])
def test_counter_reset_cancels_only_observed_increments(seed: int) -> None:
    """A set or delete of a counter cancels exactly the increments that it observed (see workloads/counters.py).

    In seed 12, a set cancelled an increment that a delete was hiding from the set's client.
    """
    GcSwarm(seed, counter_plan(seed)).run()


def gc_runs(*first: int) -> Seeded:
    return Seeded(lambda seed: GcSwarm(seed).run(), range(40), first)


def counter_runs(*first: int) -> Seeded:
    return Seeded(lambda seed: GcSwarm(seed, counter_plan(seed)).run(), range(40), first)


def rejoin_runs(*first: int) -> Seeded:
    return Seeded(lambda seed: RejoinSwarm(seed).play(), range(1, 40), first)


@caught_by(gc_runs(10), "C1")
def manifest_removes_nothing(patch):
    """The entries that a manifest omits stay."""
    patch.setattr(Reconciler, "_remove_entry", noop)


@caught_by(gc_runs(), "E1")
def resurrects_stored_entries(patch):
    """Stored entries from before the GC horizon are judged like incoming ones."""

    def treating_stored_entries_as_incoming(original, self, turn, *rest):
        for entry in self._replica._store.entries.values():
            if entry.value is not None and is_before_horizon(entry, self._replica.horizons.by_keyspace):
                self._resolve_entry(turn, entry, 0)
        return original(self, turn, *rest)

    wrap(patch, PreHorizonEntries, "resolve", treating_stored_entries_as_incoming)


@caught_by(gc_runs(), "E3")
def never_purges_tombstones(patch):
    """Tombstones are kept forever."""
    patch.setattr(TombstonePurger, "_try_purge", noop)


@caught_by(gc_runs(3), "E3")
def keeps_stray_counter_rows(patch):
    """The rows of a counter that no longer exists are kept forever."""
    patch.setattr(StrayCounterRowsTask, "_is_stray", noop)


@caught_by(gc_runs(30), "E3")
def keeps_keys_of_ended_runs(patch):
    """The ephemeral keys of a finished process are kept forever."""
    patch.setattr(DeadEphemeralKeysTask, "step", lambda *_: True)


@caught_by(gc_runs(10), "E2")
def deletes_every_pre_horizon_refresh(patch):
    """A TTL refresh from before the GC horizon is deleted even if this node never had its value."""
    patch.setattr(PreHorizonEntries, "_has_seen", lambda self, entry, parted: entry.refreshed_hlc > 0)


@caught_by(gc_runs(9), "E6")
def refresh_is_a_write(patch):
    """A TTL refresh ranks like a new write of the value."""

    def as_a_write(original, entry, ends_ms):
        return original(entry, ends_ms) if entry.is_counter else (entry.value, ends_ms, 0)

    wrap(patch, writes, "refresh_fields", as_a_write)


@caught_by(gc_runs(9), "C1")
def digests_include_tombstones(patch):
    """Digests include the tombstones of keyspaces in which nodes purge them."""
    wrap(
        patch,
        StoreDigests,
        "__init__",
        lambda original, self, stored, _, progress: original(self, stored, (), progress),
    )


@caught_by(gc_runs(), "W1")
def watcher_ignores_purged_deletes(patch):
    """A watcher that has missed a purged delete continues without a resync."""
    patch.setattr(Watcher, "has_gap", False)


@caught_by(counter_runs(), "K5")
def set_cancels_no_increments(patch):
    """A set or delete of a counter writes no reset rows."""
    patch.setattr(CounterReset, "_write_resets", noop)


@caught_by(counter_runs(2), r"K\d")
def last_reset_wins(patch):
    """Of two resets of a counter row, the later one wins, and not the one that has seen more."""

    def put(original, self, turn, full_key, value, *rest):
        is_cover = full_key[1].endswith(b"c") and value is not None and len(full_key[1]) == 33
        return original(self, turn, full_key, value, *(rest[:1] if is_cover else rest))

    wrap(patch, Replica, "put", put)


@caught_by(counter_runs(), "K5")
def reset_deletes_counter_rows(patch):
    """A set or delete of a counter deletes the rows of other nodes."""

    def deleting_rows(self, turn, shares):
        for share in shares:
            self.delete_row(turn, share.row)

    patch.setattr(CounterReset, "_write_resets", deleting_rows)


@caught_by(counter_runs(), "K4")
def reset_cancels_later_increments(patch):
    """A reset cancels all increments of a row, even those that it has not seen."""
    patch.setattr(CounterShare, "has_increments", property(lambda it: it.reset is None))


@caught_by(counter_runs(1), "K4")
def delete_hides_unseen_increments(patch):
    """A counter stays deleted although it has increments that the delete had not seen."""
    patch.setattr(CounterReset, "_restore_hidden", noop)


@caught_by(rejoin_runs(), "E4")
def inverted_writes_stay_in_random_runs(patch):
    """The random runs, too, catch a lifted write that keeps winning against later ones."""
    write_order_mutants.inverted_writes_stay(patch)


@caught_by(rejoin_runs(), "E5")
def any_node_deletes_counter_rows_in_random_runs(patch):
    """The random runs, too, catch a node that deletes other members' counter rows."""
    counter_mutants.any_node_deletes_counter_rows(patch)


@caught_by(rejoin_runs(19), "E7")
def lifting_drops_ttl(patch):
    """An entry loses its expiry when it is lifted above the GC horizon."""

    def without_its_expiry(original, self, turn, entry, rank):
        original(self, turn, structs.replace(entry, expires_ms=0) if not entry.is_counter else entry, rank)

    wrap(patch, PreHorizonEntries, "_lift", without_its_expiry)


@caught_by(rejoin_runs(30), "S5")
def resurrects_without_lifting(patch):
    """An unseen write from before the GC horizon is merged at its old rank."""

    def without_lifting(original, self, turn, entry, parted):
        if self._is_live(entry) and not self._has_seen(entry, parted):
            self._replica.merge(turn, entry.origin, [entry])
        else:
            original(self, turn, entry, parted)

    wrap(patch, PreHorizonEntries, "_resolve_entry", without_lifting)


@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant of garbage collection, counter resets or write order violates its invariant."""
    mutant.assert_caught()
