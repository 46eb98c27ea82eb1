"""Moves the expiries that this node has set when cluster time steps, so that each TTL keeps its length.

The node knows in which frame (time_steps.py) it has written each entry of this run. It moves those that it has
written since a time service last confirmed the time. Of its other entries it knows only the timestamps. If the clocks
show that these are in the future (recovery/future_timestamps.py), their TTLs begin again, which may be late but is
never early.

A move is a refresh with the timestamp after the entry's own. It undoes no other node's write, delete or change of
TTL. Credentials are not moved (see lifecycle/lifetimes.py).
"""

from bisect import bisect_left
from collections.abc import Iterator
from contextlib import suppress
from math import inf

import msgspec

from .antientropy.write_readiness import Readiness
from .clock import AHEAD_MAX_MS, timestamp_ms
from .collections.cache import ROW_ERRORS
from .collections.expiry_guard import expiry_set_by
from .collections.layout import owner_of
from .collections.packed import MalformedValue
from .collections.writer import CollectionWriter
from .core.component import Component
from .core.rows import Entry, MetaRow
from .core.turn import Turn
from .errors import RequestError
from .expiry_encoding import DELETED_MS, TIME_MS_MAX
from .keyspaces.definitions import MEMBERS_KEYSPACE
from .kv.counters.layout import refresh_fields
from .limits import REPAIR_STEP_BYTES_MAX, TTL_MOVE_ROWS_MAX
from .membership.cluster_view import ClusterView
from .recovery.future_timestamps import FutureTimestampJudge
from .replica.entry import row_bytes
from .replica.replica import Replica
from .replica.store import Store
from .time_steps import PEER_WAIT_S, STEP_MS
from .types import NodeId

MOVES_META_KEY = "ttl_moves"
BATCH_GAP_S, POLL_S = 0.001, 0.05

Position = tuple[int, int]
"""A place in the order of this node's writes: a lineage and a sequence number."""


class MoveRecord(msgspec.Struct, frozen=True, array_like=True):
    """What a later run must know of the moves, because they leave no trace in the timestamps.

    The expiries up to `settled` have been brought back. Those after `extended` count from `extended_ms` at least.
    """

    settled: Position = (0, 0)
    extended: Position = (0, 0)
    extended_ms: int = 0


