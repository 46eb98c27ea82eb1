"""Reconciles a node that is behind a peer's GC horizon, and so has missed deletes whose tombstones are purged.

The node receives the peer's manifest, which lists all entries of the peer (replica/manifest.py). It removes the
local entries that the peer's version vector covers and the manifest omits.

The peer must pull from this node first. A manifest is applied only if its sender has seen every local entry from
before the sender's GC horizons. Otherwise this node would cover a delete and yet keep the deleted entry, and no
node would recognize that entry as pre-horizon any more. This holds for versions with siblings too, because a resumed
session does not send them again. No head covers a stranded entry, so the sender shows that it has seen one by the
head of this node's stand-in origin (replica/stand_ins.py).

Nothing is removed until the whole manifest has arrived, and the sender's version vector is adopted only after all
removals. They take one commit per few thousand entries. A node that is killed in between is still behind the
horizon, and receives a manifest again.

Clients keep writing meanwhile, and a change of TTL (a *refresh*) gets a new sequence number that no manifest lists.
The reconciler therefore remembers all versions that a refreshed key has had. The key survives if the manifest lists
one of them. It is deleted if the manifest lists none although the sender covers one.

An incoming version of the same write that loses locally also keeps the key alive if the peer lists it. Its absence
proves nothing: the peer may have replaced it with a refresh that this node received and replaced earlier.

Removals reach up to the sender's version vector, or further if the sender has fetched the entries first
(`received_from_stale`). They affect only the origins in the manifest, and only keyspaces with GC enabled.

A damaged sender may cover a write of which it has no trace. An entry therefore stays if the sender names its key as
lost, or lists an older write of that key (older_writes.py). Divergence repair then returns the entry to the sender.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import takewhile
from math import inf

import msgspec

from ..clock import AHEAD_MAX_MS, timestamp_ms
from ..core.component import Component
from ..core.durability_queue import AwaitedCommit
from ..core.rows import Entry
from ..core.turn import Turn
from ..errors import RequestError
from ..limits import GC_ROWS_MAX, LOST_KEYS_MAX, MANIFEST_CHUNK_MAX, SNAPSHOT_REPLACED_MAX, SYNC_SCANNED_MAX
from ..recovery.write_gate import WriteGate
from ..replica.entry import is_zero_based_counter, outranks
from ..replica.gc_horizon import is_before_horizon
from ..replica.manifest import ORIGIN_COST_SEQS, Manifest
from ..replica.messages import Floor, Horizon, ManifestTrailer, as_vector
from ..replica.observers import MergeObserver
from ..replica.replica import Replica
from ..replica.store import Origin, Store
from ..replica.vector_checkpoints import Vector
from ..types import CommitNumber, FullKey, Instant
from .older_writes import OlderWrites
from .pre_horizon import PreHorizonEntries
from .pull_session import PullSession

Dot = tuple[Origin, int]

WRITABLE_POLL_S = 0.1
"""The polling interval while a reconciliation waits for this node to become writable."""


class Reconciliation(msgspec.Struct):
    """The progress of removing the local entries that an accepted manifest omits.

    `on_done` is called at the end with the number of entries removed.
    """

    manifest: Manifest
    cut: Vector
    """The version vector of all entries that the manifest's sender covered or had received from this node."""
    floors: Mapping[int, Floor]
    """The sender's floor in each keyspace with voters."""
    on_done: Callable[[Turn, int], None]
    origins: list[Origin]
    """The origins that remain to be scanned. The last one has been scanned up to `after_seq`."""
    lost_keys: frozenset[FullKey]
    """The keys that the sender could not read."""
    after_seq: int = 0
    unlisted: deque[Dot] = msgspec.field(default_factory=deque)
    removed: int = 0
    postponed: deque[Dot] | None = msgspec.field(default_factory=deque)
    """Entries that hide deleted collection rows, and so are removed after all other entries.

    None once their removal has begun.
    """

    def omits(self, entry: Entry) -> bool:
        """Return whether the sender has seen `entry`, and no longer holds it."""
        is_seen = entry.seq <= self.cut.get(entry.origin, 0)
        is_lost = (entry.keyspace, entry.key) in self.lost_keys
        return is_seen and not is_lost and bool(self.manifest.unlisted(entry.origin, [entry.seq]))


