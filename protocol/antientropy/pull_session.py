"""The receiver's state for sync sessions: queued, running and interrupted ones."""

from collections import deque
from collections.abc import Mapping
from itertools import islice
from math import inf

import msgspec
from msgspec.structs import replace

from ..config import Config
from ..core.completeness import Completeness
from ..core.rows import Entry, MetaRow
from ..core.turn import Turn
from ..errors import CloseReason, ProtocolViolation
from ..limits import CHECKPOINTS_ADVERTISED_MAX, HELD_BOUNDS_MAX, SYNC_SESSIONS_MAX, SYNC_STAGED_MAX
from ..replica.manifest import Manifest
from ..replica.messages import (
    Chunk,
    ChunkRequest,
    Floor,
    Pull,
    ResumeVector,
    RowVersion,
    as_truncated_heads,
    as_vector,
)
from ..replica.replica import Replica
from ..replica.retractions import Fingerprint
from ..replica.store import Origin, Store
from ..replica.vector_checkpoints import CHECKPOINT_LINEAGE, VectorCheckpoints, is_checkpoint
from ..types import CommitNumber, FullKey, Instant, LinkId, NodeId, node_text
from ..wire.fields import COUNTER_MAX, Head, Heads
from .full_disk import takes_no_space

RESUME_META_KEY = "resume"

END_POSITION: Head = (NodeId(b"\xff" * 32), CHECKPOINT_LINEAGE - 1, COUNTER_MAX)
"""A scan position after every possible row, meaning that all rows have arrived."""


class SnapshotCursor(msgspec.Struct, frozen=True):
    """How far a snapshot of the store `lineage` has got (see snapshot/transfer.py).

    `cut` and `rows` are the donor's version vector and estimated row count from before the first block.
    """

    lineage: int
    cut: Heads
    rows: int
    after: FullKey | None = None
    rows_done: int = 0
    bytes_done: int = 0

    @property
    def bytes_remaining(self) -> int:
        """An estimate from the average size of the rows so far. It is never 0."""
        row_size = self.bytes_done // self.rows_done if self.rows_done else 1
        return min(max(1, self.rows - self.rows_done) * row_size, COUNTER_MAX)


class ResumePoint(msgspec.Struct, frozen=True):
    """How far a sync session has got through one peer's store, so that it can resume later.

    It is stored in the same commit as the rows that the session has brought.
    """

    node: NodeId
    lineage: int
    heads: Heads
    position: Head | None = None
    """The scan position up to which the vector checkpoints in `heads` are valid."""
    snapshot: SnapshotCursor | None = None
    """The unfinished snapshot, if any. `heads` is empty until it is complete."""
    earlier: tuple[ResumePoint, ...] = ()
    """The resume points of the other peers, which are stored inside the latest one."""


class ResumePoints(dict[NodeId, ResumePoint]):
    """The resume points of the peers whose sessions have advanced most recently, the latest one last."""

    def __init__(self, store: Store) -> None:
        super().__init__()
        self._drop_counts: dict[NodeId, int] = {}
        """For each peer, the value of `Replica.drop_count` when this run last saved the peer's resume point."""
        if stored := store.get_meta(RESUME_META_KEY):
            latest = msgspec.msgpack.decode(stored, type=ResumePoint)
            self.update((point.node, point) for point in (*latest.earlier, replace(latest, earlier=())))

    @property
    def latest(self) -> ResumePoint | None:
        return next(reversed(self.values()), None)

    def is_outdated(self, node: NodeId, replica: Replica) -> bool:
        """Return whether the next pull from a peer should ignore its resume point.

        This is so if this node may have purged rows that lie before the point, and `Pull.held` has room to list the
        rows that it still holds. The peer offers the purged rows again to nodes that have no resume point. This node
        may be the only one that knows that they are deleted, and would not tell the others if it skipped them.
        """
        if node not in self or self._drop_counts.get(node, 0) == replica.drop_count:
            return False
        head_of = replica.versions.checkpoints.head_of
        passed = sum(max(0, head - head_of(origin)) for origin, head in as_vector(self[node].heads).items())
        return 0 < passed <= HELD_BOUNDS_MAX // 2

    def save(self, turn: Turn, point: ResumePoint, drop_count: int) -> None:
        self.pop(point.node, None)
        self[point.node] = point
        if len(self) > 2 * SYNC_SESSIONS_MAX:
            del self[next(iter(self))]
        self._drop_counts = {node: self._drop_counts.get(node, 0) for node in self} | {point.node: drop_count}
        self._stage(turn)

    def discard(self, turn: Turn, node: NodeId) -> None:
        if self.pop(node, None) is not None:
            self._stage(turn)

    def _stage(self, turn: Turn) -> None:
        stored = self.latest and replace(self.latest, earlier=tuple(self.values())[:-1])
        turn.stage(MetaRow(RESUME_META_KEY, msgspec.msgpack.encode(stored) if stored else b""))


