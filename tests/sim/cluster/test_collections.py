"""Tests of hashes, sets and sorted sets under faults, and mutants that the simulator must catch."""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Any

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
    is_header,
    is_ttl_command,
)
from peernode.protocol.collections.majority_watermark import MajorityWatermark
from peernode.protocol.collections.reader import CollectionBounds, CollectionReader
from peernode.protocol.collections.sweeper import CollectionSweeper
from peernode.protocol.collections.ttl import TtlWriter
from peernode.protocol.collections.urgent_header_repair import SupersededHeaders
from peernode.protocol.collections.writer import CollectionWriter
from peernode.protocol.core.rows import Entry
from peernode.protocol.core.turn import Turn
from peernode.protocol.expiry_encoding import EARLIEST_HLC
from peernode.protocol.inputs import WriteMembers
from peernode.protocol.keyspaces.definitions import MEMBERS_KEYSPACE
from peernode.protocol.kv.lww_writer import LwwWriter
from peernode.protocol.replica import gc_horizon
from peernode.protocol.replica.replica import Replica
from peernode.protocol.types import FullKey

from .checks import Violation
from .collection_runs import CollectionSwarm
from .regressions import collections as collection_regressions
from .test_regressions import Mutation, noop, wrapped
from .workloads.watchers import Watchers


@pytest.mark.parametrize(
    "seed", [pytest.param(0, marks=pytest.mark.fast), 1, 2, 3, 84, 96, 115, 258, 364, 381, 418, 594, 729]
)
def test_collections_match_client_history(seed: int) -> None:
    """Under random commands and faults, collections match the clients' history.

    collection_runs.py runs more seeds. These seeds found bugs:

    - 115: removing the last member made an old string visible again
    - 381: converting a packed collection to rows undid a purged delete
    - 418: an add that had been lifted above the GC horizon was turned into a tombstone
    - 364 and 594: digests differed until a header was repaired

    The other seeds from 84 on reach legal states that the checks have to allow for.
    """
    CollectionSwarm(seed, may_renew=False).run()


@pytest.mark.parametrize("seed", [6, 89, 714, 964, 993])
def test_field_ttl_refreshes_match_client_history(seed: int) -> None:
    """Collections match the clients' history when the random commands include HEXPIRE and HPERSIST.

    The seeds cover these cases:

    - 6: a TTL row that arrived below the GC horizon was turned into a tombstone
    - 89: a node that had only the packed value deleted a converted row that had been lifted above the horizon
    - 714: a member is resurrected with its TTL after a purged delete, which the checks have to allow for
    - 964: a watcher moved away from a node whose tombstone outranked a new header
    - 993: a second conversion of a packed value undid a TTL refresh
    """
    CollectionSwarm(seed).run()


def as_one_value(self: CollectionWriter, turn: Turn, full_key: FullKey, write: WriteMembers) -> None:
    entry = self._replica.newest(full_key)
    members = packed.unpack(entry)[0] if entry is not None else []
    members += [CollectionMember(*change) for change in write.changes]
    self._replica.put(turn, full_key, packed.pack(write.kind, members), 0)


def keeping_the_floor(
    self: LwwWriter, turn: Turn, full_key: FullKey, value: bytes | None, ends_ms: int
) -> Entry:
    current = self._replica.newest(full_key)
    return self._replica.put(turn, full_key, value, ends_ms, current.value_hlc if current else EARLIEST_HLC)


def one_by_one(self: LwwWriter, turn: Turn, keyspace: int, *columns: list) -> list[Entry]:
    return [self.put(turn, (keyspace, key), *rest) for key, *rest in zip(*columns, strict=True)]


def deleting_first(
    original: Callable, self: CollectionWriter, turn: Turn, full_key: FullKey, write: WriteMembers
) -> None:
    if self._view(turn, full_key).kind is None:
        self._delete(turn, full_key)
    original(self, turn, full_key, write)


def deleting_last(
    original: Callable, self: CollectionWriter, turn: Turn, full_key: FullKey, write: WriteMembers
) -> None:
    original(self, turn, full_key, write)
    if self._view(turn, full_key).kind is None:
        self._delete(turn, full_key)


def by_deadline_alone(floor: int, ttl_row: Entry | None, time_ms: int) -> CollectionBounds:
    bounds = reader.bounds_of(floor, ttl_row, time_ms)
    has_expired = bounds.effective_floor > floor
    return replace(bounds, effective_floor=deadline_of(ttl_row) << COUNTER_BITS) if has_expired else bounds


def without_its_timestamp(original: Callable, *args: object) -> int:
    original(*args)
    return 0


def as_a_delete(original: Callable, self: Replica, turn: Turn, full_key: FullKey, *rest: object) -> Entry:
    return original(self, turn, full_key, *(rest[:3] if full_key[0] == MEMBERS_KEYSPACE else rest))


