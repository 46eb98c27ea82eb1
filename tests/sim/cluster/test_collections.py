"""Tests of hashes, sets and sorted sets under faults, and mutants that the simulator must catch."""

from collections.abc import Callable
from math import inf

import pytest
from msgspec.structs import replace

from peernode.protocol.antientropy.pre_horizon import PreHorizonEntries
from peernode.protocol.clock import COUNTER_BITS
from peernode.protocol.collections import cache, packed, reader
from peernode.protocol.collections.gc_protection import FloorGuard
from peernode.protocol.collections.layout import (
    TIMESTAMP_BYTES,
    CollectionMember,
    deadline_of,
    is_converted,
    is_header,
    is_ttl_command,
)
from peernode.protocol.collections.majority_watermark import MajorityWatermark
from peernode.protocol.collections.reader import CollectionReader
from peernode.protocol.collections.sweeper import CollectionSweeper
from peernode.protocol.collections.ttl import TtlWriter
from peernode.protocol.collections.urgent_header_repair import SupersededHeaders
from peernode.protocol.collections.writer import CollectionWriter
from peernode.protocol.core.rows import Entry
from peernode.protocol.expiry_encoding import EARLIEST_HLC
from peernode.protocol.keyspaces.definitions import MEMBERS_KEYSPACE
from peernode.protocol.kv.lww_writer import LwwWriter
from peernode.protocol.replica import gc_horizon
from peernode.protocol.replica.replica import Replica

from ..mutation import caught_by, despite, during, mutants_of, noop, scripts_of, wrap
from .collection_runs import CollectionSwarm
from .regressions import collections as schedules
from .workloads.watchers import Watchers


@pytest.mark.seeds(20, sample=3, fast=1, pinned=(84, 96, 258, 364, 594, 729))
def test_collections_match_client_history(seed: int) -> None:
    """Under random commands and faults, collections match the clients' history.

    collection_runs.py runs more seeds. In 364 and 594, digests differed until a header was repaired. The other seeds
    from 84 on reached legal states that the checks have to allow for.
    """
    CollectionSwarm(seed, may_renew=False).run()


@pytest.mark.seeds(40, sample=2, pinned=(21, 714))
def test_field_ttl_refreshes_match_client_history(seed: int) -> None:
    """Collections match the clients' history when the random commands include HEXPIRE and HPERSIST.

    In 714, a member was resurrected with its TTL after a purged delete, which the checks have to allow for. In
    21, a member of a deleted collection arrived again after its lifted copy had been swept.
    """
    CollectionSwarm(seed).run()


@caught_by(schedules.created_twice, "M2")
def one_value_per_collection(patch):
    """A collection is stored as one value, so concurrent changes replace each other."""

    def as_one_value(self, turn, full_key, write, view):
        entry = self._replica.newest(full_key)
        members = packed.unpack(entry)[0] if entry is not None else []
        members += [CollectionMember(*change) for change in write.changes]
        self._replica.put(turn, full_key, packed.pack(write.kind, members), 0)

    patch.setattr(CollectionWriter, "_write", as_one_value)


@caught_by(schedules.added_after_an_unseen_delete, "M1")
def delete_sets_no_floor(patch):
    """A write of a key keeps the floor of the entry that it replaces, so old members stay visible."""

    def keeping_the_floor(self, turn, full_key, value, ends_ms):
        current = self._replica.newest(full_key)
        return self._replica.put(
            turn, full_key, value, ends_ms, current.value_hlc if current else EARLIEST_HLC
        )

    def one_by_one(self, turn, keyspace, *columns):
        return [self.put(turn, (keyspace, key), *rest) for key, *rest in zip(*columns, strict=True)]

    patch.setattr(LwwWriter, "put", keeping_the_floor)
    patch.setattr(LwwWriter, "put_many", one_by_one)


@caught_by(schedules.created_twice, "M2")
def creation_sets_floor(patch):
    """Creating a collection deletes the key first, and with it the members of a concurrent creation."""

    def deleting_first(original, self, turn, full_key, write, view):
        original(self, turn, full_key, write, view if view and view.kind else None)

    wrap(patch, CollectionWriter, "_write", deleting_first)


@caught_by(schedules.emptied_beside_an_add, "M2")
def last_removal_deletes_key(patch):
    """Removing the last known member deletes the key, and with it a concurrent add."""

    def deleting_last(original, self, turn, full_key, *rest):
        original(self, turn, full_key, *rest)
        if self._view(turn, full_key).kind is None:
            self._delete(turn, full_key)

    wrap(patch, CollectionWriter, "_write", deleting_last)


