"""Regression tests of tombstone garbage collection: schedules from regressions/, each paired with a mutant."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import pytest
from msgspec.structs import replace

from peernode.protocol.antientropy.peer_watermarks import PeerWatermarks
from peernode.protocol.antientropy.pre_horizon import PreHorizonEntries
from peernode.protocol.antientropy.receiver import SyncReceiver
from peernode.protocol.antientropy.reconcile import Reconciler
from peernode.protocol.antientropy.sender import SyncSender
from peernode.protocol.clock import HybridClock
from peernode.protocol.core.rows import Entry
from peernode.protocol.core.turn import Turn
from peernode.protocol.gc import orphan_entry_rewrite
from peernode.protocol.gc.orphan_entry_rewrite import OrphanRewriter
from peernode.protocol.keyspaces.definitions import COUNTERS_KEYSPACE
from peernode.protocol.kv.counters.reset import CounterReset
from peernode.protocol.kv.gc_tasks import StrayCounterRowsTask
from peernode.protocol.membership.node_ephemeral_keys import EphemeralOwners
from peernode.protocol.recovery.seq_reuse import SeqReuseRepair
from peernode.protocol.replica import entry as entry_module
from peernode.protocol.replica import gc_horizon, write_provenance
from peernode.protocol.replica.gc_horizon import GcHorizons
from peernode.protocol.replica.manifest import ManifestBuilder
from peernode.protocol.replica.replica import Replica
from peernode.protocol.replica.snapshot_scan import SnapshotScan
from peernode.protocol.replica.write_provenance import refresh_source

from .regressions import counters, tombstones, write_order
from .regressions.tombstones import ABSENT, PRESENT, VisibleValues
from .scripted import KEY, KEYSPACE
from .stand_ins import overriding

Mutation = tuple[object, str, Callable[..., object]]


def wrapped(kind: type, name: str, mutant: Callable[..., object]) -> Mutation:
    """Return a patch that replaces a method with `mutant`, which gets the original method and its arguments."""
    original = getattr(kind, name)
    return kind, name, lambda *args: mutant(original, *args)


def noop(*_: object, **__: object) -> None:
    return None


def up_to_own_heads(
    original: Callable, self: Reconciler, turn: object, manifest: object, cut: dict, *rest: object
) -> bool:
    heads = self._replica.versions.vector
    return original(
        self, turn, manifest, {it: min(head, heads.get(it, 0)) for it, head in cut.items()}, *rest
    )


def knowing_no_members(original: Callable, *args: object) -> None:
    original(*args[:-1], overriding(args[-1], data_peers=tuple))


def only_local_refreshes(original: Callable, self: Reconciler, entry: Entry, current: Entry) -> None:
    if entry.origin == self._replica.origin:
        original(self, entry, current)


def as_tombstone(original: Callable, self: Replica, turn: object, entry: Entry) -> None:
    if entry.value is None:
        original(self, turn, entry)
    else:
        tombstone, pending = replace(entry, value=None, expires_ms=0), self.commits.of(turn)
        self.staging.add(tombstone)
        self.record_replacement(pending, tombstone, entry)
        self._stage(turn, pending, [tombstone])


def judging_all(original: Callable, self: SyncReceiver, turn: object, session: object, *rest: object) -> None:
    session.sender_is_stale = True
    original(self, turn, session, *rest)


def removing_before_manifest_ends(
    original: Callable, self: SyncReceiver, turn: object, link: object, chunk: object
) -> None:
    original(self, turn, link, chunk)
    held = self._replica.newest((KEYSPACE, KEY))
    if chunk.manifest_parts and held is not None and not self._session.manifest.lists(held.origin, held.seq):
        self._replica.drop(turn, held)


def never_stuck(original: Callable, self: SyncReceiver, turn: Turn, *rest: object) -> None:
    if self._session is not None:
        self._session.requested_s = turn.now.steady_s
    original(self, turn, *rest)


def with_its_timestamp(original: Callable, self: Replica, turn: Turn, entry: Entry) -> None:
    original(self, turn, replace(entry, hlc=entry.hlc - 1, refreshes=0))


def as_of_now(self: PreHorizonEntries, turn: Turn, entry: Entry, _: int) -> None:
    self._replica.rewrite(turn, replace(entry, hlc=self._replica.digests.swept_ms + 250 << 16))


def as_any_renewal(
    original: Callable, self: Replica, turn: Turn, full_key: object, old: Entry, *rest: object
) -> Entry:
    if old is None or not old.is_lifted:
        return original(self, turn, full_key, old, *rest)
    value, expires_ms, renews = (*rest, 0)[:3]
    source = refresh_source(old, value, renews)
    return self._write(turn, full_key, old, value, self._clock.tick(turn.now), expires_ms, renews, source)


def all_have_left(original: Callable, *args: object) -> None:
    original(*args[:-2], overriding(args[-2], has_left=lambda node: True), args[-1])


def late_by_rank(original: Callable, self: GcHorizons, entry: Entry, *rest: object) -> bool:
    return original(self, entry, *rest) and entry.value_hlc <= self.by_keyspace[entry.keyspace].timestamp


def at_its_rank(original: Callable, self: Replica, turn: Turn, entry: Entry) -> None:
    original(self, turn, replace(entry, hlc=max(entry.hlc, entry.value_hlc)))


def or_by_rank(original: Callable, self: PreHorizonEntries, turn: Turn, session: object) -> bool:
    for entry in () if original(self, turn, session) else list(self._replica.set_aside):
        self._replica.merge(turn, entry.origin, [entry], include_covered=True)
    return True


def all_covered(original: Callable, *args: object) -> bool:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Replica, "is_durable", lambda *_: True)
        return original(*args)


def late_without_an_entry(
    original: Callable, self: GcHorizons, entry: Entry, time_ms: int, look_up: Callable, blank: object
) -> bool:
    has_entry = isinstance(look_up((entry.keyspace, entry.key)), Entry)
    return original(self, entry, time_ms, look_up, blank) and (
        not has_entry or self.is_stale_counter(entry, time_ms)
    )


NO_SOURCES: Mutation = (write_provenance, "pack_source", lambda *_: b"")
"""A patch that omits the `source` of entries, as versions before 0.3 do.

