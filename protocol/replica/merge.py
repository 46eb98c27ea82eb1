"""Decides which of a peer's entries replace the local ones, a batch at a time. `Replica.merge` stages the winners."""

from collections.abc import Iterable, Sequence
from itertools import chain, groupby, repeat
from operator import attrgetter
from typing import Protocol

import msgspec

from ..core.effects import EntrySuperseded
from ..core.rows import Entry
from ..core.turn import Turn
from ..expiry_encoding import EARLIEST_HLC
from ..keepalive_hook import ProgressReporter
from ..keyspaces.definitions import SIBLINGS_KEYSPACE
from ..limits import LOOKUP_KEYS_MAX
from .damaged_rows import DamagedRows
from .digests import StoreDigests
from .entry import NEVER_MS, has_purgeable_value, is_inverted, outranks
from .floors import Floors
from .gc_horizon import GcHorizons
from .observers import MergeObservers
from .pending_writes import CommitQueue, PendingCommit, StagedEntries
from .retractions import Retractions

_keyspace_of = attrgetter("keyspace")


class NewWrites:
    """Tracks the oldest of the writes that arrive for absent keys (see antientropy/peer_watermarks.py)."""

    def __init__(self) -> None:
        self._oldest_hlc = 0

    def record(self, entry: Entry) -> None:
        value_hlc = entry.value_hlc if entry.refreshes else entry.hlc
        if EARLIEST_HLC < value_hlc < (self._oldest_hlc or NEVER_MS):
            self._oldest_hlc = value_hlc

    def take_oldest_hlc(self) -> int:
        """Return the lowest timestamp that was recorded since the last call, or 0."""
        oldest, self._oldest_hlc = self._oldest_hlc, 0
        return oldest


class MergeTarget(Protocol):
    """The parts of a `Replica` that a merge reads and updates."""

    commits: CommitQueue
    damaged: DamagedRows
    digests: StoreDigests
    floors: Floors
    horizons: GcHorizons
    new_writes: NewWrites
    observers: MergeObservers
    progress: ProgressReporter
    retractions: Retractions
    set_aside: list[Entry]
    staging: StagedEntries
    values_purged_ms: int

    def newest_many(self, keyspace: int, keys: Sequence[bytes]) -> Iterable[Entry | None]: ...
    def would_resurrect(self, entry: Entry) -> bool: ...
    def record_purged(self, turn: Turn, tombstone: Entry) -> None: ...
    def force_watch_resync(self, turn: Turn, keyspace: int) -> None: ...
    def record_replacement(self, pending: PendingCommit, entry: Entry, current: Entry) -> None: ...


def choose_winners(
    replica: MergeTarget, turn: Turn, entries: list[Entry], include_covered: bool
) -> list[Entry]:
    """Put those of a peer's entries that win against the local ones into `staging`, and return them."""
    winners = []
    staging = replica.staging
    has_retractions = replica.retractions.has_any
    has_floors = replica.floors.has_any and not include_covered  # a repair must bring back a lost row
    for entry, found in _with_newest(replica, entries):
        if 0 < entry.expires_ms <= replica.values_purged_ms and has_purgeable_value(entry):
            entry = msgspec.structs.replace(entry, value=None)
        current = staging.by_full_key.get((entry.keyspace, entry.key), found)
        if current is None and not include_covered and replica.damaged.try_park(turn, entry):
            continue
        if (
            entry.keyspace == SIBLINGS_KEYSPACE
            and replica.would_resurrect(entry)
            and (current is None or (current.value is None and outranks(entry, current)))
        ):
            replica.set_aside.append(entry)
            continue
        # Without refreshes and retractions, the later timestamp wins.
        if entry.refreshes or (
            current and (current.hlc >= entry.hlc or current.refreshes or has_retractions)
        ):
            if not _resolve(replica, turn, entry, current, include_covered):
                continue
        elif current is None:
            if entry.expires_ms and entry.is_versioned and replica.would_resurrect(entry):
                replica.set_aside.append(entry)
                continue
            if has_floors and replica.floors.covers((entry.keyspace, entry.key), entry.hlc):
                continue
            replica.new_writes.record(entry)
        staging.add(entry)
        winners.append(entry)
        if current is not None:
            replica.record_replacement(replica.commits.open or replica.commits.of(turn), entry, current)
            if current.expires_ms and current.is_counter:
                for observer in replica.observers.counter_replaced:
                    observer.on_counter_replaced((entry.keyspace, entry.key))
    return winners


def _with_newest(replica: MergeTarget, entries: list[Entry]) -> Iterable[tuple[Entry, Entry | None]]:
    """Pair each entry with the newest local entry of its key, which is looked up a few entries in advance."""
    if len(entries) > LOOKUP_KEYS_MAX:
        parts = replica.progress.slices(entries, LOOKUP_KEYS_MAX)
        return chain.from_iterable(map(_with_newest, repeat(replica), parts))
    found: list[Entry | None] = []
    for keyspace, adjacent in groupby(entries, _keyspace_of):
        found += replica.newest_many(keyspace, [entry.key for entry in adjacent])
    return zip(entries, found, strict=True)


def _resolve(
    replica: MergeTarget, turn: Turn, entry: Entry, current: Entry | None, include_covered: bool
) -> bool:
    """Return whether a peer's `entry` replaces `current`. If not, set it aside or report that it has lost."""
    is_misordered = current is not None and is_inverted(entry, current)
    if not include_covered and (is_misordered or (entry.source and replica.would_resurrect(entry))):
        replica.set_aside.append(entry)
        return False
    if current is None or (entry.is_lifted and entry.write_hlc > current.write_hlc):
        replica.new_writes.record(entry)
    if current is None or supersedes(replica, turn, entry, current):
        return True
    turn.emit(EntrySuperseded(entry, current))
    for observer in replica.observers.outranked:
        observer.on_outranked(entry, current)
    for observer in replica.observers.compared:
        observer.on_compared(entry, current)
    return False


def supersedes(replica: MergeTarget, turn: Turn, entry: Entry, other: Entry) -> bool:
    """Return whether `entry` replaces `other`, an entry of the same key.

    The higher rank wins, with two exceptions. A retracted entry loses against any that is not retracted. An old
    tombstone can lose against a new counter, and is then recorded as purged.
    """
    if replica.retractions.has_any and (
        is_other_retracted := replica.retractions.is_retracted(other)
    ) != replica.retractions.is_retracted(entry):
        wins = is_other_retracted and not replica.retractions.outlasts(other, entry)
        winner, loser = (entry, other) if wins else (other, entry)
        is_rewrite = winner.node == loser.node and winner.lineage > loser.lineage
        if not is_rewrite and outranks(loser, winner):
            # A watcher from another node may have seen both, and the loser last.
            replica.force_watch_resync(turn, entry.keyspace)
        return wins
    if entry.refreshes or other.refreshes:
        for counter, tombstone in ((entry, other), (other, entry)):
            if replica.horizons.counter_supersedes(counter, tombstone, replica.digests.swept_ms):
                replica.record_purged(turn, tombstone)
                return counter is entry
    return outranks(entry, other)