@caught_by(schedules.added_after_an_unseen_delete, "M6")
def header_is_never_repaired(patch):
    """A key with live members and no header does not get one."""
    patch.setattr(CollectionSweeper, "_repair_header", noop)


@caught_by(schedules.purged_before_the_sweep, "M7")
def dead_rows_are_never_swept(patch):
    """The rows of a deleted collection stay on disk."""
    patch.setattr(CollectionSweeper, "sweep", lambda *_: True)


@caught_by(schedules.persisted_during_a_short_partition, "M2")
def expiry_is_final_at_once(patch):
    """An expiry is made final as soon as the deadline has passed."""
    patch.setattr(CollectionSweeper, "finalizable_ms", lambda self, now: self._time.time_ms(now))


@caught_by(schedules.persisted_while_a_node_is_isolated, "M8")
def isolated_node_finalizes_expiry(patch):
    """A node makes an expiry final without having heard from a majority."""
    patch.setattr(MajorityWatermark, "time_ms", lambda *_: inf)


@caught_by(schedules.refilled_after_its_expiry, "M1")
def write_does_not_finalize_expiry(patch):
    """A write to an expired collection leaves the expiry revocable."""
    patch.setattr(CollectionWriter, "finalize_expiry", noop)


@caught_by(schedules.expired_with_the_clock_ahead, "M4")
def expiry_spares_later_timestamps(patch):
    """An expiry hides only the members whose timestamps precede the deadline."""

    def by_deadline_alone(floor, ttl_row, time_ms):
        bounds = reader.bounds_of(floor, ttl_row, time_ms)
        has_expired = bounds.effective_floor > floor
        return (
            replace(bounds, effective_floor=deadline_of(ttl_row) << COUNTER_BITS) if has_expired else bounds
        )

    patch.setattr(cache, "bounds_of", by_deadline_alone)


@caught_by(schedules.added_with_the_clock_ahead, "M4")
def add_outruns_ttl(patch):
    """An add whose timestamp is beyond the collection's deadline does not expire with it."""

    def without_its_timestamp(original, *args):
        return 0, original(*args)[1]

    wrap(patch, CollectionWriter, "_write_members", without_its_timestamp)


@caught_by(schedules.refilled_before_its_expiry, "M1")
def refill_keeps_ttl(patch):
    """A collection that is emptied and filled again keeps its TTL."""
    patch.setattr(TtlWriter, "clear", noop)


@caught_by(schedules.expired_after_an_unseen_delete, "M4")
def ttl_outlives_its_collection(patch):
    """A TTL ranks by its own timestamp, and not by the collection that it was set on."""

    def by_its_own_timestamp(original, self, turn, *rest):
        key, view, deadline_ms, _, source, *_ = rest
        original(self, turn, key, view, deadline_ms, self._clock.tick(turn.now), source)

    wrap(patch, TtlWriter, "_stage", by_its_own_timestamp)


@caught_by(schedules.persisted_after_an_unseen_delete, "M4")
def rewritten_ttl_ranks_by_timestamp(patch):
    """A TTL row loses its rank when it is rewritten."""

    def at_its_own_timestamp(original, self, turn, entry):
        is_ttl = entry.keyspace == MEMBERS_KEYSPACE and is_ttl_command(entry)
        original(self, turn, replace(entry, refreshes=0) if is_ttl else entry)

    wrap(patch, Replica, "rewrite", at_its_own_timestamp)


@caught_by(schedules.expired_after_an_unseen_removal, "M4")
def refill_clears_only_seen_ttl(patch):
    """Refilling a collection cancels a TTL only if the node has received it."""

    def only_if_seen(original, self, turn, view):
        if view.ttl_row is not None:
            original(self, turn, view)

    wrap(patch, TtlWriter, "clear", only_if_seen)


def without_manifest_sweep(patch):
    """A manifest removes a key's tombstone without first deleting the rows below it, which include a stale TTL."""
    patch.setattr(FloorGuard, "sweep", lambda *_: True)


@caught_by(despite(without_manifest_sweep, schedules.expired_after_a_purged_delete), "M4")
def pre_horizon_ttl_always_applies(patch):
    """A TTL that arrives below the GC horizon applies even to a later collection of the key."""
    patch.setattr(FloorGuard, "keeps_live_members", lambda *_: True)
    patch.setattr(SupersededHeaders, "repair_pending", noop)