Peer watermarks then decide whether a TTL refresh belongs to a deleted value.
"""

NOTHING_SUPERSEDED: Mutation = (GcHorizons, "was_superseded", noop)
COUNTER_ADMITS = wrapped(GcHorizons, "is_pre_horizon", late_without_an_entry)

SECOND_DEFENCES = {
    "never_parted": NO_SOURCES,
    "any_parted": NO_SOURCES,
    "strangers_are_near": NO_SOURCES,
    "lifted_is_never_late": NOTHING_SUPERSEDED,
    "any_entry_admits": COUNTER_ADMITS,
}
"""For bugs that two mechanisms each prevent, a patch that disables one, so that the other is tested alone."""

REGRESSIONS: dict[str, tuple[Callable[[], VisibleValues], VisibleValues, Mutation]] = {
    "no_roll": (tombstones.restored_from_before_delete, ABSENT, (SyncSender, "_is_behind_horizon", noop)),
    "clean_first": (tombstones.write_with_reused_seq, PRESENT, (SeqReuseRepair, "rewrite", noop)),
    "heads_not_lowered": (
        tombstones.delete_with_reused_seq,
        ABSENT,
        (SeqReuseRepair, "heads_for", lambda *it: it[-1]),
    ),
    "no_horizon": (tombstones.refreshed_after_unseen_delete, ABSENT, (Replica, "is_pre_horizon", noop)),
    "never_parted": (
        tombstones.refreshed_after_unseen_delete,
        ABSENT,
        (PeerWatermarks, "synced_until", lambda *_: 0),
    ),
    "short_roll": (
        tombstones.purged_during_interrupted_sync,
        ABSENT,
        wrapped(Reconciler, "reconcile", up_to_own_heads),
    ),
    "killed": (
        tombstones.written_in_isolated_pair,
        PRESENT,
        (
            PreHorizonEntries,
            "_resolve_entry",
            lambda self, turn, entry, _: self.delete_refreshed(turn, entry),
        ),
    ),
    "any_parted": (
        tombstones.written_in_isolated_pair,
        PRESENT,
        (PeerWatermarks, "synced_until", lambda self, _: max(self._watermarks.values(), default=0)),
    ),
    "strangers_are_near": (
        tombstones.isolated_pair_without_watermarks,
        PRESENT,
        wrapped(PeerWatermarks, "__init__", knowing_no_members),
    ),
    "clicks_are_news": (tombstones.refreshed_on_both_sides, PRESENT, (Reconciler, "on_compared", noop)),
    "stamped_now": (
        tombstones.overwritten_during_resurrection,
        PRESENT,
        (PreHorizonEntries, "_lift", as_of_now),
    ),
    "take_first": (tombstones.manifest_arrives_before_pull, ABSENT, (Reconciler, "_holds_unseen", noop)),
    "all_judged": (
        tombstones.refreshed_after_lost_row,
        PRESENT,
        wrapped(SyncReceiver, "_merge_entries", judging_all),
    ),
    "renewed_lives": (
        tombstones.refreshed_during_manifest,
        ABSENT,
        (Reconciler, "_refreshes_of_deleted", lambda *_: ()),
    ),
    "both_renewed": (
        tombstones.refreshed_on_sender_and_receiver,
        PRESENT,
        wrapped(Reconciler, "on_compared", only_local_refreshes),
    ),
    "named_late": (tombstones.refreshed_on_sender, PRESENT, (ManifestBuilder, "include", lambda *_: True)),
    "successor_unnamed": (
        tombstones.refreshed_by_new_origin,
        PRESENT,
        wrapped(SnapshotScan, "on_replaced", lambda original, self, old, new: original(self, old, old)),
    ),
    "staged_unnamed": (
        tombstones.refresh_staged_on_sender,
        PRESENT,
        (SyncSender, "_entries_in_flux", lambda self: self._replica.staged_entries()),
    ),
    "no_heirs": (
        tombstones.manifest_passed_on,
        ABSENT,
        wrapped(
            Replica, "advance_gc_horizon", lambda original, *args: args[0]._manifest_cut or original(*args)
        ),
    ),
    "named_dead": (tombstones.manifest_passed_on, ABSENT, wrapped(Replica, "drop", as_tombstone)),
    "mid_walk": (tombstones.purge_due_during_sync, ABSENT, (SnapshotScan, "needs", noop)),
    "struck_early": (
        tombstones.manifest_interrupted,
        PRESENT,
        wrapped(SyncReceiver, "on_chunk", removing_before_manifest_ends),
    ),
    "dead_is_over": (
        tombstones.ephemeral_key_after_partition,
        PRESENT,
        (EphemeralOwners, "has_owner_exited", EphemeralOwners.is_hidden),
    ),
    "no_adoption": (tombstones.orphan_rewritten, PRESENT, (OrphanRewriter, "_may_rewrite", noop)),
    "adopted_low": (
        tombstones.orphan_rewritten_by_one_holder,
        PRESENT,
        wrapped(Replica, "rewrite", with_its_timestamp),
    ),
    "late_chunk": (
        tombstones.orphan_sent_to_paused_node,
        ABSENT,
        wrapped(SyncReceiver, "on_chunk", never_stuck),
    ),
    "old_clock": (tombstones.written_with_slow_clock, PRESENT, (HybridClock, "try_observe", noop)),
    "old_served": (
        tombstones.stale_node_on_old_protocol,
        ABSENT,
        (SyncSender, "_on_pull", lambda self, _, link, __, it: self.on_pull(link.id, it)),
    ),
    "by_rank_alone": (
        write_order.earlier_write_returns_first,
        PRESENT,
        (PreHorizonEntries, "_may_lift", noop),
    ),
    "renewal_forgets": (
        write_order.earlier_write_returns_first,
        PRESENT,
        wrapped(Replica, "put_over", as_any_renewal),
    ),
    "ends_later_logins": (write_order.logged_in_again, PRESENT, (PreHorizonEntries, "_may_lift", noop)),
    "deletes_not_lifted": (write_order.deleted_later, ABSENT, (PreHorizonEntries, "_may_lift", noop)),
    "all_lifted": (
        write_order.seen_and_deleted,
        PRESENT,
        (PreHorizonEntries, "_may_lift", lambda *_, **__: True),
    ),
    "joiner_refreshes": (write_order.refreshed_by_a_joiner, ABSENT, NO_SOURCES),
    "emptied_refreshes": (write_order.refreshed_with_an_emptied_store, ABSENT, NO_SOURCES),
    "restored_deletes": (write_order.restored_from_before_write, PRESENT, NO_SOURCES),
    "lifted_is_never_late": (
        write_order.lifted_by_node_that_missed_it,
        ABSENT,
        wrapped(GcHorizons, "is_pre_horizon", late_by_rank),
    ),
    "end_ties_with_write": (
        write_order.ended_and_lifted,
        ABSENT,
        (entry_module, "client_order", lambda it: it.write_hlc),
    ),
    "adoption_hides_the_write": (
        write_order.deleted_before_its_adoption,
        ABSENT,
        (orphan_entry_rewrite, "orphan_source", lambda _, *dot: write_provenance.pack_source(*dot)),
    ),
    "adoption_is_unnamed": (
        write_order.deleted_after_its_adoption,
        ABSENT,
        (orphan_entry_rewrite, "orphan_source", lambda entry, *_: write_provenance.source_of(entry)),
    ),
    "adoption_forgets": (write_order.lifted_and_adopted, PRESENT, wrapped(Replica, "rewrite", at_its_rank)),
    "unsettled_merges": (
        write_order.lifted_entry_arrives_while_unwritable,
        PRESENT,
        wrapped(PreHorizonEntries, "resolve_set_aside", or_by_rank),
    ),
    "early_cover_is_stray": (
        write_order.reset_arrives_before_counter_row,
        {b"5"},
        wrapped(StrayCounterRowsTask, "step", all_covered),
    ),
    "anybody_uncovers": (
        counters.incremented_after_unseen_delete,
        {b"3"},
        wrapped(CounterReset, "__init__", all_have_left),
    ),
    "nothing_weak": (counters.created_with_and_without_ttl, ABSENT, (Entry, "is_strong_refresh", False)),
    "remembered": (counters.recreated_after_purge, {b"1"}, (GcHorizons, "counter_supersedes", noop)),
    "counter_admits": (
        counters.overtaken_by_a_deleted_value,
        {b"1"},
        COUNTER_ADMITS,
    ),
    "old_delete_wins": (
        counters.incremented_just_after_delete,
        {b"1"},
        wrapped(GcHorizons, "counter_supersedes", lambda original, *args: original(*args[:-1], 0)),
    ),
    "any_entry_admits": (write_order.refreshed_behind_a_new_counter, {b"1"}, NOTHING_SUPERSEDED),
    "end_takes_the_counter": (
        write_order.refreshed_behind_a_new_counter,
        {b"1"},
        (PreHorizonEntries, "_restarted_counter", noop),
    ),
    "rows_are_never_late": (
        counters.adopted_after_its_delete,
        {b"2"},
        wrapped(
            gc_horizon,
            "is_before_horizon",
            lambda original, it, of: it.keyspace != COUNTERS_KEYSPACE and original(it, of),
        ),
    ),
    "stale_is_always_late": (
        counters.incremented_just_after_expiry,
        ABSENT,
        wrapped(
            GcHorizons,
            "is_pre_horizon",
            lambda original, self, *it: original(self, *it) or self.is_stale_counter(*it[:2]),
        ),
    ),
    "refused": (
        counters.recreated_during_partition,
        {b"1"},
        (Reconciler, "replace_stale_counters", noop),
    ),
    "any_life": (
        counters.incremented_in_expired_window,
        {b"1"},
        (CounterReset, "_delete_orphaned_rows", noop),
    ),
}


@pytest.mark.parametrize("name", REGRESSIONS)
def test_schedule_passes_and_catches_its_mutant(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each schedule gives the expected values. With its mutant, it gives other values or violates an invariant."""
    schedule, expected, mutant = REGRESSIONS[name]
    if name in SECOND_DEFENCES:
        monkeypatch.setattr(*SECOND_DEFENCES[name])
    assert schedule() == expected
    monkeypatch.setattr(*mutant)
    actual = None
    with suppress(AssertionError):
        actual = schedule()
    assert actual != expected
