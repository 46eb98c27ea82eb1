"""Fills a new replica from a snapshot: all rows of one peer, the *donor*, in blocks ordered by key.

A donor may answer a pull with an offer instead of rows. The receiver then fetches block after block, and stores its
position in the same commit as each. The donor reads its live store, and keeps no copy.

A snapshot never advances the version vector. It ends as a resume point, as if a sync session had been interrupted
after its last row, and an ordinary session follows. This is sound for the same reason as resuming (see
../sender.py): an entry that the offer's cut covers, and that is still current when that session starts, was current
all the time, so some block contained it.

A donor has had its own first sync, and has at least `Config.snapshot_keys_min` keys. It serves blocks only to the
peer and for the store of its offer, so a shard's tag rule holds. A receiver awaits its first sync, has no GC
horizon, and has either fewer keys than that or an unfinished snapshot. Ordinary sync takes over after `sync skip`,
or if the receiver purges or retracts an entry. A rebuild of the receiver's database forgets the position, because
rows before it may be lost.

The snapshot starts again if the donor changes. After three failures in a row, ordinary sync takes over. Witnesses,
and nodes that know of retracted writes, use no snapshots.
"""

from collections.abc import Callable
from itertools import groupby
from operator import attrgetter

from msgspec.structs import replace

from ...config import Config
from ...core.effects import Effect
from ...core.rows import Entry
from ...core.turn import Turn
from ...errors import ProtocolViolation
from ...inputs import Input
from ...limits import SCRUB_ROWS_MAX
from ...recovery.first_sync import FirstSync
from ...replica.messages import Chunk, as_heads, as_vector
from ...replica.replica import Replica
from ...replica.store import Origin, Store
from ...types import NodeId, node_text
from ..half_syncs import HalfSyncs
from ..pull_session import END_POSITION, PullSession, ResumePoint, SnapshotCursor
from .blocks import BlockRequest, SnapshotBlock
from .insertion import insert_rows
from .limits import EARLY_SCRUB_STEPS_MAX, SNAPSHOT_FAILURES_MAX


class FetchBlock(Effect, frozen=True):
    """Send `request` to `peer` over the bulk connection, and report the result as `BlockFetched`."""

    peer: NodeId
    request: BlockRequest


class BlockFetched(Input, frozen=True):
    """The result of `FetchBlock`: an encoded `SnapshotBlock` that the donor has signed, or else an `error`."""

    request: BlockRequest
    block: bytes
    error: str = ""