@caught_by(schedules.expired_while_away, "E2")
def pre_horizon_ttl_never_applies(patch):
    """A TTL that arrives below the GC horizon is deleted, although its collection exists."""
    patch.setattr(FloorGuard, "keeps_live_members", noop)


@caught_by(schedules.renewed_after_an_unseen_removal, "M3")
def field_refresh_is_a_write(patch):
    """Refreshing the TTL of a field writes the field again."""

    def without_renewing(original, self, turn, full_key, write, view):
        original(self, turn, full_key, replace(write, is_refresh=False), view)

    wrap(patch, CollectionWriter, "_write", without_renewing)


@caught_by(schedules.renewed_twice, "M9")
def latest_deadline_wins(patch):
    """Of two TTL refreshes, the one with the later deadline wins."""

    def by_deadline(entry):
        return entry.value_hlc, entry.is_strong_refresh, entry.expires_ms, *entry.version

    patch.setattr(Entry, "rank", property(by_deadline))


@caught_by(schedules.added_again_before_the_sweep, "M2")
def sweep_is_a_write(patch):
    """The tombstone of a swept row gets a new timestamp, and so outranks a concurrent add."""

    def as_a_delete(original, self, turn, full_key, *rest):
        return original(self, turn, full_key, *(rest[:3] if full_key[0] == MEMBERS_KEYSPACE else rest))

    wrap(patch, Replica, "put_over", as_a_delete)


@caught_by(schedules.persisted_during_a_short_partition, "M2")
def sweeps_before_expiry_is_final(patch):
    """Expired rows are swept while a TTL refresh can still revive them."""

    def up_to_the_deadline(original, self, turn, full_key, rows_max):
        floor = self._reader.bounds(full_key, self._time.time_ms(turn.now)).effective_floor
        for row in list(self._reader.rows_up_to(reader.prefix_of(full_key), floor)):
            self._replica.put(turn, (MEMBERS_KEYSPACE, row.key), None, 0, row.value_hlc)
        return True

    wrap(patch, CollectionSweeper, "sweep", up_to_the_deadline)


@caught_by(schedules.reconciled_before_the_sweep, "M8")
@caught_by(schedules.purged_before_the_sweep, "M3")
def key_is_dropped_before_its_rows(patch):
    """A key's tombstone is purged, or removed by a manifest, while it still hides rows."""
    patch.setattr(FloorGuard, "hides_rows", noop)


@caught_by(schedules.deleted_before_it_is_uploaded, r"M\d")
def manifest_uncovers_deleted_rows(patch):
    """A manifest removes a key's tombstone although it hides rows that the manifest lists."""
    without_manifest_sweep(patch)


@caught_by(schedules.returned_after_a_delete, "M8")
def lifted_row_counts_as_new(patch):
    """A row that is lifted above the GC horizon counts as written at its new rank."""

    def as_written_now(original, self, turn, entry, rank):
        if entry.keyspace == MEMBERS_KEYSPACE and entry.value is not None:
            entry = replace(
                entry, value=rank.to_bytes(TIMESTAMP_BYTES, "big") + entry.value[TIMESTAMP_BYTES:]
            )
        original(self, turn, entry, rank)

    wrap(patch, PreHorizonEntries, "_lift", as_written_now)


@caught_by(schedules.string_returns_first, "M2")
def floor_follows_lifted_rank(patch):
    """The floor of a lifted entry is its rank, and not the time of the client's write."""
    patch.setattr(CollectionReader, "floor_of", lambda _, entry: entry.value_hlc if entry else EARLIEST_HLC)


@caught_by(schedules.created_while_away, "M2")
def pre_horizon_header_is_lifted(patch):
    """A header that arrives below the GC horizon is treated like a client's write."""

    def as_a_client_write(original, self, turn, entry, parted):
        original(self, turn, replace(entry, refreshes=0) if is_header(entry) else entry, parted)

    patch.setattr(gc_horizon, "is_header", noop)
    pre_horizon_floor_is_discarded(patch)
    wrap(patch, PreHorizonEntries, "_resolve_entry", as_a_client_write)


@caught_by(schedules.created_beside_an_old_tombstone, "M8")
def old_tombstone_hides_header(patch):
    """A node that still has a key's tombstone does not restore the header of a new collection."""
    patch.setattr(CollectionWriter, "restore_header", noop)