class QueuedPull(msgspec.Struct, frozen=True):
    """A sync session that is waiting to start.

    `is_refetch` requests all entries above a timestamp, even covered ones (see `Pull.refetch_above`). `is_repair`
    requests the hash buckets that differ (see `Pull.bucket_hashes`). `peer_origins` holds the origins of the peer's
    version vector if the peer may not know the vector checkpoints that stand for them on this node.
    `has_stalled` means that the pull repeats one that timed out. It does not start while `after_session` runs.
    """

    link: LinkId
    known_run: int = 0
    is_refetch: bool = False
    is_repair: bool = False
    peer_origins: tuple[Origin, ...] = ()
    has_stranded: bool = False
    has_stalled: bool = False
    after_session: int | None = None

    def vector(self, checkpoints: VectorCheckpoints) -> dict[Origin, int]:
        """Return the local version vector to send in the pull.

        If `peer_origins` is set, the vector also lists those origins, earlier checkpoints, and the origins of the
        latest ones explicitly, so that the peer can interpret it even if it has written checkpoints of its own.
        """
        recent = (reversed(checkpoints.covered), checkpoints.listed_origins()) if self.peer_origins else ()
        earlier = (origin for origins in recent for origin in islice(origins, CHECKPOINTS_ADVERTISED_MAX))
        extra_heads = {origin: checkpoints.head_of(origin) for origin in (*earlier, *self.peer_origins)}
        return {origin: head for origin, head in extra_heads.items() if head} | dict(checkpoints.heads)


class PullQueue(deque[QueuedPull]):
    """The sync sessions that are waiting to start, without duplicates."""

    def __init__(self) -> None:
        super().__init__()
        self.suspended: set[LinkId] = set()
        """The links whose peers serve no pulls at present."""

    def add(self, queued: QueuedPull) -> None:
        waiting = {(pull.link, pull.is_refetch, pull.is_repair, pull.has_stranded) for pull in self}
        if (
            queued.link not in self.suspended
            and (queued.link, queued.is_refetch, queued.is_repair, queued.has_stranded) not in waiting
        ):
            self.append(queued)

    def cancel(self, link: LinkId) -> None:
        for queued in [pull for pull in self if pull.link == link]:
            self.remove(queued)