class Reconciler(Component, MergeObserver):
    """Applies a peer's manifest, removing local entries whose deletion this node has missed."""

    deadline_s = inf

    def __init__(
        self,
        replica: Replica,
        store: Store,
        pre_horizon: PreHorizonEntries,
        write_gate: WriteGate,
    ) -> None:
        self._replica = replica
        self._store = store
        self._pre_horizon = pre_horizon
        self._write_gate = write_gate
        self._refresh_dots: dict[tuple[FullKey, int], dict[Dot, bool]] = {}
        """For each (key, timestamp of a refreshed write): the dot of each version of that write, and whether this
        node has held that version.
        """
        self._refresh_count = 0
        self._older_writes = OlderWrites(replica.keyspaces)
        replica.observers.add(self._older_writes)
        self._active: Reconciliation | None = None
        self._awaited_commit = AwaitedCommit()

    @property
    def is_active(self) -> bool:
        return self._active is not None

    def expect_manifest(self, gc_keyspaces: Iterable[int]) -> Manifest:
        """Start tracking TTL refreshes, and return an empty manifest for a new sync session to fill.

        Several sessions may be needed until a manifest is accepted. `gc_keyspaces` are the keyspaces for which the
        sender has tombstone GC enabled.
        """
        self._replica.observers.add(self)
        self._replica.horizons.peer_gc_keyspaces = set(gc_keyspaces)
        return Manifest()

    def replace_stale_counters(self, turn: Turn, origin: Origin, entries: list[Entry], cut: Vector) -> None:
        """Let incoming counters replace higher-ranking local entries that the sender has superseded.

        A counter that was created on an absent key ranks below an older entry of that key. Without this step it
        would lose to an entry that the manifest is about to remove.
        """
        counters = [entry for entry in entries if entry.is_counter]
        maybe_stored, staged = self._store.may_hold(counters), self._replica.staging.by_full_key
        for entry in [
            entry for entry in counters if entry.key in maybe_stored or (entry.keyspace, entry.key) in staged
        ]:
            old = self._replica.newest((entry.keyspace, entry.key))
            if old is None or old.version == entry.version or not outranks(old, entry):
                continue
            if old.seq <= self._replica.versions.checkpoints.head_in(cut, old.origin):
                self._replica.drop(turn, old)
                self._replica.merge(turn, origin, [entry], include_covered=True)

    def is_plausible(self, trailer: ManifestTrailer, now: Instant) -> bool:
        """Return whether a manifest's tombstones were purged in the past, and had possible timestamps."""
        latest_ms = self._replica.digests.swept_ms + AHEAD_MAX_MS
        return all(
            horizon.dead_since_ms <= latest_ms and self._replica.clock.is_possible(horizon.timestamp, now)
            for horizon in trailer.horizons
        )

    def reconcile(
        self,
        turn: Turn,
        manifest: Manifest,
        session: PullSession,
        end: ManifestTrailer,
        on_done: Callable[[Turn, int], None],
    ) -> bool:
        """Start removing the local entries that a complete manifest omits.

        Return False if the manifest cannot be applied, because this node may hold entries from before the sender's
        GC horizon that the sender has not seen, or entries that the sender has lost and cannot name.
        """
        if len(session.lost_keys) >= LOST_KEYS_MAX and self._replica.completeness.filling_error is None:
            return False
        expand = self._replica.versions.checkpoints.expand
        horizons = {horizon.keyspace: horizon for horizon in end.horizons}
        floors = {floor.keyspace: self._replica.floors.capped(floor) for floor in session.floors}
        cut = expand(session.cut)
        received = expand(as_vector(end.received_from_stale))
        cut |= {origin: seq for origin, seq in received.items() if seq > cut.get(origin, 0)}
        cut |= self._stranded_seen(manifest, cut, received)
        if (unseen := self._first_unseen(manifest, cut, horizons, floors)) is not None:
            self._announce(turn, unseen)
            return False
        for floor in session.floors:
            self._replica.floors.raise_to(
                turn, floor.keyspace, floor.epoch, floor.timestamp, is_reached=False
            )
        self._replica.reject_batches_within(cut)
        purged_seqs = {
            origin: seq for origin, seq in expand(as_vector(end.purged_seqs)).items() if origin in cut
        }
        self._replica.advance_gc_horizon(turn, purged_seqs, end.horizons)
        self._active = Reconciliation(
            manifest,
            cut,
            {floor.keyspace: floor for floor in session.floors},
            on_done,
            [origin for origin in manifest.origins if origin in cut],
            frozenset(session.lost_keys),
        )
        self._schedule_step(turn)
        return True

    def on_durable(self, turn: Turn, commit_number: CommitNumber) -> None:
        if self._awaited_commit.finish(commit_number):
            self.deadline_s = turn.now.mono_s
            self.tick(turn)

    def on_commit_failed(self, turn: Turn, error: RequestError) -> None:
        self._active = None
        self._awaited_commit.cancel()
        self.deadline_s = inf
        self._replica.reject_batches_within({})

    def tick(self, turn: Turn) -> None:
        state = self._active
        if state is None or turn.now.mono_s < self.deadline_s:
            return
        if not state.unlisted:
            self._find_unlisted(state)
        for _ in range(min(len(state.unlisted), GC_ROWS_MAX)):
            if state.postponed is None and not self._sweep_hidden_rows(turn, *state.unlisted[0]):
                break
            self._remove_entry(turn, state, *state.unlisted.popleft())
        if state.postponed and not (state.origins or state.unlisted):
            state.unlisted, state.postponed = state.postponed, None
        if state.origins or state.unlisted:
            self._schedule_step(turn)
        else:
            self._finish(turn, state)

    def _schedule_step(self, turn: Turn) -> None:
        """Schedule the next step for when all staged rows are durable, because it reads from the store."""
        in_flight = self._replica.in_flight
        if in_flight:
            self._awaited_commit.wait_for(in_flight[-1].number)
        else:
            self._awaited_commit.cancel()
        self.deadline_s = inf if in_flight else turn.now.mono_s + 0.001

    def _find_unlisted(self, state: Reconciliation) -> None:
        budget = MANIFEST_CHUNK_MAX
        while budget > 0 and state.origins:
            origin = state.origins[-1]
            seqs = self._store.seqs(origin, state.after_seq, budget)
            unlisted = state.manifest.unlisted(origin, seqs)
            state.unlisted += ((origin, seq) for seq in unlisted if seq <= state.cut[origin])
            state.after_seq = seqs[-1] if len(seqs) == budget else 0
            if not state.after_seq:
                state.origins.pop()
            budget -= len(seqs) + ORIGIN_COST_SEQS

    def _entries_at(self, origin: Origin, seq: int) -> list[Entry]:
        return list(takewhile(lambda entry: entry.seq == seq, self._store.by_origin(origin, seq - 1, [])))

    def _sweep_hidden_rows(self, turn: Turn, origin: Origin, seq: int) -> bool:
        """Return whether no rows remain of the collection that the entry with this dot has deleted.

        If some remain, delete a part of them, provided that this node may write.
        """
        rules = self._replica.horizons.collection_rules
        for entry in self._entries_at(origin, seq):
            if not rules.sweep(turn, entry, 0):
                if self._write_gate.try_open(turn):
                    rules.sweep(turn, entry, GC_ROWS_MAX)
                return False
        return True

    def _remove_entry(self, turn: Turn, state: Reconciliation, origin: Origin, seq: int) -> None:
        replica, swept_ms = self._replica, self._replica.digests.swept_ms
        for entry in self._entries_at(origin, seq):
            if entry.keyspace not in replica.horizons.gc_keyspaces or replica.is_staged(
                (entry.keyspace, entry.key)
            ):
                # Without GC a delete would have arrived as a tombstone, so the sender's disk must have lost the
                # entry.
                continue
            if self._is_lost_at_sender(state, entry):
                continue
            if replica.keyspaces.has_voters(entry.keyspace) and not self._floor_explains(state, entry):
                continue
            if state.postponed is not None and replica.horizons.hides_rows(entry):
                state.postponed.append((origin, seq))
                continue
            replica.drop(turn, entry)
            state.removed += 1
            if entry.is_live_at(swept_ms):
                replica.force_watch_resync(turn, entry.keyspace)
            else:
                replica.record_purged(turn, entry)

    def _is_lost_at_sender(self, state: Reconciliation, entry: Entry) -> bool:
        """Return whether damage to the sender's disk, and not a delete, explains why its manifest omits `entry`."""
        is_named = (entry.keyspace, entry.key) in state.lost_keys
        return is_named or self._older_writes.is_listed_instead_of(entry, state.manifest)

    def _floor_explains(self, state: Reconciliation, entry: Entry) -> bool:
        """Return whether the sender's floor explains why its manifest omits `entry`.

        It does if the sender can have purged the entry itself, or a delete of it that this node has missed.
        """
        if (floor := state.floors.get(entry.keyspace)) is None:
            return False
        timestamp = self._replica.floors.capped(floor)
        has_all_deletes = self._replica.floors.reached(entry.keyspace) >= timestamp
        return entry.hlc <= timestamp and (entry.value is None or not has_all_deletes)

    def _finish(self, turn: Turn, state: Reconciliation) -> None:
        stale_refreshes = list(self._refreshes_of_deleted(state))
        if stale_refreshes and not self._write_gate.try_open(turn):
            self.deadline_s = turn.now.mono_s + WRITABLE_POLL_S
            return
        self._active, self.deadline_s = None, inf
        self._replica.reject_batches_within({})
        self._replica.observers.discard(self)
        self._refresh_dots, self._refresh_count = {}, 0
        self._replica.damaged.discard_superseded(turn, state.omits)
        for floor in state.floors.values():
            self._replica.floors.raise_to(turn, floor.keyspace, floor.epoch, floor.timestamp)
        for entry in stale_refreshes:
            self._pre_horizon.delete_refreshed(turn, entry)
        state.on_done(turn, state.removed + len(stale_refreshes))

    def on_compared(self, entry: Entry, current: Entry) -> None:
        # Voters and witnesses store copies of one commit, which are no refreshes.
        if entry.write_hlc == current.write_hlc and not self._replica.keyspaces.has_voters(entry.keyspace):
            dots = self._refresh_dots.setdefault(_write_id(entry), {})
            dots[current.origin, current.seq] = True
            dot = entry.origin, entry.seq
            dots[dot] = dots.get(dot, False) or outranks(entry, current)
            self._refresh_count += 1
        # Forgotten refreshes count as new writes, which the manifest's sender has to see first.
        if self._refresh_count > SNAPSHOT_REPLACED_MAX:
            self._refresh_dots, self._refresh_count = {}, 0

    def _refreshes_of_deleted(self, state: Reconciliation) -> Iterator[Entry]:
        for (full_key, write_hlc), dots in self._refresh_dots.items():
            entry = self._replica.newest(full_key)
            if entry is None or entry.write_hlc != write_hlc or is_zero_based_counter(entry):
                continue
            # Check the entry's own dot too: it may have arrived after the other versions were removed.
            is_listed = any(state.manifest.lists(*dot) for dot in (*dots, (entry.origin, entry.seq)))
            if (
                _covers_held_version(state.cut, dots)
                and not is_listed
                and entry.is_live_at(self._replica.digests.swept_ms)
                and is_before_horizon(entry, self._replica.horizons.by_keyspace)
            ):
                yield entry

    def _stranded_seen(self, manifest: Manifest, cut: Vector, received: Vector) -> dict[Origin, int]:
        """Return how far the peer has pulled our entries that lie beyond a gap in their writer's sequence numbers.

        The result has a sequence number for each such writer. `received` is this node's version vector at that pull.
        """
        versions, stand_ins = self._replica.versions, self._replica.stand_ins
        in_flight = {origin for pending in self._replica.in_flight for origin in pending.max_seqs}
        return {
            origin: versions.max_seq_of(origin)
            for origin in (versions.origins_ahead.keys() - in_flight).intersection(manifest.origins)
            if versions.staged_head(origin) <= cut.get(origin, 0) < versions.max_seq_of(origin)
            and 0 < stand_ins.durable_head(origin) <= received.get(stand_ins.stand_in_of(origin), 0)
        }

    def _announce(self, turn: Turn, unseen: Entry) -> None:
        """Make peers pull the entry `unseen` if it lies beyond a gap in its writer's sequence numbers.

        Until the peer has seen it, the peer's list of entries (manifest) cannot be applied, and no peer can close
        that gap before then.
        """
        if unseen.seq > self._replica.versions.staged_head(unseen.origin):
            self._replica.stand_ins.announce(turn, [unseen.origin])

    def _first_unseen(
        self, manifest: Manifest, seen: Vector, horizons: Mapping[int, Horizon], floors: Mapping[int, int]
    ) -> Entry | None:
        """Return a local entry that the sender has not seen, and that is older than its purged deletes, if any.

        `seen` is the sender's version vector. If there are too many entries to check, return the first unchecked one.
        """
        for scanned, entry in enumerate(self._entries_beyond(seen, manifest)):
            if scanned > SYNC_SCANNED_MAX:
                return entry
            is_below_floor = entry.value is not None and entry.hlc <= floors.get(entry.keyspace, 0)
            if is_below_floor or self._may_be_deleted(entry, horizons):
                dots = self._refresh_dots.get(_write_id(entry), {(entry.origin, entry.seq): True})
                if not (_covers_held_version(seen, dots) or any(manifest.lists(*dot) for dot in dots)):
                    return entry
        return None

    def _entries_beyond(self, seen: Vector, manifest: Manifest) -> Iterator[Entry]:
        yield from (
            entry for entry in self._replica.staged_entries() if entry.seq > seen.get(entry.origin, 0)
        )
        for origin, head in self._replica.versions.lagging_heads(seen).items():
            stored = self._unlisted_entries(manifest, origin, head)
            yield from (entry for entry in stored if not self._replica.is_staged((entry.keyspace, entry.key)))

    def _unlisted_entries(self, manifest: Manifest, origin: Origin, after_seq: int) -> Iterator[Entry]:
        """Yield the stored entries after a sequence number, except the stranded ones that the sender holds too."""
        while seqs := self._store.seqs(origin, after_seq, MANIFEST_CHUNK_MAX):
            if unlisted := set(manifest.unlisted(origin, seqs) if origin in manifest.origins else seqs):
                for entry in self._store.by_origin(origin, min(unlisted) - 1, corrupt=[]):
                    if entry.seq > seqs[-1]:
                        break
                    if entry.seq in unlisted:
                        yield entry
            after_seq = seqs[-1]

    def _may_be_deleted(self, entry: Entry, horizons: Mapping[int, Horizon]) -> bool:
        """Return whether `entry` is live, and so old that a tombstone purged up to `horizons` may have deleted it.

        A keyspace with siblings has no horizon timestamp. Its entries are compared with the time of the newest purged
        delete, because a delete is later than the write that it deletes.
        """
        if not entry.is_live_at(self._replica.digests.swept_ms) or entry.keyspace not in horizons:
            return False
        if self._replica.keyspaces.holds_siblings(entry.keyspace):
            return timestamp_ms(entry.hlc) <= horizons[entry.keyspace].dead_since_ms
        return is_before_horizon(entry, horizons)


def _covers_held_version(vector: Vector, dots: Mapping[Dot, bool]) -> bool:
    return any(was_held and seq <= vector.get(origin, 0) for (origin, seq), was_held in dots.items())


def _write_id(entry: Entry) -> tuple[FullKey, int]:
    return (entry.keyspace, entry.key), entry.write_hlc