def up_to_the_deadline(
    original: Callable, self: CollectionSweeper, turn: Turn, full_key: FullKey, rows_max: int
) -> bool:
    floor = self._reader.bounds(full_key, self._time.time_ms(turn.now)).effective_floor
    for row in list(self._reader.rows_up_to(reader.prefix_of(full_key), floor)):
        self._replica.put(turn, (MEMBERS_KEYSPACE, row.key), None, 0, row.value_hlc)
    return True


def as_written_now(original: Callable, self: PreHorizonEntries, turn: Turn, entry: Entry, rank: int) -> None:
    if entry.keyspace == MEMBERS_KEYSPACE and entry.value is not None:
        entry = replace(entry, value=rank.to_bytes(TIMESTAMP_BYTES, "big") + entry.value[TIMESTAMP_BYTES:])
    original(self, turn, entry, rank)


def as_a_client_write(
    original: Callable, self: PreHorizonEntries, turn: Turn, entry: Entry, parted: int
) -> None:
    original(self, turn, replace(entry, refreshes=0) if is_header(entry) else entry, parted)


def as_an_add(
    self: CollectionWriter, turn: Turn, key: bytes, value: bytes, expires_ms: int, *_: object
) -> None:
    self._replica.put(turn, (MEMBERS_KEYSPACE, key), value, expires_ms)


def mirroring_over_it(
    original: Callable, self: CollectionSweeper, turn: Turn, full_key: FullKey, sealable_ms: int
) -> int:
    entry = self._replica.newest(full_key)
    if entry is not None and packed.packed_kind(entry.value) and self._reader.has_rows(full_key):
        self._replica.put(turn, full_key, None, 0, entry.value_hlc)
    return original(self, turn, full_key, sealable_ms)


def as_unseen(original: Callable, self: PreHorizonEntries, turn: Turn, entry: Entry, parted: int) -> None:
    original(self, turn, replace(entry, refreshes=0) if entry.keyspace == MEMBERS_KEYSPACE else entry, parted)


def by_its_own_timestamp(original: Callable, self: TtlWriter, turn: Turn, *rest: Any) -> None:
    key, view, deadline_ms, _, source = rest
    original(self, turn, key, view, deadline_ms, self._clock.tick(turn.now), source)


def at_its_own_timestamp(original: Callable, self: Replica, turn: Turn, entry: Entry) -> None:
    is_ttl = entry.keyspace == MEMBERS_KEYSPACE and is_ttl_command(entry)
    original(self, turn, replace(entry, refreshes=0) if is_ttl else entry)


def only_if_seen(original: Callable, self: TtlWriter, turn: Turn, view: cache.CachedView) -> None:
    if view.ttl_row is not None:
        original(self, turn, view)


def without_renewing(
    original: Callable, self: CollectionWriter, turn: Turn, full_key: FullKey, write: WriteMembers
) -> None:
    original(self, turn, full_key, replace(write, is_refresh=False))


def by_deadline(entry: Entry) -> tuple[object, ...]:
    return entry.value_hlc, entry.is_strong_refresh, entry.expires_ms, *entry.version


NO_HEADERS: Mutation = (gc_horizon, "is_header", noop)
NO_FLOORS: Mutation = (FloorGuard, "is_exempt", noop)

