"""Stores what a sync session brings, and decides what its last chunk proves.

A session ends in one of three ways. If it left out rows for a full disk, it proves nothing. If it came with a
manifest, reconcile.py applies that first. Otherwise it is complete, and this node adopts the sender's cut unless an
entry was deferred.
"""

from ..config import Config
from ..core.effects import EntriesFetched, Synced
from ..core.rows import Entry
from ..core.turn import Turn
from ..errors import CloseReason, ProtocolViolation
from ..limits import SYNC_PARTNERS_MAX, SYNC_SHARE_S
from ..recovery.first_sync import FirstSync
from ..recovery.write_gate import WriteGate
from ..replica.manifest import Manifest
from ..replica.messages import Chunk, SkippedRows, as_heads
from ..replica.replica import Replica
from ..replica.store import Origin, Store
from ..types import node_text
from ..wire.fields import Head
from .deferral_wait import DeferralWait
from .half_syncs import HalfSyncs
from .peer_records import SyncPeers
from .pre_horizon import PreHorizonEntries
from .pull_session import (
    END_POSITION,
    PullControl,
    PullSession,
    QueuedPull,
)
from .reconcile import Reconciler
from .refetches import Refetches
from .running_pulls import RunningPulls
from .session_scheduler import SessionScheduler
from .space_wait import SpaceWait