class SnapshotReceiver:
    """Fills this store from a snapshot, in those sync sessions in which the peer has offered one.

    `merge` merges entries of one origin as if they had arrived in a chunk of the session. `scrub_step` is
    `Scrubber.scrub_step` of this store.
    """

    def __init__(
        self,
        config: Config,
        replica: Replica,
        store: Store,
        first_sync: FirstSync,
        merge: Callable[[Turn, PullSession, Origin, list[Entry]], None],
        half_syncs: HalfSyncs,
        scrub_step: Callable[[Turn], None],
    ) -> None:
        self._config = config
        self._replica = replica
        self._store = store
        self._first_sync, self._merge = first_sync, merge
        self._half_syncs, self._scrub_step = half_syncs, scrub_step
        self._failures = 0
        self._unreported_rows = 0

    def prepare(self, session: PullSession, resume: ResumePoint | None) -> None:
        """Decide whether a new session accepts a snapshot, and credit it with the rows of the preceding one."""
        session.rows, self._unreported_rows = self._unreported_rows, 0
        if self._may_insert and not session.refetch_above and self._failures < SNAPSHOT_FAILURES_MAX:
            is_small = self._replica.digests.durable.keys < self._config.snapshot_keys_min
            session.accepts_snapshot = is_small if resume is None else resume.snapshot is not None

    def start(self, turn: Turn, session: PullSession, offer: Chunk, resume: ResumePoint | None) -> None:
        """Request the first block, or the next one if the peer's `resume` point is in the same store."""
        cursor = SnapshotCursor(offer.lineage, as_heads(session.cut), offer.snapshot_rows)
        if resume is not None and resume.lineage == offer.lineage:
            cursor = resume.snapshot or cursor
        session.snapshot = cursor
        turn.log(
            "snapshot.started",
            peer=node_text(session.node)[:8],
            rows=str(cursor.rows),
            bytes_done=str(cursor.bytes_done),
        )
        self.request_next(turn, session)

    def request_next(self, turn: Turn, session: PullSession) -> None:
        """Request a block, unless one is on its way or too many are waiting for the disk."""
        if session.staged_commits and self._replica.staging.system_keys:
            return  # a GC flag makes the replica hash its rows again, so it should take effect while there are few
        has_room = len(session.staged_commits) < self._config.caches.snapshot_blocks
        if session.snapshot and not session.awaits_block and has_room:
            session.awaits_block, session.requested_s = True, turn.now.mono_s
            turn.emit(FetchBlock(session.node, BlockRequest(session.id, session.snapshot.after)))

    def on_block(self, turn: Turn, session: PullSession, fetched: BlockFetched) -> ResumePoint | None:
        """Stage a block. Return the resume point to stage with it, or None if the block is unusable.

        `session.snapshot` becomes None if the session is over.
        """
        if session.snapshot is None:
            return None
        session.awaits_block, session.last_progress_s = False, turn.now.mono_s
        try:
            if not (error := fetched.error or self._obstacle(turn, session)):
                block = SnapshotBlock.decode(fetched.block, session.snapshot.after)
                if self._stage(turn, session, block):
                    return self._advance(turn, session, session.snapshot, block, len(fetched.block))
                error = "an entry cannot be merged yet, usually because its timestamp is in the future"
        except ProtocolViolation as violation:
            error = violation.detail
        self.abort(turn, session, error)
        return None

    def abort(self, turn: Turn, session: PullSession, why: str) -> None:
        """Record that the session's snapshot, if it has one, has failed."""
        if session.snapshot is not None:
            session.snapshot, self._unreported_rows = None, session.rows
            self._failures += 1
            turn.log("snapshot.interrupted", peer=node_text(session.node)[:8], why=why)

    @property
    def _may_insert(self) -> bool:
        """Whether a key without an entry has never had one here, and no client was told that it is absent."""
        replica = self._replica
        is_new = self._first_sync.is_pending and replica.completeness.filling_error is not None
        return is_new and not (
            self._config.is_witness or replica.horizons.by_keyspace or replica.retractions.has_any
        )

    def _obstacle(self, turn: Turn, session: PullSession) -> str:
        if turn.now.mono_s > session.requested_s + self._config.tombstone_age_s / 2:
            return "a block was delayed for so long that it may contain deleted keys"
        return "" if self._may_insert else "this replica has skipped its first sync, or has removed entries"

    def _stage(self, turn: Turn, session: PullSession, block: SnapshotBlock) -> bool:
        """Stage the rows of a block. Return False if any had to be left out."""
        rows, entries = block.plain_rows(), list(block.other_entries())
        with self._store.snapshot():
            self._finish_scrub(turn)
            if rows.keys:
                self._replica.observe_peer(rows.hlcs, turn.now)
                contested = insert_rows(turn, self._replica, self._store, rows, block.bucket_sums())
                session.rows += len(rows.keys) - len(contested)
                entries += sorted(contested, key=attrgetter("node", "lineage", "seq"))
            for origin, group in groupby(entries, attrgetter("node", "lineage")):
                self._merge(turn, session, origin, list(group))
            self._half_syncs.withhold_versions(session, entries)
        return not session.has_deferred

    def _finish_scrub(self, turn: Turn) -> None:
        """Complete a pending scrub while the store is small. The sums of each block then keep its result current."""
        digests = self._replica.digests
        for _ in range(EARLY_SCRUB_STEPS_MAX):
            if (
                not digests.scrub.is_complete
                and digests.staged.entries < EARLY_SCRUB_STEPS_MAX * SCRUB_ROWS_MAX
            ):
                self._scrub_step(turn)

    def _advance(
        self, turn: Turn, session: PullSession, cursor: SnapshotCursor, block: SnapshotBlock, size: int
    ) -> ResumePoint:
        self._failures = 0
        rows = len(block.plain.keys) + sum(len(group.rows) for group in block.groups)
        cursor = replace(
            cursor,
            after=block.position,
            rows_done=cursor.rows_done + rows,
            bytes_done=cursor.bytes_done + size,
        )
        if block.is_last:
            resume = self._finish(turn, session, cursor)
        else:
            session.snapshot, resume = cursor, ResumePoint(session.node, cursor.lineage, [], snapshot=cursor)
            session.staged_commits.append(turn.commit_number)
            session.log_progress(turn, self._config.sync_progress_s)
            self.request_next(turn, session)
            turn.more_follows = session.awaits_block
        return resume

    def _finish(self, turn: Turn, session: PullSession, cursor: SnapshotCursor) -> ResumePoint:
        turn.log(
            "snapshot.complete",
            peer=node_text(session.node)[:8],
            rows=str(cursor.rows_done),
            bytes=str(cursor.bytes_done),
        )
        session.snapshot, self._unreported_rows = None, session.rows
        # The cut of a later offer also covers writes to keys that the snapshot had already passed.
        session.cut = as_vector(cursor.cut)
        return session.advance_to(END_POSITION, cursor.lineage)