class PullSession(msgspec.Struct):
    """The receiver's state of a running sync session."""

    queued: QueuedPull
    link: LinkId
    node: NodeId
    id: int
    last_progress_s: float
    last_logged_s: float
    refetch_above: int = 0
    retractions: Fingerprint | None = None
    """In a repeated fetch after a clock error, the withdrawals of writes that were known at its start."""
    next_index: int = 0
    requested_index: int = 0
    """The index of the last chunk that the sender is allowed to send."""
    prefetch: int = 0
    """How many chunks beyond the next one are requested.

    A joining node prefetches, so that the sender reads while the receiver merges.
    """
    staged_commits: list[CommitNumber] = []
    """The commit numbers of the received chunks that are not durable yet."""
    staged_max: int = SYNC_STAGED_MAX
    rows: int = 0
    cut: dict[Origin, int] = {}
    start_vector: dict[Origin, int] = {}
    resume_vector: dict[Origin, int] = {}
    has_deferred: bool = False
    """Whether the merge of any entry was deferred.

    The sender omitted the entries that it superseded, so the sender's version vector must not be adopted.
    """
    is_disk_full: bool = False
    has_omitted: bool = False
    """Whether the sender or the receiver has left out an entry, because the receiver's disk is full."""
    has_skipped: bool = False
    """Whether the sender has left out corrupt rows, so that the session does not prove a full copy."""
    source: Completeness = Completeness.CURRENT
    """The state of the sender's store when the session began, if that awaited its own first sync."""
    lost_keys: tuple[FullKey, ...] = ()
    lost_versions: tuple[RowVersion | None, ...] = ()
    wanted: tuple[Head, ...] = ()
    floors: tuple[Floor, ...] = ()
    is_repair: bool = False
    position: Head | None = None
    """The scan position up to which the vector checkpoints in `resume_vector` are valid."""

    sent_checkpoints: frozenset[Origin] = frozenset()
    """The vector checkpoints that the pull referred to. The peer may not know them."""
    peer_run: int = 0
    """The id of the peer's current run (process start)."""
    started_s: float = 0.0
    waiting_since_s: float = inf
    """When the wait for the next chunk began, or infinity while the session waits for the disk instead."""
    link_transfer_s: float = 0.0
    """The reading of the link's `TransferClock` when the wait for the next chunk began."""
    overtaken_rows: int = 0
    """How many entries that this session had yet to bring have come from other peers since its last chunk."""
    last_wait_s: float = 0.0
    """How long the last chunk was awaited."""
    requested_s: float = 0.0
    """The earliest time at which the next chunk can have been requested, on the clock that keeps running during
    system suspend.
    """
    received_s: float = 0.0
    """When the last chunk arrived, on the clock that keeps running during system suspend."""
    manifest: Manifest | None = None
    """The part of the sender's manifest received so far. None unless this node is behind the sender's GC horizon."""
    sender_is_stale: bool = False
    """Whether the sender is behind this node's GC horizon, so that purged tombstones may have superseded its
    entries.
    """
    synced_until: int = 0
    resurrected_before: int = 0
    """The value of `PreHorizonEntries.resurrected_count` when the session began."""
    accepts_snapshot: bool = False
    snapshot: SnapshotCursor | None = None
    """The progress of the snapshot that this session fetches instead of chunks, if any."""
    awaits_block: bool = False

    @property
    def percent(self) -> int:
        """The percentage of the missing entries received so far. Superseded entries count as received."""
        if self.snapshot is not None:
            return min(99, 100 * self.snapshot.rows_done // self.snapshot.rows)
        missing = sum(max(0, head - self.start_vector.get(origin, 0)) for origin, head in self.cut.items())
        received = 0
        for origin, head in self.resume_vector.items():
            received += max(0, min(head, self.cut.get(origin, 0)) - self.start_vector.get(origin, 0))
        return 100 * received // missing if missing else 0

    @property
    def snapshot_bytes(self) -> tuple[int, int]:
        """The bytes (done, remaining) of this session's snapshot, or (0, 0) if it has none."""
        return (self.snapshot.bytes_done, self.snapshot.bytes_remaining) if self.snapshot else (0, 0)

    def count_awaited(self, origin: Origin, entries: list[Entry]) -> int:
        """Return how many of these entries of `origin` the session is still expected to deliver.

        Until the first chunk has brought the session's cut, every entry after the starting point counts.
        """
        after = max(self.start_vector.get(origin, 0), self.resume_vector.get(origin, 0))
        last = self.cut.get(origin, 0) if self.next_index else inf
        return sum(after < entry.seq <= last for entry in entries)

    def chunk_wait_s(self, now_s: float) -> float:
        """Return the longer of two waits: the one for the last chunk, and the one for the next chunk so far."""
        return max(self.last_wait_s, now_s - self.waiting_since_s)

    def first_request(self, known_seqs: list[tuple[int, int]], resume: ResumePoint | None) -> Pull:
        """Return the message that starts this session, which continues from the peer's `resume` point."""
        queued = self.queued
        self.is_repair = queued.is_repair
        if not (queued.peer_origins or self.refetch_above):
            self.sent_checkpoints = frozenset(filter(is_checkpoint, self.start_vector))
        resume_vector = None
        if resume is not None and not (self.refetch_above or resume.snapshot):
            self.resume_vector, self.position = as_vector(resume.heads), resume.position
            resume_vector = ResumeVector(resume.lineage, resume.heads)
        vector = as_truncated_heads(self.start_vector)
        return Pull(
            self.id,
            vector,
            queued.known_run,
            known_seqs,
            resume_vector,
            self.refetch_above,
            position=self.position,
            accepts_snapshot=self.accepts_snapshot,
            is_disk_full=self.is_disk_full,
            has_stranded=queued.has_stranded,
            wanted=self.wanted,
        )

    def storable(self, replica: Replica, entries: list[Entry]) -> list[Entry]:
        """Return the received entries that are to be merged, which are all unless the disk is full."""
        if not self.is_disk_full:
            return entries
        kept = [entry for entry in entries if takes_no_space(replica, entry)]
        self.has_omitted |= len(kept) < len(entries)
        return kept

    def pause_after_omission_s(self, now_s: float, config: Config) -> float:
        """Return how long a full disk waits to pull again. The sender repeats its scan, so that gets a tenth of the
        time at most.
        """
        return min(max(config.sync_idle_s, 10 * (now_s - self.started_s)), config.sync_deferred_s)

    def check_order(self, chunk: Chunk) -> None:
        """Raise `ProtocolViolation` unless `chunk` is the next one of this session, and has been requested."""
        if chunk.index != self.next_index or (chunk.cut is None) != (chunk.index > 0):
            raise ProtocolViolation(
                CloseReason.MALFORMED,
                f"received chunk {chunk.index} of a sync session, expected {self.next_index}",
            )
        if chunk.snapshot_rows and (chunk.index or not self.accepts_snapshot):
            raise ProtocolViolation(
                CloseReason.MALFORMED, "the peer offers a snapshot that was not requested"
            )
        if chunk.index > self.requested_index:
            raise ProtocolViolation(
                CloseReason.MALFORMED, f"chunk {chunk.index} of a sync session was not requested yet"
            )

    def on_chunk_received(self, now: Instant) -> None:
        """Record that the expected chunk has arrived."""
        self.next_index += 1
        self.last_wait_s = now.mono_s - self.waiting_since_s
        self.waiting_since_s = now.mono_s if self.requested_index >= self.next_index else inf
        self.requested_s = self.received_s if self.prefetch else now.mono_s
        self.received_s = now.mono_s

    def on_chunk_staged(self, turn: Turn) -> None:
        """Record that a chunk is staged, and request more unless too many are waiting for the disk."""
        self.staged_commits += [turn.commit_number] if turn.rows else []
        self._request_chunks(turn)
        turn.more_follows = bool(self.prefetch) and self.requested_index >= self.next_index

    def on_durable(self, turn: Turn, number: CommitNumber) -> None:
        if self.staged_commits:
            self.staged_commits = [
                commit_number for commit_number in self.staged_commits if commit_number > number
            ]
            self._request_chunks(turn)

    def _request_chunks(self, turn: Turn) -> None:
        if (
            self.snapshot is None
            and len(self.staged_commits) < self.staged_max
            and self.requested_index < self.next_index + self.prefetch
        ):
            self.requested_index = self.next_index + self.prefetch
            self.waiting_since_s = min(self.waiting_since_s, turn.now.mono_s)
            turn.send((self.link,), ChunkRequest(self.id, self.requested_index))

    def log_progress(self, turn: Turn, interval_s: float) -> None:
        if turn.now.mono_s >= self.last_logged_s + interval_s:
            self.last_logged_s = turn.now.mono_s
            turn.log(
                "sync.progress", peer=node_text(self.node)[:8], percent=str(self.percent), rows=str(self.rows)
            )

    def log_resurrected(self, turn: Turn, keys: int) -> None:
        note = "the peer was offline for a long time, and may resurrect deleted keys; see kv conflicts"
        turn.log("sync.written_anew", peer=node_text(self.node)[:8], keys=str(keys), note=note)

    def advance_to(self, position: Head, lineage: int) -> ResumePoint:
        """Record that all entries up to the scan `position` have arrived, and return the resume point.

        `lineage` identifies the sender's store.
        """
        node, origin_lineage, seq = position
        last = (NodeId(node), origin_lineage)
        if self.position is None or position >= self.position:
            self.resume_vector = {
                origin: head for origin, head in self.resume_vector.items() if not is_checkpoint(origin)
            }
            self.resume_vector |= {origin: head for origin, head in self.cut.items() if is_checkpoint(origin)}
            self.position = position if any(map(is_checkpoint, self.cut)) else None
        for origin, head in self.cut.items():
            if not is_checkpoint(origin) and origin <= last:
                self.resume_vector[origin] = head if origin < last else min(seq, head)
        gained = {
            origin: head
            for origin, head in self.resume_vector.items()
            if head > self.start_vector.get(origin, 0)
        }
        return ResumePoint(self.node, lineage, as_truncated_heads(gained), self.position)


class ReplicationLag(msgspec.Struct, frozen=True):
    """How many entries this node lacks of a peer's (`behind`), and the peer of ours (`ahead`).

    Both counts include superseded entries.
    """

    behind: int
    ahead: int
    last_sync_ms: int | None
    percent: int | None  # progress of the running sync session with the peer, if any
    bytes_done: int = 0  # this and the next are 0 unless that session fetches a snapshot
    bytes_remaining: int = 0

    @classmethod
    def between(
        cls,
        mine: Mapping[Origin, int],
        theirs: Mapping[Origin, int],
        last_sync_ms: int | None,
        session: PullSession | None,
    ) -> ReplicationLag:
        """Compare this node's version vector with a peer's. `session` is the running one with that peer."""
        behind = sum(max(0, head - mine.get(origin, 0)) for origin, head in theirs.items())
        ahead = sum(max(0, mine.get(origin, 0) - head) for origin, head in theirs.items())
        progress = (session.percent, *session.snapshot_bytes) if session else (None, 0, 0)
        return cls(min(behind, COUNTER_MAX), min(ahead, COUNTER_MAX), last_sync_ms, *progress)


class PullControl:
    """Numbers a store's sync sessions, records which have succeeded, and decides when the next may start.

    The root store always starts at once. Shard replicas take turns (sharding/replicas/pull_scheduler.py).
    """

    def __init__(self, last_id: int = 0) -> None:
        self.last_id = last_id
        """The id of the latest session that was started."""
        self.completed: dict[NodeId, int] = {}
        """For each peer, the id of the latest session that staged everything the peer held when it began."""
        self.incomplete: set[NodeId] = set()
        """The peers whose latest finished session left out corrupt rows."""
        self.damaged: set[NodeId] = set()
        """The peers that have said so in any way. Some of the writes that they announce cannot be fetched."""

    def may_start(self, now_s: float) -> bool:
        return True

    def on_finished(self, turn: Turn, session: PullSession) -> None:
        """Record whether a session that ran to its end has brought everything that the peer held."""
        self.incomplete.discard(session.node)
        self.damaged.discard(session.node)
        if session.has_skipped or session.lost_keys:
            self.damaged.add(session.node)
        if session.has_skipped:
            self.incomplete.add(session.node)
            turn.log("shard.copy_incomplete", peer=node_text(session.node)[:8])
        elif not session.has_deferred:
            self.completed[session.node] = session.id

    def forget(self, node: NodeId) -> None:
        self.completed.pop(node, None)
        self.incomplete.discard(node)
        self.damaged.discard(node)