class ChunkMerger:
    """Merges the chunks that `SyncReceiver` has accepted, and ends each session after its last chunk."""

    def __init__(
        self,
        config: Config,
        replica: Replica,
        store: Store,
        write_gate: WriteGate,
        first_sync: FirstSync,
        pulls: PullControl,
        peers: SyncPeers,
        scheduler: SessionScheduler,
        entries: EntryMerger,
        refetches: Refetches,
        pre_horizon: PreHorizonEntries,
        reconciler: Reconciler,
        half_syncs: HalfSyncs,
        space: SpaceWait,
    ) -> None:
        self._config = config
        self._replica = replica
        self._store = store
        self._write_gate = write_gate
        self._first_sync = first_sync
        self._pulls = pulls
        self._peers = peers
        self._scheduler = scheduler
        self._entries = entries
        self._refetches = refetches
        self._pre_horizon = pre_horizon
        self._reconciler = reconciler
        self._half_syncs = half_syncs
        self._space = space
        self._versions = replica.versions
        self.rejected_manifests = 0
        """The number of consecutive manifests that could not be applied. It determines the retry backoff."""
        self._unfit_sessions = 0
        """The number of sessions from stores that awaited their own first sync. It lengthens the retry delay."""

    def merge_chunk(self, turn: Turn, session: PullSession, chunk: Chunk) -> None:
        """Store the rows of a chunk, and then request the next chunk or end the session."""
        session.has_skipped |= bool(chunk.skipped)
        # Adopting a cut that covers the skipped rows would keep an intact replica from supplying them.
        session.has_deferred |= chunk.skipped is SkippedRows.UNTRACEABLE and self._first_sync.is_new_replica
        staged = len(turn.rows)
        rows_before = session.rows
        chunk_rows = 0
        with self._store.snapshot():  # without a snapshot, each key lookup locks and unlocks the file
            for origin, entries in chunk.entries():
                chunk_rows += len(entries)
                self._entries.merge(turn, session, origin, session.storable(self._replica, entries))
        session.has_omitted |= chunk.has_omitted
        session.has_deferred |= session.has_omitted
        self._half_syncs.on_chunk(session, chunk, [row for row in turn.rows[staged:] if type(row) is Entry])
        if chunk.lost_keys:
            session.lost_keys, session.lost_versions = chunk.lost_keys, chunk.lost_versions
        if session.manifest is not None:
            session.manifest.add_parts(chunk.manifest_parts)
        if chunk.last and not session.refetch_above:
            self._first_sync.on_last_chunk(session.link, has_omitted=session.has_omitted)
        if chunk.last and not session.has_omitted:
            self._replica.lost_keys.on_session_end(turn, session.lost_keys, session.lost_versions)
            self._record_stale_session(turn, session)
        if chunk.last and session.has_omitted:
            self._end_partial_session(turn, session)
        elif chunk.last and session.manifest is not None and not session.has_deferred:
            self._apply_manifest(turn, session, session.manifest, chunk)
        elif chunk.last:
            self._complete(turn, session)
        else:
            self._save_resume_point(turn, session, chunk.position, chunk.lineage)
            if chunk.index == 0 and not session.refetch_above:
                for redundant, queued in list(self._scheduler.running.redundant(session, turn.now.mono_s)):
                    del self._scheduler.running[redundant.link]
                    self._scheduler.queue.add(queued)
            if session.link in self._scheduler.running and not session.refetch_above:
                self._share_slow_chunk(turn, session, chunk_rows, session.rows - rows_before)
            if session.link in self._scheduler.running:
                session.on_chunk_staged(turn)
                session.log_progress(turn, self._config.sync_progress_s)
            self._scheduler.start_next(turn)

    def _save_resume_point(
        self, turn: Turn, session: PullSession, position: Head | None, lineage: int
    ) -> None:
        """Stage the session's resume point in the same commit as its rows.

        The resume point stops advancing once an entry has been deferred.
        """
        if position is None or session.refetch_above or session.has_deferred:
            return
        self._peers.resume_points.save(turn, session.advance_to(position, lineage), self._replica.drop_count)

    def _share_slow_chunk(self, turn: Turn, session: PullSession, chunk_rows: int, merged_rows: int) -> None:
        """After a chunk that was slow to arrive, avoid that several nodes fetch the same entries from the slow peer.

        If other peers have delivered most of the chunk first, the session is paused. Otherwise this node pulls from a
        few peers that lack the same entries. Its pulls show them what it holds, so that they can fetch it from here.
        """
        if self._scheduler.running.pause_if_overtaken(session, chunk_rows, merged_rows):
            self._scheduler.queue.add(session.queued)
        elif merged_rows and session.last_wait_s > SYNC_SHARE_S:
            for link in self._peers.partners(session)[:SYNC_PARTNERS_MAX]:
                self._scheduler.queue.add(QueuedPull(link))
                self._scheduler.awaited_commit.wait_for(
                    turn.commit_number
                )  # a pull lists only durable entries

    def _record_stale_session(self, turn: Turn, session: PullSession) -> None:
        if session.sender_is_stale and not session.has_deferred:
            self._peers.staged_from_stale[session.link] = session.cut
            resurrected = self._pre_horizon.resurrected_count - session.resurrected_before
            if resurrected:
                session.log_resurrected(turn, resurrected)

    def _end_partial_session(self, turn: Turn, session: PullSession) -> None:
        """End a session that brought only what a full disk can store. It proves nothing, and is repeated later."""
        self._peers.on_heads_announced(turn, session.link, as_heads(session.cut))
        self._space.on_omitted(session, turn.now.mono_s)
        if not session.source.awaits_first_sync:
            self._first_sync.on_system_keyspace_fetched()
        self._scheduler.close(turn, session)

    def _apply_manifest(self, turn: Turn, session: PullSession, manifest: Manifest, chunk: Chunk) -> None:
        """Start reconciling with a fully received manifest, or retry with backoff if it is unusable.

        Raises `ProtocolViolation` (MALFORMED) if the last chunk lacks the manifest's trailer.
        """
        if chunk.manifest_trailer is None:
            raise ProtocolViolation(CloseReason.MALFORMED, "the peer's list of stored entries is incomplete")

        def complete(turn: Turn, removed: int) -> None:
            self.rejected_manifests = 0
            if removed:
                turn.log("sync.roll", peer=node_text(session.node)[:8], struck=str(removed))
            self._complete(turn, session)

        self._peers.on_heads_announced(turn, session.link, as_heads(session.cut))
        trailer = chunk.manifest_trailer
        if self._reconciler.is_plausible(trailer, turn.now) and self._reconciler.reconcile(
            turn, manifest, session, trailer, complete
        ):
            # Other sessions could bring back what the manifest removes. They resume afterwards.
            self._scheduler.queue.extendleft(
                pull_session.queued
                for pull_session in self._scheduler.running.values()
                if pull_session is not session
            )
            self._scheduler.running.clear()
        else:
            self._save_resume_point(turn, session, END_POSITION, chunk.lineage)
            if self._peers.counts_as_full_sync(session):
                self._first_sync.complete(turn, has_deferred=True)
            self.rejected_manifests += 1
            delay_s = self._config.catch_up_s * 2 ** min(self.rejected_manifests // 3, 10)
            self._scheduler.schedule_retry(turn, min(delay_s, self._config.sync_deferred_s))
            self._scheduler.close(turn, session)

    def _complete(self, turn: Turn, session: PullSession) -> None:
        self._scheduler.timeouts.reset(session.link)
        if not session.refetch_above:
            self._adopt_cut(turn, session)
        elif not session.has_deferred and self._refetches.on_finished(turn, session):
            self._scheduler.enqueue(turn, QueuedPull(session.link))
        if self._peers.counts_as_full_sync(session):
            turn.emit_after_commit(Synced(session.node, session.rows, not session.source.awaits_first_sync))
        elif session.source.awaits_first_sync:  # it may become complete without announcing any new write
            self._unfit_sessions += 1
            delay_s = self._config.catch_up_s * self._unfit_sessions
            self._scheduler.schedule_retry(turn, min(delay_s, self._config.sync_idle_s))
        self._scheduler.close(turn, session)

    def _adopt_cut(self, turn: Turn, session: PullSession) -> None:
        self._peers.on_heads_announced(turn, session.link, as_heads(session.cut))
        self._pulls.on_finished(turn, session)
        record = self._peers.by_node[session.node]
        if session.has_skipped:
            self._scheduler.schedule_retry(turn, self._config.sync_deferred_s)
        if session.lost_keys:
            # The cut ends before a corrupt row. Nothing announces the rest again when that row is overwritten.
            for origin, head in list(self._peers.heads.get(session.node, {}).items()):
                self._peers.note_head(turn, session.link, origin, head)
        if session.has_deferred:
            turn.log("sync.held_back", peer=node_text(session.node)[:8])
            self._peers.missing_heads.postpone(turn.now.mono_s + self._config.sync_deferred_s)
        else:
            self._versions.adopt(turn, session.cut)
            record.synced_run = session.peer_run
            self._write_gate.seq_reuse.on_resynced(turn, session.node, session.link)
        self._peers.resume_points.discard(turn, session.node)
        record.last_sync_ms = turn.now.wall_ms
        record.compared_session = session.id
        is_linked = session.link in self._peers.links  # applying a manifest can outlast its link
        if is_linked and not (self._peers.is_witness(session.link) or session.source.awaits_first_sync):
            self._peers.by_link[session.link].has_compared = True
        if self._peers.counts_as_full_sync(session):
            self._first_sync.complete(turn, has_deferred=session.has_deferred or session.has_skipped)


class EntryMerger:
    """Merges the entries of a chunk or of a snapshot's block into the replica, without resurrecting purged keys."""

    def __init__(
        self,
        replica: Replica,
        write_gate: WriteGate,
        pre_horizon: PreHorizonEntries,
        reconciler: Reconciler,
        running: RunningPulls,
        deferral: DeferralWait,
    ) -> None:
        self._replica = replica
        self._write_gate = write_gate
        self._pre_horizon = pre_horizon
        self._reconciler = reconciler
        self._running = running
        self._deferral = deferral

    def merge(self, turn: Turn, session: PullSession, origin: Origin, entries: list[Entry]) -> None:
        """Merge the entries of one origin, and mark the session if any of them has to be deferred."""
        if session.is_repair and self._write_gate.seq_reuse.proves_reuse(origin, entries):
            self._write_gate.on_rollback_detected(turn, session.node)
        damaged = self._replica.damaged
        if session.wanted:
            for entry in entries:
                if (*origin, entry.seq) in session.wanted:
                    damaged.restore(turn, entry)
            entries = [entry for entry in entries if (*origin, entry.seq) not in session.wanted]
        if session.refetch_above and not session.is_repair:  # its sender may lack the write of a corrupt row
            damaged.note_found()
            entries = [
                entry
                for entry in entries
                if not (damaged.is_corrupt((entry.keyspace, entry.key)) and damaged.try_park(turn, entry))
            ]
        if session.sender_is_stale:
            entries = self._pre_horizon.resolve(turn, entries, session.synced_until)
        elif session.refetch_above:
            entries = self._pre_horizon.without_purged_tombstones(entries)
        if session.manifest is not None:
            self._reconciler.replace_stale_counters(turn, origin, entries, session.cut)
        staged = len(turn.rows)
        merged = self._replica.merge(turn, origin, entries, include_covered=session.refetch_above > 0)
        if merged:
            session.rows += merged
            fetched = tuple(row for row in turn.rows[staged:] if type(row) is Entry)
            turn.emit(EntriesFetched(session.node, fetched))
            self._running.on_merged(session, origin, entries, turn.now.mono_s)
        if self._replica.set_aside and not self._pre_horizon.resolve_set_aside(turn, session):
            session.has_deferred = True
            self._deferral.await_write_gate(turn)
        if damaged.parked:
            damaged.release(turn, {(entry.keyspace, entry.key) for entry in entries})
