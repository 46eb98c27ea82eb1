"""The receiving half of anti-entropy (sync): pulls the entries that this node lacks from a peer, in chunks.

`Pull` sends our version vector to the peer. `ChunkRequest` requests further chunks as long as only a few are waiting
for the disk. The sender therefore reads while this node writes, nothing piles up on either side, and a slow disk
slows the sender down. Further sessions are queued, and usually find little left to fetch when they start. If a
session takes long, the queued ones may run in parallel with it (running_pulls.py).

The first chunk carries the sender's *cut*: the version vector of its snapshot (see sender.py and
replica/snapshot_scan.py). Our own vector may advance to the cut only when the last chunk is stored. The cut is not
adopted if any entry was deferred, because the sender omitted the entries that the deferred one had superseded. If
this node is behind the sender's GC horizon, the cut is adopted after the sender's manifest has been applied
(reconcile.py). If the sender is behind ours, purged tombstones may have superseded its entries (pre_horizon.py).

A session starts when a link comes up, and when the entries of an announced head do not arrive in time. It never
starts because two digests differ while both are still changing. An interrupted session resumes where it stopped:
with every chunk this node stores its position in the peer's store, and sends that position the next time it pulls
from the same store. A new replica of a large store first fetches a snapshot (snapshot/transfer.py).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from msgspec.structs import replace

from ..config import Config
from ..core.component import Component, InputHandler, MessageHandler, by_link
from ..core.disk import DiskView
from ..core.durability_queue import AwaitedCommit
from ..core.effects import EntriesFetched, Synced
from ..core.rows import Entry
from ..core.turn import Turn
from ..errors import CloseReason, ProtocolViolation, RequestError
from ..limits import HELD_SEQS_MAX, SYNC_PARTNERS_MAX, SYNC_SHARE_S
from ..recovery.first_sync import FirstSync
from ..recovery.write_gate import WriteGate
from ..replica.held_seqs import list_held
from ..replica.manifest import Manifest
from ..replica.messages import Chunk, DurableAck, ManifestPart, Pull, SkippedRows, as_heads, as_vector
from ..replica.replica import Replica
from ..replica.store import Origin, Store
from ..types import CommitNumber, LinkId, NodeId, Payload, node_text
from ..versions import COMPLETENESS_SINCE, HELD_SEQS_SINCE, PREFETCH_SINCE, SNAPSHOTS_SINCE
from ..wire.fields import Head
from .chunk_timeouts import ChunkTimeouts
from .deferral_wait import DeferralWait
from .half_syncs import HalfSyncs
from .missing_heads import MissingHeads
from .peer_records import LinkRecord, NodeRecord
from .peer_vectors import PeerVectors
from .pre_horizon import PreHorizonEntries
from .pull_session import (
    END_POSITION,
    PullControl,
    PullQueue,
    PullSession,
    QueuedPull,
    ReplicationLag,
    ResumePoints,
)
from .reconcile import Reconciler
from .refetches import CompletedRefetches, list_held_above
from .running_pulls import RunningPulls
from .snapshot.transfer import BlockFetched, SnapshotReceiver
from .space_wait import SpaceWait

if TYPE_CHECKING:
    from ..links.peer import PeerLink
    from ..membership.record import Heartbeat


REFETCH_ALL = 1
"""A value for `refetch_above` that selects every entry, since all timestamps are greater."""


class SyncReceiver(Component):
    """Schedules and runs pulls from peers, and tracks each peer's version vector."""

    def __init__(
        self,
        config: Config,
        replica: Replica,
        store: Store,
        write_gate: WriteGate,
        first_sync: FirstSync,
        pulls: PullControl,
        disk: DiskView,
        half_syncs: HalfSyncs,
        scrub_step: Callable[[Turn], None],
        watermark_of: Callable[[NodeId], int],
    ) -> None:
        self._config = config
        self._replica = replica
        self._store = store
        self._write_gate = write_gate
        self._first_sync = first_sync
        self._versions = replica.versions
        self.pre_horizon = PreHorizonEntries(replica, write_gate, watermark_of)
        self.reconciler = Reconciler(replica, store, self.pre_horizon, write_gate)
        self.snapshots = SnapshotReceiver(
            config, replica, store, first_sync, self._merge_entries, half_syncs, scrub_step
        )
        self.half_syncs = half_syncs
        self._links: dict[LinkId, PeerLink] = {}
        """The links over which this node fetches entries from peers, oldest first."""
        self._by_link: defaultdict[LinkId, LinkRecord] = defaultdict(LinkRecord)
        self._by_node: defaultdict[NodeId, NodeRecord] = defaultdict(NodeRecord)
        self._staged_from_stale: dict[LinkId, dict[Origin, int]] = {}
        """The cuts of finished sessions, by link, that move to `received_from_stale` once their rows are durable."""
        self.rejected_manifests = 0
        """The number of consecutive manifests that could not be applied. It determines the retry backoff."""
        self._unfit_sessions = 0
        """The number of sessions from stores that awaited their own first sync. It lengthens the retry delay."""
        self._running = RunningPulls(self._versions.checkpoints.head_of)
        self._start_at_s = float("inf")
        """When the next queued pull may start in parallel with the running sessions."""
        self._queue = PullQueue()
        self._timeouts = ChunkTimeouts(config.sync_idle_s, lambda link: self._links[link].transfer)
        self.peer_heads = PeerVectors(self._versions, self._links)
        self.missing_heads = MissingHeads(config, self._versions, self._links, self.peer_heads.head)
        self._awaited_commit = AwaitedCommit()
        """The commit with the final rows of the previous session.

        The next session waits for it, or it would fetch those rows again.
        """
        self._retry_at_s = float("inf")
        self.pulls = pulls
        self._disk = disk
        self._space = SpaceWait(config, disk, self.missing_heads)
        self._deferral = DeferralWait(config, replica.floors, write_gate)
        self._resume = ResumePoints(store)
        self._refetches = CompletedRefetches(store)
        self._retraction_changes = replica.retractions.change_count
        self._uninformed_commit = AwaitedCommit()
        """The last commit that was staged before this node learned that an author has withdrawn (retracted) entries.

        Its merges may have preferred such an entry to a valid one.
        """
        self._last_listing_id = 0
        """The id of the latest sync session that fetched entries again, but let the peer skip those stored here.

        Such a session cannot repair reused sequence numbers.
        """

    @property
    def deadline_s(self) -> float:
        due_s = min(self._retry_at_s, self._deferral.deadline_s)
        if self._running.paused:
            due_s = min(due_s, *map(self._running.resume_s, self._running.paused.values()))
        if self._running:
            due_s = min(due_s, self._start_at_s, *map(self._timeouts.deadline_s, self._running.values()))
        return min(due_s, self.missing_heads.deadline_s) if self.missing_heads else due_s

    def input_handlers(self) -> Mapping[type, InputHandler]:
        return {BlockFetched: self._on_block}

    def message_handlers(self) -> Mapping[type[Payload], MessageHandler]:
        return {
            Pull: by_link(self._on_pull),
            Chunk: by_link(self.on_chunk),
            DurableAck: lambda turn, link, _, ack: self.on_heads_announced(turn, link.id, ack.heads),
        }

    def on_link_up(self, turn: Turn, link: PeerLink) -> None:
        """Pull from a new peer."""
        self._links[link.id] = link
        if link.established.is_witness:
            self.peer_heads.pop(link.peer, None)
        self._enqueue(turn, QueuedPull(link.id, link.known_run))
        self.refetch_from(turn, link)

    def refetch(self, turn: Turn) -> None:
        """Pull from all peers the entries that may be missing although the version vector covers them.

        This is needed after a retraction, because the entries that the retracted ones superseded are gone locally,
        and after sequence numbers were used twice. If neither has happened, nothing is pulled.
        """
        for record in self._by_node.values():
            record.is_refetched = False
        if self._has_new_retractions and (staged := self._replica.in_flight):
            self._uninformed_commit.wait_for(staged[-1].number)
        self._retraction_changes = self._replica.retractions.change_count
        for link in self._links.values():
            self.refetch_from(turn, link)

    def refetch_from(self, turn: Turn, link: PeerLink) -> None:
        """Queue a repeated fetch of a peer's recent entries, if a clock repair or a rollback requires one."""
        if self._refetch_above(link.peer):
            self._enqueue(turn, QueuedPull(link.id, is_refetch=True))

    def pull(self, turn: Turn, link: LinkId, *, has_stranded: bool = False) -> None:
        """Queue a session with a peer, unless one is queued already. See `Pull.has_stranded`."""
        self._enqueue(turn, QueuedPull(link, has_stranded=has_stranded))

    def repair_divergence(self, turn: Turn, link: LinkId) -> None:
        """Pull the differing entries from a peer with an equal version vector but different content."""
        self._enqueue(turn, QueuedPull(link, is_repair=True))

    def on_link_down(self, turn: Turn, link: PeerLink) -> None:
        self._links.pop(link.id, None)
        self._by_link.pop(link.id, None)
        self._queue.suspended.discard(link.id)
        self._cancel_pulls(turn, link)

    def set_suspended(self, turn: Turn, link: PeerLink, *, is_suspended: bool) -> None:
        """Stop or resume pulling on a link.

        While the peer serves no pulls, each one would otherwise be repeated without end.
        """
        if is_suspended:
            self._queue.suspended.add(link.id)
            self._cancel_pulls(turn, link)
        elif link.id in self._queue.suspended:
            self._queue.suspended.remove(link.id)
            self.on_link_up(turn, link)

    def _cancel_pulls(self, turn: Turn, link: PeerLink) -> None:
        self._queue.cancel(link.id)
        self._timeouts.reset(link.id)
        self._running.pop(link.id, None)
        self._running.paused.pop(link.id, None)
        if link.id in self._by_link:
            self._by_link[link.id].unfinished_since_s = None
        self._start_next(turn)

    def on_heartbeat(self, turn: Turn, link: PeerLink, heartbeat: Heartbeat) -> None:
        self.on_heads_announced(turn, link.id, heartbeat.heads)

    def tick(self, turn: Turn) -> None:
        """Pull announced entries that have not arrived in time, and abort stalled sessions."""
        now_s = turn.now.mono_s
        self._start_at_s = float("inf")
        for session in [it for it in self._running.values() if now_s >= self._timeouts.deadline_s(it)]:
            self._timeouts.on_timeout(session.link)
            self._abort_and_requeue(turn, session)
        for session in [it for it in self._running.paused.values() if now_s >= self._running.resume_s(it)]:
            del self._running.paused[session.link]
        for link in self.missing_heads.links_to_pull(now_s):
            self._enqueue(turn, QueuedPull(link))
        is_due = any((self._space.poll(now_s), self._deferral.poll(turn), now_s >= self._retry_at_s))
        if self._replica.future.release_deferred(turn.now) or is_due:
            self._retry_at_s = float("inf")
            self.missing_heads.clear()  # the pulls below request all of them
            for link in self._links:
                self._enqueue(turn, QueuedPull(link))
            self.refetch(turn)
        self._start_next(turn)
        if not self.is_catching_up:
            self._first_sync.on_sync_idle(turn)

    def on_durable(self, turn: Turn, commit_number: CommitNumber) -> None:
        """Request the next chunk, or start the next session, if it was waiting for this commit."""
        self.missing_heads.on_durable(turn.now.mono_s)
        self._uninformed_commit.finish(commit_number)
        if self._has_new_retractions:
            self.refetch(turn)
        for session in self._running.values():
            session.on_durable(turn, commit_number)
            self.snapshots.request_next(turn, session)
        if self._awaited_commit.finish(commit_number) or self._replica.staging.committed_blocks:
            self._start_next(turn)

    def on_commit_failed(self, turn: Turn, error: RequestError) -> None:
        """Abandon the sessions, whose staged rows are lost, and schedule a new pull from all peers."""
        self._resume = ResumePoints(self._store)
        self._refetches = CompletedRefetches(self._store)
        if self.is_busy:
            self._retry_at_s = self._space.on_commit_failed(turn.now.mono_s)
        self._running.clear()
        self._staged_from_stale.clear()
        self._awaited_commit.cancel()
        self._uninformed_commit.cancel()
        for record in self._by_node.values():
            record.synced_run = 0
        self.discard_comparisons()

    def discard_comparisons(self) -> None:
        """Stop counting the finished sync sessions as evidence that this store is up to date."""
        for record in self._by_node.values():
            record.compared_session = None
        self.pulls.completed.clear()

    def _on_pull(self, turn: Turn, link: LinkId, pull: Pull) -> None:
        if self._is_witness(link):
            return
        self.on_vector(turn, link, pull.vector)
        if pull.held and self._running.has_slow(turn.now.mono_s) and pull.held != self._by_link[link].held:
            self._by_link[link].held = pull.held
            self._enqueue(turn, QueuedPull(link))  # the peer may be further ahead in the same backlog
        if pull.resume_vector is not None and self._versions.is_behind_horizon(as_vector(pull.vector)):
            # The peer may have rejected our last manifest because it holds entries that its heads do not show.
            self._schedule_retry(turn)

    def on_vector(self, turn: Turn, link: LinkId, heads: list[Head]) -> None:
        """Replace the recorded version vector of a peer.

        The new vector may be lower than the old one if the peer's data directory was rolled back.
        """
        if link in self._links:
            self.peer_heads[self._links[link].peer] = {}
        self.on_heads_announced(turn, link, heads)

    def on_heads_announced(self, turn: Turn, link: LinkId, heads: list[Head]) -> None:
        """Record heads that a peer has announced, and note those that this node has yet to reach.

        Raises `ProtocolViolation` (QUOTA) if the peer announces too many origins.
        """
        if link in self._links:
            for author, lineage, head in heads:
                self._note_head(turn, link, (NodeId(author), lineage), head)
            self.peer_heads.record(self._links[link].peer, heads)

    def on_head_relayed(self, turn: Turn, link: LinkId, origin: Origin, head: int) -> None:
        """Note a head that exists, but that the peer may not have reached: it also relays batches beyond a gap."""
        self._note_head(turn, link, origin, head, relay_link=link)

    def _note_head(
        self, turn: Turn, link: LinkId, origin: Origin, head: int, relay_link: LinkId | None = None
    ) -> None:
        if origin == self._replica.origin and head > self._versions.own_head and link in self._links:
            self._write_gate.on_rollback_detected(turn, self._links[link].peer)
        if origin not in self._replica.future.deferred:
            self.missing_heads.add(origin, head, turn.now.mono_s, relay_link)

    def forget(self, node: NodeId) -> None:
        """Discard the sync state of a node that is no longer a member."""
        self.peer_heads.pop(node, None)
        self._by_node.pop(node, None)
        self.pulls.forget(node)

    @property
    def is_catching_up(self) -> bool:
        """Whether a sync session with a connected peer is queued or unfinished."""
        return self.is_busy or bool(self._queue)

    def _awaits_prompt_peer(self, now_s: float) -> bool:
        """Return whether this node is storing a sync, or waits for a peer that does not count as slow yet.

        A peer counts as slow once its sessions have not finished for `Config.sync_idle_s`.
        """
        if self.is_storing or self.reconciler.is_active:
            return True
        since_s = (self._by_link[link].unfinished_since_s for link in self._awaited_links())
        return any(now_s < (now_s if it is None else it) + self._config.sync_idle_s for it in since_s)

    def slow_peers(self, now_s: float) -> set[NodeId] | None:
        """Return the peers whose sync sessions take so long that this node goes on without them, as in a partition.

        Returns None while this node must still wait for a sync session.
        """
        has_synced = self._first_sync.has_synced_this_run and not self._first_sync.is_pending
        if self._awaits_prompt_peer(now_s) if has_synced else self.is_catching_up:
            return None
        return {self._links[link].peer for link in self._awaited_links() if link in self._links}

    def _awaited_links(self) -> tuple[LinkId, ...]:
        return *self._running, *(queued.link for queued in self._queue)

    @property
    def is_busy(self) -> bool:
        return bool(self._running) or self.is_storing or self.reconciler.is_active

    @property
    def is_storing(self) -> bool:
        """Whether the last rows of a finished session, or the blocks of a snapshot, are waiting for the disk."""
        return self._awaited_commit.is_pending or bool(self._replica.staging.blocks)

    @property
    def snapshot_bytes(self) -> tuple[int, int]:
        """The bytes (done, remaining) of the snapshot that is being fetched, or (0, 0)."""
        return max((it.snapshot_bytes for it in self._running.values()), default=(0, 0))

    def is_source(self, link: LinkId) -> bool:
        """Return whether a running session receives rows on `link`, and will count as a full sync."""
        session = self._running.get(link)
        return session is not None and session.next_index > 0 and self._counts_as_full_sync(session)

    def has_compared(self, link: LinkId) -> bool:
        """Return whether a session from a complete store has finished on `link`."""
        return link in self._by_link and self._by_link[link].has_compared

    @property
    def compared(self) -> dict[NodeId, int]:
        """The id of the last finished sync with each peer, if that still shows this store to be up to date."""
        return {node: it.compared_session for node, it in self._by_node.items() if it.compared_session}

    def received_from_stale(self, link: LinkId) -> dict[Origin, int]:
        """Return the version vector of what a link's last sync brought, if its peer has missed purged deletes."""
        return self._by_link[link].received_from_stale if link in self._by_link else {}

    def is_linked(self, node: NodeId) -> bool:
        return any(link.peer == node for link in self._links.values())

    def have_peers_nothing_of(self, heads: Mapping[Origin, int]) -> bool:
        """Return whether no linked peer has entries of the origins in `heads` beyond this store's own heads.

        Returns False without evidence: the heads of every linked peer must be known, and a session from a complete
        store must have finished on at least one link.
        """
        checkpoints = self._versions.checkpoints
        for link, peer_link in self._links.items():
            cut = self._running[link].cut if link in self._running else {}
            if not (cut or self.has_compared(link) or self._is_witness(link)):
                return False
            for origin in heads:
                head = max(checkpoints.head_in(cut, origin), self.peer_heads.head(peer_link.peer, origin))
                if head > checkpoints.head_of(origin):
                    return False
        return any(record.has_compared for record in self._by_link.values())

    def has_fetched_run(self, node: NodeId, run: int) -> bool:
        """Return whether the peer has restarted since `run`, and was fully synced from afterwards.

        If so, this node has every surviving write of that run, although some may not be durable yet.
        """
        return node in self._by_node and self._by_node[node].synced_run > run

    @property
    def replica_peer_count(self) -> int:
        """The number of connected peers that hold a full replica, which excludes witnesses."""
        return sum(not link.established.is_witness for link in self._links.values())

    def lag(self, node: NodeId) -> ReplicationLag:
        """Return the replication lag between this node and a peer, in both directions."""
        theirs = self._versions.checkpoints.heads_to_compare(self.peer_heads.get(node, {}))
        session = next((it for it in self._running.values() if it.node == node), None)
        last_sync_ms = self._by_node[node].last_sync_ms if node in self._by_node else None
        return ReplicationLag.between(self._versions.vector, theirs, last_sync_ms, session)

    def on_chunk(self, turn: Turn, link: LinkId, chunk: Chunk) -> None:
        """Merge a chunk of a running sync session, then request more or finish the session.

        Raises `ProtocolViolation` (MALFORMED) if the chunk is out of order or was not requested.
        """
        session = self._running.get(link)
        if session is None or session.id != chunk.session:
            self._timeouts.on_late_chunk(link, session, turn.now.mono_s)
            return
        session.check_order(chunk)
        if turn.now.mono_s > session.requested_s + self._config.tombstone_age_s / 2:
            # This process was paused for so long that a key in the chunk may have been deleted and its tombstone
            # purged.
            self._abort_and_requeue(turn, session)
            return
        if chunk.cut is not None:
            session.cut = as_vector(chunk.cut)
            session.synced_until = chunk.synced_until
            session.source = chunk.source
            session.floors = chunk.floors
            if self._replica.floors.may_be_too_high(chunk.floors):
                session.has_deferred = True  # the next session must repeat the rows that this one discards
                self._deferral.await_voters(turn, chunk.floors)
            has_manifest = chunk.has_manifest and not session.refetch_above
            session.manifest = self.reconciler.expect_manifest(chunk.gc_keyspaces) if has_manifest else None
            if not (chunk.last or session.sent_checkpoints <= session.cut.keys()):
                # The peer may not know our checkpoints, and would then send every entry that they stand for.
                del self._running[link]
                self._queue.appendleft(QueuedPull(link, peer_origins=tuple(session.cut)))
                self._start_next(turn)
                return
            if (resume := self._resume.get(session.node)) is None or resume.lineage != chunk.lineage:
                # The resume point refers to a different store.
                session.resume_vector = {}
                session.position = None
        if self._replica.horizons.by_keyspace and not (
            session.sender_is_stale or session.is_repair or self._is_witness(link)
        ):
            session.sender_is_stale = self._versions.is_behind_horizon(session.cut)
        if session.sender_is_stale and (session.refetch_above or not self._write_gate.try_open(turn)):
            # Retry later: this node cannot resurrect entries yet, or a re-fetch could bring back deleted keys.
            del self._running[link]
            if session.refetch_above:
                self._schedule_retry(turn, self._config.sync_idle_s)
            else:
                self._deferral.await_write_gate(turn)
            self._start_next(turn)
            return
        session.on_chunk_received(turn.now)
        self._timeouts.restart(session, turn.now.mono_s)
        if chunk.snapshot_rows:
            self.snapshots.start(turn, session, chunk, self._resume.get(session.node))
        else:
            self._merge_chunk(turn, session, chunk)

    def _on_block(self, turn: Turn, fetched: BlockFetched) -> None:
        for session in [it for it in self._running.values() if it.id == fetched.request.session]:
            if (resume := self.snapshots.on_block(turn, session, fetched)) is not None:
                self._resume.save(turn, resume, self._replica.drop_count)
            if session.snapshot is None:
                self._queue.appendleft(QueuedPull(session.link))  # the resume point suits no other peer
                self._close_session(turn, session)

    def _merge_chunk(self, turn: Turn, session: PullSession, chunk: Chunk) -> None:
        session.has_skipped |= bool(chunk.skipped)
        # Adopting a cut that covers the skipped rows would keep an intact replica from supplying them.
        session.has_deferred |= chunk.skipped is SkippedRows.UNTRACEABLE and self._first_sync.is_new_replica
        staged, rows_before, chunk_rows = len(turn.rows), session.rows, 0
        with self._store.snapshot():  # without a snapshot, each key lookup locks and unlocks the file
            for origin, entries in chunk.entries():
                chunk_rows += len(entries)
                self._merge_entries(turn, session, origin, session.storable(self._replica, entries))
        session.has_omitted |= chunk.has_omitted
        session.has_deferred |= session.has_omitted
        self.half_syncs.on_chunk(session, chunk, [row for row in turn.rows[staged:] if type(row) is Entry])
        session.lost_keys = chunk.lost_keys or session.lost_keys
        if session.manifest is not None:
            session.manifest.add_parts(chunk.manifest_parts)
        if chunk.last and not session.refetch_above:
            self._first_sync.on_last_chunk(session.link, has_omitted=session.has_omitted)
        if chunk.last and not session.has_omitted:
            self._replica.lost_keys.on_session_end(turn, session.lost_keys)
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
                for redundant, queued in list(self._running.redundant(session, turn.now.mono_s)):
                    del self._running[redundant.link]
                    self._queue.add(queued)
            if session.link in self._running and not session.refetch_above:
                self._share_slow_chunk(turn, session, chunk_rows, session.rows - rows_before)
            if session.link in self._running:
                session.on_chunk_staged(turn)
                session.log_progress(turn, self._config.sync_progress_s)
            self._start_next(turn)

    def _share_slow_chunk(self, turn: Turn, session: PullSession, chunk_rows: int, merged_rows: int) -> None:
        """After a chunk that was slow to arrive, avoid that several nodes fetch the same entries from the slow peer.

        If other peers have delivered most of the chunk first, the session is paused. Otherwise this node pulls from a
        few peers that lack the same entries. Its pulls show them what it holds, so that they can fetch it from here.
        """
        if self._running.pause_if_overtaken(session, chunk_rows, merged_rows):
            self._queue.add(session.queued)
        elif merged_rows and session.last_wait_s > SYNC_SHARE_S:
            for link in self._partners(session)[:SYNC_PARTNERS_MAX]:
                self._queue.add(QueuedPull(link))
                self._awaited_commit.wait_for(turn.commit_number)  # a pull lists only durable entries

    def _partners(self, session: PullSession) -> list[LinkId]:
        """Return the links, oldest first, to the peers that also lack writes that the session's peer has made."""
        head_of = self._versions.checkpoints.head_of
        backlog = {
            it: head for it, head in session.cut.items() if it[0] == session.node and head > head_of(it)
        }
        if sum(head - head_of(it) for it, head in backlog.items()) > HELD_SEQS_MAX:
            return []  # each exchange would repeat the entries that a pull cannot list
        return [
            link.id
            for link in self._links.values()
            if self.has_compared(link.id)
            and link.id != session.link
            and link.established.version >= HELD_SEQS_SINCE
            and any(self.peer_heads.head(link.peer, it) < head for it, head in backlog.items())
        ]

    def _merge_entries(self, turn: Turn, session: PullSession, origin: Origin, entries: list[Entry]) -> None:
        if session.is_repair and self._write_gate.seq_reuse.proves_reuse(origin, entries):
            self._write_gate.on_rollback_detected(turn, session.node)
        if session.sender_is_stale:
            entries = self.pre_horizon.resolve(turn, entries, session.synced_until)
        elif session.refetch_above:
            entries = self.pre_horizon.without_purged_tombstones(entries)
        if session.manifest is not None:
            self.reconciler.replace_stale_counters(turn, origin, entries, session.cut)
        staged = len(turn.rows)
        merged = self._replica.merge(turn, origin, entries, include_covered=session.refetch_above > 0)
        if merged:
            session.rows += merged
            fetched = tuple(row for row in turn.rows[staged:] if type(row) is Entry)
            turn.emit(EntriesFetched(session.node, fetched))
            self._running.on_merged(session, origin, entries, turn.now.mono_s)
        if self._replica.set_aside and not self.pre_horizon.resolve_set_aside(turn, session):
            session.has_deferred = True
            self._deferral.await_write_gate(turn)
        session.has_deferred = session.has_deferred or origin in self._replica.future.deferred

    def _end_partial_session(self, turn: Turn, session: PullSession) -> None:
        """End a session that brought only what a full disk can store. It proves nothing, and is repeated later."""
        self.on_heads_announced(turn, session.link, as_heads(session.cut))
        self._space.on_omitted(session, turn.now.mono_s)
        if not session.source.awaits_first_sync:
            self._first_sync.on_system_keyspace_fetched()
        self._close_session(turn, session)

    def _record_stale_session(self, turn: Turn, session: PullSession) -> None:
        if session.sender_is_stale and not session.has_deferred:
            self._staged_from_stale[session.link] = session.cut
            resurrected = self.pre_horizon.resurrected_count - session.resurrected_before
            if resurrected:
                session.log_resurrected(turn, resurrected)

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

        self.on_heads_announced(turn, session.link, as_heads(session.cut))
        trailer = chunk.manifest_trailer
        if self.reconciler.is_plausible(trailer) and self.reconciler.reconcile(
            turn, manifest, session, trailer, complete
        ):
            # Other sessions could bring back what the manifest removes. They resume afterwards.
            self._queue.extendleft(it.queued for it in self._running.values() if it is not session)
            self._running.clear()
        else:
            self._save_resume_point(turn, session, END_POSITION, chunk.lineage)
            if self._counts_as_full_sync(session):
                self._first_sync.complete(turn, has_deferred=True)
            self.rejected_manifests += 1
            delay_s = self._config.catch_up_s * 2 ** min(self.rejected_manifests // 3, 10)
            self._schedule_retry(turn, min(delay_s, self._config.sync_deferred_s))
            self._close_session(turn, session)

    def _schedule_retry(self, turn: Turn, delay_s: float = 0.0) -> None:
        self._retry_at_s = min(self._retry_at_s, turn.now.mono_s + (delay_s or self._config.catch_up_s))

    def _abort_and_requeue(self, turn: Turn, session: PullSession) -> None:
        self.snapshots.abort(turn, session, "the transfer has stalled")
        turn.log("sync.gave_up", peer=node_text(session.node)[:8], rows=str(session.rows))
        del self._running[session.link]
        audits = session.refetch_above > 0 and not session.is_repair
        self._enqueue(
            turn, QueuedPull(session.link, is_refetch=audits, is_repair=session.is_repair, has_stalled=True)
        )

    def _complete(self, turn: Turn, session: PullSession) -> None:
        self._timeouts.reset(session.link)
        if not session.refetch_above:
            self._adopt_cut(turn, session)
        elif not session.has_deferred:
            if session.retractions is not None and not session.has_skipped:
                self._refetches.record(turn, session.node, session.retractions)
            if session.id > self._last_listing_id:
                self._by_node[session.node].is_refetched = True
                if self._write_gate.seq_reuse.on_refetched(turn, session.node):
                    self._enqueue(turn, QueuedPull(session.link))
        if self._counts_as_full_sync(session):
            turn.emit_after_commit(Synced(session.node, session.rows, not session.source.awaits_first_sync))
        elif session.source.awaits_first_sync:  # it may become complete without announcing any new write
            self._unfit_sessions += 1
            delay_s = self._config.catch_up_s * self._unfit_sessions
            self._schedule_retry(turn, min(delay_s, self._config.sync_idle_s))
        self._close_session(turn, session)

    def _close_session(self, turn: Turn, session: PullSession) -> None:
        self._running.pop(session.link, None)
        if session.link in self._by_link:
            self._by_link[session.link].unfinished_since_s = None
        if turn.rows:
            self._awaited_commit.wait_for(turn.commit_number)
        self._start_next(turn)

    def _adopt_cut(self, turn: Turn, session: PullSession) -> None:
        self.on_heads_announced(turn, session.link, as_heads(session.cut))
        self.pulls.on_finished(turn, session)
        record = self._by_node[session.node]
        if session.has_skipped:
            self._schedule_retry(turn, self._config.sync_deferred_s)
        if session.lost_keys:
            # The cut ends before a corrupt row. Nothing announces the rest again when that row is overwritten.
            for origin, head in list(self.peer_heads.get(session.node, {}).items()):
                self._note_head(turn, session.link, origin, head)
        if session.has_deferred:
            turn.log("sync.held_back", peer=node_text(session.node)[:8])
            self.missing_heads.postpone(turn.now.mono_s + self._config.sync_deferred_s)
        else:
            self._versions.adopt(turn, session.cut)
            record.synced_run = session.peer_run
            self._write_gate.seq_reuse.on_resynced(turn, session.node, session.link)
        self._resume.discard(turn, session.node)
        record.last_sync_ms = turn.now.wall_ms
        record.compared_session = session.id
        if not (self._is_witness(session.link) or session.source.awaits_first_sync):
            self._by_link[session.link].has_compared = True
        if self._counts_as_full_sync(session):
            self._first_sync.complete(turn, has_deferred=session.has_deferred or session.has_skipped)

    def _is_witness(self, link: LinkId) -> bool:
        """Return whether the peer is a witness: a voter without a full replica (replica/witness.py)."""
        return link in self._links and self._links[link].established.is_witness

    def _counts_as_full_sync(self, session: PullSession) -> bool:
        """Return whether completing this session brings the node up to date.

        While this node awaits its first sync, only a complete store can: not a witness, which holds almost no data,
        and not a store that awaits its own first sync.
        """
        is_complete = not (self._is_witness(session.link) or session.source.awaits_first_sync)
        return is_complete or not self._first_sync.is_pending

    def _save_resume_point(
        self, turn: Turn, session: PullSession, position: Head | None, lineage: int
    ) -> None:
        """Stage the session's resume point in the same commit as its rows.

        The resume point stops advancing once an entry has been deferred.
        """
        if position is None or session.refetch_above or session.has_deferred:
            return
        self._resume.save(turn, session.advance_to(position, lineage), self._replica.drop_count)

    def _refetch_above(self, peer: NodeId) -> int:
        """Return the lowest timestamp above which entries must be re-fetched from `peer`, or 0 if none must be."""
        retracted = self._replica.retractions.earliest_cutoff_since(self._refetches.get(peer))
        reused = self._write_gate.seq_reuse.refetch_above
        if reused and self._by_node[peer].is_refetched:
            reused = 0
        return min(filter(None, (retracted, reused)), default=0)

    def _enqueue(self, turn: Turn, queued: QueuedPull) -> None:
        if queued.link in self._links and not (queued.is_refetch and self._is_witness(queued.link)):
            self._queue.add(queued)
        self._start_next(turn)

    def _start_next(self, turn: Turn) -> None:
        if self.is_storing or self.reconciler.is_active:
            return
        while self._staged_from_stale:
            link, vector = self._staged_from_stale.popitem()
            if link in self._links:
                self._by_link[link].received_from_stale = vector
        if not self._queue:
            return
        is_filling = self._replica.completeness.filling_error is not None
        startable = self._running.startable(self._queue)
        if is_filling and self._running:  # a re-fetch would duplicate the copy that is under way
            startable = (queued for queued in startable if not queued.is_refetch)
        if (queued := next(startable, None)) is None:
            return
        start_s = self._running.next_start_s(is_filling=is_filling)
        if turn.now.mono_s < start_s:
            self._start_at_s = start_s
        elif self.pulls.may_start(turn.now.mono_s):
            self._queue.remove(queued)
            self._start_session(turn, queued)
            self._start_next(turn)

    def _start_session(self, turn: Turn, queued: QueuedPull) -> None:
        """Make a queued pull a running session, and send its first request."""
        node = self._links[queued.link].peer
        now_s = turn.now.mono_s
        self.pulls.last_id += 1
        refetch_above = 0
        if queued.is_refetch:
            refetch_above = self._refetch_above(node)
        elif queued.is_repair:
            refetch_above = REFETCH_ALL
        session = PullSession(queued, queued.link, node, self.pulls.last_id, now_s, now_s, refetch_above)
        if queued.is_refetch and self._replica.retractions.has_any:
            session.retractions = self._replica.retractions.fingerprint
        self._running[queued.link] = session
        if (record := self._by_link[queued.link]).unfinished_since_s is None:
            record.unfinished_since_s = now_s
        self._timeouts.restart(session, now_s)
        established = self._links[queued.link].established
        session.peer_run = established.run
        session.started_s = session.waiting_since_s = now_s
        session.requested_s = session.received_s = turn.now.mono_s
        session.resurrected_before = self.pre_horizon.resurrected_count
        if self._replica.completeness.filling_error is not None:
            session.staged_max = self._config.caches.first_sync_chunks
            session.prefetch = int(established.version >= PREFETCH_SINCE)
        session.start_vector = queued.vector(self._versions.checkpoints)
        if not refetch_above:
            session.start_vector = self._write_gate.seq_reuse.heads_for(node, session.start_vector)
        if established.version >= SNAPSHOTS_SINCE and len(self._running) == 1:
            self.snapshots.prepare(session, self._resume.get(node) or self._resume.latest)
        if self._disk.state.refuses_values and not (refetch_above or self._first_sync.is_pending):
            session.is_disk_full = established.version >= COMPLETENESS_SINCE
        lists_held = established.version >= HELD_SEQS_SINCE and not refetch_above
        if lists_held and self._resume.is_outdated(node, self._replica):
            self._resume.discard(turn, node)
        pull = session.first_request(self._versions.max_seqs_of(node), self._resume.get(node))
        if lists_held:
            pull = replace(pull, held=self._held_beyond_heads())
        elif queued.is_refetch and established.version >= HELD_SEQS_SINCE and self._may_list_in_refetch:
            origins = self._versions.lagging_heads({})
            pull = replace(pull, held=list_held_above(self._store, origins, refetch_above))
            self._last_listing_id = session.id
        if queued.is_repair:  # the bucket hashes include staged entries, so send them after the commit
            hashes = self._replica.digests.repair_hashes()
            turn.send_after_commit((queued.link,), replace(pull, bucket_hashes=hashes))
        else:
            turn.send((queued.link,), pull)

    @property
    def _has_new_retractions(self) -> bool:
        return self._retraction_changes != self._replica.retractions.change_count

    @property
    def _may_lose_to_retracted(self) -> bool:
        """Whether a pending commit may have replaced a valid entry with one that its author has since withdrawn."""
        return self._has_new_retractions or self._uninformed_commit.is_pending

    @property
    def _may_list_in_refetch(self) -> bool:
        """Whether a sync that fetches entries again may let the peer skip those that this store already holds.

        It may not on a witness, with corrupt rows, if sequence numbers were reused, or while a pending commit may
        contain an entry that its author has withdrawn.
        """
        is_doubtful = self._store.corrupt_keys or self._write_gate.seq_reuse.refetch_above
        return not (is_doubtful or self._config.is_witness or self._may_lose_to_retracted)

    def _held_beyond_heads(self) -> tuple[ManifestPart, ...]:
        """Return `Pull.held`: the entries that this store holds beyond its heads, which the sender can leave out.

        Nothing is listed on a witness, or while a row is corrupt, because its entry is needed again. This node's own
        origins are never listed, because it may have reused their sequence numbers.
        """
        if self._store.corrupt_keys or self._config.is_witness:
            return ()
        versions, me = self._versions, self._replica.origin[0]
        heads = {it: versions.staged_head(it) for it in versions.origins_ahead if it[0] != me}
        return list_held(
            self._store, {it: head for it, head in heads.items() if versions.max_seq_of(it) > head}
        )