@caught_by(schedules.deleted_while_away, "M8")
def pre_horizon_floor_is_discarded(patch):
    """A tombstone that arrives below the GC horizon is discarded, although it hides rows."""
    patch.setattr(FloorGuard, "is_exempt", noop)


@caught_by(schedules.converted_twice, "M3")
def conversion_is_a_write(patch):
    """The rows converted from a packed collection get new timestamps."""

    def as_an_add(self, turn, key, value, expires_ms, *_):
        self._replica.put(turn, (MEMBERS_KEYSPACE, key), value, expires_ms)

    patch.setattr(CollectionWriter, "_stage_converted", as_an_add)


@caught_by(schedules.added_beside_a_packed_value, "M2")
def repair_skips_conversion(patch):
    """A repair deletes a packed value that has rows beside it, instead of converting it."""

    def mirroring_over_it(original, self, turn, full_key, sealable_ms):
        entry = self._replica.newest(full_key)
        if entry is not None and packed.packed_kind(entry.value) and self._reader.has_rows(full_key):
            self._replica.put(turn, full_key, None, 0, entry.value_hlc)
        return original(self, turn, full_key, sealable_ms)

    wrap(patch, CollectionSweeper, "repair", mirroring_over_it)


@caught_by(schedules.converted_while_away, "M2")
def pre_horizon_conversion_is_deleted(patch):
    """Converted rows that arrive below the GC horizon are deleted, although their packed value exists."""
    patch.setattr(FloorGuard, "_converted_key", noop)


@caught_by(schedules.converted_after_a_purged_delete, "M3")
def conversion_undoes_delete(patch):
    """Converted rows are accepted although their packed value was deleted and purged."""
    patch.setattr(FloorGuard, "_may_be_deleted", noop)


@caught_by(schedules.converted_after_a_purged_removal, "M3")
def pre_horizon_conversion_is_new(patch):
    """Converted rows that arrive below the GC horizon count as unseen writes."""

    def as_unseen(original, self, turn, entry, parted):
        original(
            self, turn, replace(entry, refreshes=0) if entry.keyspace == MEMBERS_KEYSPACE else entry, parted
        )

    wrap(patch, PreHorizonEntries, "_resolve_entry", as_unseen)


@caught_by(schedules.emptied_before_the_header_is_repaired, "M1")
def replaced_string_keeps_its_entry(patch):
    """A write does not first replace a string that later members have superseded."""
    update_header = CollectionWriter.update_header

    def update_unless_string(self, turn, full_key):
        entry = self._replica.newest(full_key)
        if entry is None or entry.value is None or is_header(entry):
            update_header(self, turn, full_key)

    during(patch, CollectionWriter, "_write", CollectionWriter, "update_header", update_unless_string)


@caught_by(schedules.lifted_twice, "E2")
def lifted_add_counts_as_refresh(patch):
    """A row that another node has lifted is taken for the TTL refresh of a removed member."""

    def has_seen(original, self, entry, synced_until):
        return (entry.keyspace == MEMBERS_KEYSPACE and entry.is_lifted) or original(self, entry, synced_until)

    wrap(patch, PreHorizonEntries, "_has_seen", has_seen)


@caught_by(schedules.converted_and_lifted, "M8")
def packed_value_counts_as_its_rows(patch):
    """A node that has had a packed value, but not its rows, concludes that those rows were removed."""
    patch.setattr(gc_horizon, "is_converted", noop)


@caught_by(schedules.converted_after_a_renewal, "M9")
def conversion_outranks_renewals(patch):
    """Converted rows have the timestamp of the conversion, and so undo earlier changes of their deadlines."""

    def rewrite(original, self, turn, entry):
        is_row = entry.keyspace == MEMBERS_KEYSPACE and is_converted(entry)
        original(self, turn, replace(entry, hlc=self.clock.tick(turn.now)) if is_row else entry)

    wrap(patch, Replica, "rewrite", rewrite)


@pytest.mark.parametrize(
    "schedule", [*scripts_of(mutants_of(__name__)), schedules.expired_after_a_purged_delete]
)
def test_schedule_passes_without_mutants(schedule: Callable[[], None]) -> None:
    """Each schedule of regressions/collections.py passes with the unmodified code."""
    schedule()


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant, monkeypatch):
    """Each mutant makes its schedule violate its invariant."""
    monkeypatch.setattr(Watchers, "_compare", noop)  # the oracle must catch the mutant, not a watcher
    mutant.assert_caught()