MUTANTS: dict[str, tuple[Callable[[], None], str, list[Mutation]]] = {
    "one_value_per_collection": (
        collection_regressions.created_twice,
        "M2",
        [(CollectionWriter, "_write", as_one_value)],
    ),
    "delete_sets_no_floor": (
        collection_regressions.added_after_an_unseen_delete,
        "M1",
        [(LwwWriter, "put", keeping_the_floor), (LwwWriter, "put_many", one_by_one)],
    ),
    "creation_sets_floor": (
        collection_regressions.created_twice,
        "M2",
        [wrapped(CollectionWriter, "_write", deleting_first)],
    ),
    "last_removal_deletes": (
        collection_regressions.emptied_beside_an_add,
        "M2",
        [wrapped(CollectionWriter, "_write", deleting_last)],
    ),
    "no_repair": (
        collection_regressions.added_after_an_unseen_delete,
        "M6",
        [(CollectionSweeper, "_repair_header", noop)],
    ),
    "no_sweep": (
        collection_regressions.purged_before_the_sweep,
        "M7",
        [(CollectionSweeper, "sweep", lambda *_: True)],
    ),
    "repair_seals": (
        collection_regressions.persisted_during_a_short_partition,
        "M2",
        [(CollectionSweeper, "finalizable_ms", lambda self, now: self._time.time_ms(now))],
    ),
    "isolated_node_seals": (
        collection_regressions.persisted_while_a_node_is_isolated,
        "M8",
        [(MajorityWatermark, "time_ms", lambda *_: inf)],
    ),
    "write_does_not_seal": (
        collection_regressions.refilled_after_its_expiry,
        "M1",
        [(CollectionWriter, "finalize_expiry", noop)],
    ),
    "ttl_ignores_stamps": (
        collection_regressions.expired_with_the_clock_ahead,
        "M4",
        [(cache, "bounds_of", by_deadline_alone)],
    ),
    "add_outruns_ttl": (
        collection_regressions.added_with_the_clock_ahead,
        "M4",
        [wrapped(CollectionWriter, "_write_members", without_its_timestamp)],
    ),
    "refill_keeps_ttl": (
        collection_regressions.refilled_before_its_expiry,
        "M1",
        [(TtlWriter, "clear", noop)],
    ),
    "ttl_is_a_write": (
        collection_regressions.expired_after_an_unseen_delete,
        "M4",
        [wrapped(TtlWriter, "_stage", by_its_own_timestamp)],
    ),
    "ttl_ranks_by_stamp": (
        collection_regressions.persisted_after_an_unseen_delete,
        "M4",
        [wrapped(Replica, "rewrite", at_its_own_timestamp)],
    ),
    "refill_forgets_seen_ttl": (
        collection_regressions.expired_after_an_unseen_removal,
        "M4",
        [wrapped(TtlWriter, "clear", only_if_seen)],
    ),
    "late_ttl_is_lifted": (
        collection_regressions.expired_after_a_purged_delete,
        "M4",
        [(FloorGuard, "keeps_live_members", lambda *_: True), (SupersededHeaders, "repair_pending", noop)],
    ),
    "late_ttl_ends": (
        collection_regressions.expired_while_away,
        "E2",
        [(FloorGuard, "keeps_live_members", noop)],
    ),
    "renewal_is_a_write": (
        collection_regressions.renewed_after_an_unseen_removal,
        "M3",
        [wrapped(CollectionWriter, "_write", without_renewing)],
    ),
    "longest_renewal_wins": (
        collection_regressions.renewed_twice,
        "M9",
        [(Entry, "rank", property(by_deadline))],
    ),
    "sweep_is_a_write": (
        collection_regressions.added_again_before_the_sweep,
        "M2",
        [wrapped(Replica, "put_over", as_a_delete)],
    ),
    "sweep_unsealed": (
        collection_regressions.persisted_during_a_short_partition,
        "M2",
        [wrapped(CollectionSweeper, "sweep", up_to_the_deadline)],
    ),
    "tombstone_goes_first": (
        collection_regressions.purged_before_the_sweep,
        "M3",
        [(FloorGuard, "hides_rows", noop)],
    ),
    "floor_is_struck_first": (
        collection_regressions.reconciled_before_the_sweep,
        "M8",
        [(FloorGuard, "hides_rows", noop)],
    ),
    "floor_by_entry_stamp": (
        collection_regressions.returned_after_a_delete,
        "M8",
        [wrapped(PreHorizonEntries, "_lift", as_written_now)],
    ),
    "floor_by_rank": (
        collection_regressions.string_returns_first,
        "M2",
        [(CollectionReader, "floor_of", lambda _, entry: entry.value_hlc if entry else EARLIEST_HLC)],
    ),
    "late_header_judged": (
        collection_regressions.created_while_away,
        "M2",
        [NO_HEADERS, NO_FLOORS, wrapped(PreHorizonEntries, "_resolve_entry", as_a_client_write)],
    ),
    "old_tombstone_hides_header": (
        collection_regressions.created_beside_an_old_tombstone,
        "M8",
        [(CollectionWriter, "restore_header", noop)],
    ),
    "late_tombstone_forgotten": (collection_regressions.deleted_while_away, "M8", [NO_FLOORS]),
    "conversion_is_a_write": (
        collection_regressions.converted_twice,
        "M3",
        [(CollectionWriter, "_stage_converted", as_an_add)],
    ),
    "repair_skips_conversion": (
        collection_regressions.added_beside_a_packed_value,
        "M2",
        [wrapped(CollectionSweeper, "repair", mirroring_over_it)],
    ),
    "late_conversion_ends": (
        collection_regressions.converted_while_away,
        "M2",
        [(FloorGuard, "_converted_key", noop)],
    ),
    "conversion_undoes_delete": (
        collection_regressions.converted_after_a_purged_delete,
        "M3",
        [(FloorGuard, "_may_be_deleted", noop)],
    ),
    "late_conversion_is_new": (
        collection_regressions.converted_after_a_purged_removal,
        "M3",
        [wrapped(PreHorizonEntries, "_resolve_entry", as_unseen)],
    ),
}
SCHEDULES = list(dict.fromkeys(schedule for schedule, _, _ in MUTANTS.values()))


@pytest.mark.parametrize("schedule", SCHEDULES)
def test_schedule_passes_without_mutants(schedule: Callable[[], None]) -> None:
    """Each schedule of regressions/collections.py passes with the unmodified code."""
    schedule()


@pytest.mark.parametrize("name", MUTANTS)
def test_mutant_is_caught(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each mutant makes its schedule violate the invariant that `MUTANTS` lists for it."""
    schedule, check, patches = MUTANTS[name]
    monkeypatch.setattr(Watchers, "_compare", noop)  # the oracle must catch the mutant, not a watcher
    for patch in patches:
        monkeypatch.setattr(*patch)
    with pytest.raises(Violation, match=f"^{check}"):
        schedule()