class TtlMover(Component):
    """Refreshes the expiring entries that this node has written to one store, a batch in each turn."""

    def __init__(
        self,
        replica: Replica,
        store: Store,
        collections: CollectionWriter,
        cluster: ClusterView,
        readiness: Readiness,
    ) -> None:
        self._replica, self._store = replica, store
        self._collections = collections
        self._cluster, self._readiness = cluster, readiness
        self._time = replica.clock.time
        self._steps = self._time.steps
        self._steps.holders.append(self)
        self._judge = FutureTimestampJudge(self._time)
        stored = store.get_meta(MOVES_META_KEY)
        self._record = self._earlier = (
            msgspec.msgpack.decode(stored, type=MoveRecord) if stored else MoveRecord()
        )
        self._frame_ms = self._target_ms = self._steps.frame_ms
        self._frames: list[tuple[Position, int]] = []
        """The frame of the entries after each position. It is empty while no TTL has an unconfirmed time."""
        self._is_confirmed = False
        self._awaits_verdict = False
        """Whether time has gone back by clocks that may be stale, so that no TTL may be shortened yet."""
        self.set_back_at = self._position
        """The last write before this run, or before time last went back. No later one has a fast clock's expiry."""
        self._fast_until: Position = (0, 0)
        """The position up to which entries are moved by their timestamps, which have reached `_fast_ms`."""
        self._fast_ms = 0
        self._start = self._position
        self._cursor: Position | None = None
        """The last entry that the running pass has read. It began after `_start`."""
        self._end: Position | None = None
        """The last write when the pass had read all entries."""
        self._batch_end: Position | None = None
        """The last write after the previous batch. Until all entries are read, the next one waits for its commit."""
        self._moved_count = 0
        self._not_before_s = self._due_s = 0.0

    @property
    def deadline_s(self) -> float:
        is_moving = self._cursor is not None and not self._awaits_verdict
        return self._due_s if is_moving or self._steps.is_delaying else inf

    def close(self) -> None:
        with suppress(ValueError):
            self._steps.holders.remove(self)

    def has_ttls(self) -> bool:
        expiry_ms = self._store.next_expiry(self._replica.digests.swept_ms)
        return expiry_ms is not None and expiry_ms <= TIME_MS_MAX

    def has_moved_ttls(self) -> bool:
        return self._cursor is None or (self._end is not None and self._is_durable(self._end))

    def has_writes_of(self, node: NodeId, now_s: float) -> bool:
        return self._readiness.has_writes_of(node, now_s)

    def on_step(self, now_s: float) -> None:
        self._note_writes()
        frame_ms, target_ms = self._steps.frame_ms, self._steps.target_ms
        if frame_ms < self._frame_ms:
            self.set_back_at = self._position
        if self._frames and target_ms != self._target_ms:
            # A peer or a leaf that has not gone back yet would end a shortened TTL early.
            self._begin(self._frames[0][0], now_s + (PEER_WAIT_S if target_ms < self._target_ms else 0))
        self._frame_ms, self._target_ms = frame_ms, target_ms
        self._end = self._batch_end = None
        self._due_s = now_s + BATCH_GAP_S
        if self._frames:
            self._frames.append((self._position, frame_ms))

    def tick(self, turn: Turn) -> None:
        """Begin to shorten the TTLs that were set under a fast clock, once the clocks have shown that it was fast."""
        clock, now = self._replica.clock, turn.now
        self._due_s = now.mono_s + POLL_S
        time_ms, peer_count = self._target_time_ms(turn), self._cluster.expected_count()
        former_ms = time_ms + self._frames[0][1] - self._target_ms if self._frames else 0
        reached_ms = max(timestamp_ms(clock.reached), self._earlier.extended_ms, former_ms)
        is_ahead = reached_ms > time_ms + AHEAD_MAX_MS and not self._fast_ms
        is_wrong = self._judge.is_wrong(reached_ms, is_ahead, peer_count, now)
        self._awaits_verdict = is_ahead and peer_count > 0 and not (is_wrong or self._steps.is_delaying)
        if is_wrong:
            clock.catch_up(now)
            clock.abandoned = 0
            self._replica.stage_clock(turn)
            self._frames = self._frames or [(self._position, self._frame_ms)]
            self._fast_until, self._fast_ms = min(self.set_back_at, self._frames[0][0]), reached_ms
            self._begin(self._earlier.settled, now.mono_s + PEER_WAIT_S)

    def end_turn(self, turn: Turn) -> None:
        self._is_confirmed = self._time.is_confirmed and not self._steps.is_delaying
        self._note_writes()
        if self._cursor is None:
            if self._is_confirmed:
                self._frames = []
        elif self.has_moved_ttls() and not self._steps.is_delaying:
            if self._fast_ms:
                ahead_ms = self._fast_ms - self._time.time_ms(turn.now)
                turn.log("clock.mended", entries=str(self._moved_count), ahead_ms=str(ahead_ms))
                self._earlier = self._record
            self._frames, self._cursor = [(self._frames[0][0], self._frame_ms)], None
            self._fast_until = (0, 0)
            self._fast_ms = self._moved_count = 0
        elif self._is_batch_due(turn):
            self._move_batch(turn, self._cursor)

    def on_commit_failed(self, turn: Turn, error: RequestError) -> None:
        if self._cursor is not None:
            self._begin(self._start, turn.now.mono_s + PEER_WAIT_S)

    @property
    def _position(self) -> Position:
        origin = self._replica.origin
        return origin[1], self._replica.versions.staged_head(origin)

    def _target_time_ms(self, turn: Turn) -> int:
        return self._time.time_ms(turn.now) + self._target_ms - self._frame_ms

    def _is_durable(self, position: Position) -> bool:
        return self._replica.versions.vector.get((self._replica.origin[0], position[0]), 0) >= position[1]

    def _note_writes(self) -> None:
        """Begin to record frames if this turn has set a TTL by a time that no time service has confirmed."""
        if not (self._frames or self._is_confirmed) and (commit := self._replica.commits.open) is not None:
            for entry in commit.own_entries:
                if (entry.expires_ms or entry.keyspace == MEMBERS_KEYSPACE) and expiry_set_by(entry):
                    self._frames = [((entry.lineage, entry.seq - 1), self._frame_ms)]
                    if self._target_ms != self._frame_ms:
                        self._begin(self._frames[0][0], 0.0)
                    return

    def _begin(self, start: Position, not_before_s: float) -> None:
        self._cursor = self._start = start if self._cursor is None else min(start, self._start)
        self._end = self._batch_end = None
        self._not_before_s = not_before_s

    def _is_batch_due(self, turn: Turn) -> bool:
        if turn.now.mono_s < self._not_before_s or self._awaits_verdict or self._replica.is_backlogged:
            return False
        must_wait = (
            self._end is None and self._batch_end is not None and not self._is_durable(self._batch_end)
        )
        return not must_wait and self._readiness.may_write(turn)

    def _move_batch(self, turn: Turn, cursor: Position) -> None:
        """Move the next entries. A batch is larger by the clients' latest writes, so that it outpaces them."""
        before, entries = self._position, list[Entry]()
        rows_max = TTL_MOVE_ROWS_MAX + max(0, before[1] - (self._batch_end or before)[1])
        room = REPAIR_STEP_BYTES_MAX + self._replica.backlog.staged_bytes
        is_last = True
        for entry in self._written_after(cursor):
            if len(entries) == rows_max or room < 0:
                is_last, self._due_s = False, turn.now.mono_s + BATCH_GAP_S
                break
            entries.append(entry)
            self._cursor, room = (entry.lineage, entry.seq), room - row_bytes(entry)
        target_time_ms = self._target_time_ms(turn)
        moves_ms = [self._move(turn, entry, target_time_ms) for entry in entries]
        self._batch_end = self._position
        if self._position != before:
            self._frames += [(before, self._target_ms), (self._position, self._frame_ms)]
        self._moved_count += sum(map(bool, moves_ms))
        record = self._record
        if self._fast_ms or min(moves_ms, default=0) < 0:
            record = MoveRecord(self._position)
        elif any(moves_ms):
            record = MoveRecord(record.settled, self._frames[0][0], target_time_ms)
        if record != self._record:
            self._record = record
            turn.stage(MetaRow(MOVES_META_KEY, msgspec.msgpack.encode(record)))
        if is_last:
            self._end = self._end or self._position

    def _written_after(self, position: Position) -> Iterator[Entry]:
        """Yield this node's stored and staged entries after a position, in order."""
        me, vector = self._replica.origin[0], self._replica.versions.vector
        for lineage in sorted(lineage for node, lineage in vector if node == me and lineage >= position[0]):
            for entry in self._store.by_origin((me, lineage), position[1] * (lineage == position[0]), []):
                position = entry.lineage, entry.seq
                yield entry
        for commit in self._replica.in_flight:
            yield from (entry for entry in commit.own_entries if (entry.lineage, entry.seq) > position)

    def _move(self, turn: Turn, entry: Entry, time_ms: int) -> int:
        """Move an entry's expiry to the frame in which it is `time_ms` now, and return by how much."""
        if (
            not (expiry_ms := expiry_set_by(entry))
            or abs(by_ms := self._error_ms(entry, expiry_ms, time_ms)) <= STEP_MS
        ):
            return 0
        replica, moved_ms = self._replica, min(max(DELETED_MS + 1, expiry_ms + by_ms), TIME_MS_MAX)
        owner = owner_of(entry) if entry.keyspace == MEMBERS_KEYSPACE else (entry.keyspace, entry.key)
        if owner is None or max(expiry_ms, moved_ms) <= time_ms or not replica.keyspaces.is_lww(owner[0]):
            return 0
        if not (replica.is_newest(entry) and self._steps.may_move(owner[1], expiry_ms, by_ms)):
            return 0
        if entry.expires_ms:
            replica.refresh_in_place(turn, entry, *refresh_fields(entry, moved_ms))
        if entry.keyspace == MEMBERS_KEYSPACE:
            with suppress(*ROW_ERRORS, MalformedValue):
                self._collections.move_expiry(turn, owner, entry, moved_ms)
        return by_ms

    def _error_ms(self, entry: Entry, expiry_ms: int, time_ms: int) -> int:
        """Return what must be added to an entry's expiry, so that it is right if the time is `time_ms` now."""
        position = entry.lineage, entry.seq
        if position > self._fast_until:
            index = bisect_left(self._frames, position, key=lambda frame: frame[0])
            return self._target_ms - self._frames[index - 1][1] if index else 0
        written_ms = timestamp_ms(entry.hlc)
        if position > self._earlier.extended:
            written_ms = max(written_ms, self._earlier.extended_ms)
        if not time_ms + AHEAD_MAX_MS < written_ms <= min(self._fast_ms, expiry_ms):
            return 0  # either the clock was right, or only the timestamp of the replaced entry was ahead
        if expiry_ms <= self._fast_ms:
            return time_ms - expiry_ms  # an expired key stays so
        return time_ms - written_ms - int(1000 * PEER_WAIT_S)
