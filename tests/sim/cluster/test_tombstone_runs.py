"""Tests of tombstone garbage collection and counter resets under random faults, with mutants for the checks."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest
from msgspec import structs

from peernode.protocol.antientropy import reconcile
from peernode.protocol.antientropy.pre_horizon import PreHorizonEntries
from peernode.protocol.antientropy.reconcile import Reconciler
from peernode.protocol.core.rows import Entry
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

from .checks import Violation
from .hosts import Plan
from .mutation import assert_some_seed_violates
from .regressions.tombstones import PRESENT, old_version_arrives_during_manifest
from .rejoin_runs import RejoinSwarm
from .test_regressions import Mutation, all_have_left, noop, wrapped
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


def last_reset_wins(
    original: object, self: Replica, turn: object, full_key: tuple, value: object, *rest: int
) -> Entry:
    is_cover = full_key[1].endswith(b"c") and value is not None and len(full_key[1]) == 33
    return original(self, turn, full_key, value, *(rest[:1] if is_cover else rest))


def deleting_rows(self: CounterReset, turn: object, shares: list[CounterShare]) -> None:
    for share in shares:
        self.delete_row(turn, share.row)


def treating_stored_entries_as_incoming(
    original: Callable, self: PreHorizonEntries, turn: object, *rest: object
) -> list[Entry]:
    for entry in self._replica._store.entries.values():
        if entry.value is not None and is_before_horizon(entry, self._replica.horizons.by_keyspace):
            self._resolve_entry(turn, entry, 0)
    return original(self, turn, *rest)


def as_a_write(original: Callable, entry: Entry, ends_ms: int) -> tuple:
    return original(entry, ends_ms) if entry.is_counter else (entry.value, ends_ms, 0)


TOMBSTONE_MUTANTS: dict[str, tuple[str, Mutation]] = {
    "nothing_struck": ("C1", (Reconciler, "_remove_entry", noop)),
    "all_written_anew": ("E1", wrapped(PreHorizonEntries, "resolve", treating_stored_entries_as_incoming)),
    "nothing_dropped": ("E3", (TombstonePurger, "_try_purge", noop)),
    "rows_stay": ("E3", (StrayCounterRowsTask, "_is_stray", noop)),
    "runs_stay": ("E3", (DeadEphemeralKeysTask, "step", lambda *_: True)),
    "all_renewals_end": (
        "E2",
        (PreHorizonEntries, "_has_seen", lambda self, entry, parted: entry.refreshed_hlc > 0),
    ),
    "refresh_is_a_write": ("E6", wrapped(writes, "refresh_fields", as_a_write)),
    "markers_compared": (
        "C1",
        wrapped(
            StoreDigests,
            "__init__",
            lambda original, self, stored, _, progress: original(self, stored, (), progress),
        ),
    ),
    "watchers_go_on": ("W1", (Watcher, "has_gap", False)),
}
COUNTER_MUTANTS: dict[str, tuple[str, Mutation]] = {
    "no_cover": ("K5", (CounterReset, "_write_resets", noop)),
    "last_cover": ("K", wrapped(Replica, "put", last_reset_wins)),
    "absorbed": ("K5", (CounterReset, "_write_resets", deleting_rows)),
    "covers_all": ("K4", (CounterShare, "has_increments", property(lambda it: it.reset is None))),
    "hidden": ("K4", (CounterReset, "_restore_hidden", noop)),
}


@pytest.mark.parametrize("name", TOMBSTONE_MUTANTS | COUNTER_MUTANTS)
def test_gc_or_counter_mutant_is_caught(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each garbage collection or counter reset mutant violates its expected invariant for at least one seed."""
    check, mutant = (TOMBSTONE_MUTANTS | COUNTER_MUTANTS)[name]
    plan = gc_plan if name in TOMBSTONE_MUTANTS else counter_plan
    monkeypatch.setattr(*mutant)
    assert_some_seed_violates(name, check, range(40), lambda seed: GcSwarm(seed, plan(seed)).run())


def without_lifting(
    original: Callable, self: PreHorizonEntries, turn: object, entry: Entry, parted: int
) -> None:
    if self._is_live(entry) and not self._has_seen(entry, parted):
        self._replica.merge(turn, entry.origin, [entry])
    else:
        original(self, turn, entry, parted)


def without_its_expiry(
    original: Callable, self: PreHorizonEntries, turn: object, entry: Entry, rank: int
) -> None:
    original(self, turn, structs.replace(entry, expires_ms=0) if not entry.is_counter else entry, rank)


REJOIN_MUTANTS: dict[str, tuple[str, Mutation]] = {
    "no_repair_of_order": ("E4", (PreHorizonEntries, "_may_lift", noop)),
    "any_node_uncovers": ("E5", wrapped(CounterReset, "__init__", all_have_left)),
    "lifting_persists": ("E7", wrapped(PreHorizonEntries, "_lift", without_its_expiry)),
    "nothing_lifted": ("S5", wrapped(PreHorizonEntries, "_resolve_entry", without_lifting)),
}


@pytest.mark.parametrize("name", REJOIN_MUTANTS)
def test_write_order_mutant_is_caught(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each write order mutant violates its expected invariant in the simulation of rejoin_runs.py."""
    check, mutant = REJOIN_MUTANTS[name]
    monkeypatch.setattr(*mutant)
    assert_some_seed_violates(name, check, range(1, 40), lambda seed: RejoinSwarm(seed).play())


def test_treating_a_losing_version_as_deleted_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    """The checks catch a mutant that infers a delete from a version that lost on arrival.

    The mutant expects the peer's manifest to list every version that arrived, even those that this node never
    stored.
    """
    assert old_version_arrives_during_manifest() == PRESENT
    covers_held = reconcile._covers_held_version
    monkeypatch.setattr(
        reconcile, "_covers_held_version", lambda vector, dots: covers_held(vector, dict.fromkeys(dots, True))
    )
    with pytest.raises(Violation, match=r"^E2"):
        old_version_arrives_during_manifest()
