"""Stores how many events this node has published, so that their loss is noticed if all their holders restart.

Events exist only in memory, so peers that know nothing of a run (one start of a node) do not prove that it had no
events. After a start, the publisher compares its stored counts with what its peers have replayed. Missing events
become a gap, which reaches subscribers and other nodes like any other (reorder.py).

A write for each event would be too slow. A count is therefore marked as *open* while events are being published, and
becomes exact in a pause and at a shutdown. No publisher waits for these writes. Requests and the nodes' own events
cause none, because they are of no use once their publisher has stopped.
"""

from math import inf

import msgspec
from msgspec.structs import replace

from ...core.rows import MetaRow
from ...core.stored_state import StoredState
from ...core.turn import Turn
from ...membership.membership import Membership
from ...replica.store import Store
from ...types import Instant
from .reorder import ReorderBuffer
from .replay_buffer import RUNS_PER_AUTHOR, StreamId

PUBLISHED_META_KEY = "events.published"
STORE_INTERVAL_S = 10.0
"""How often a node stores the number of its events while it is publishing. Each time costs a disk sync."""


class PublishedRun(msgspec.Struct, frozen=True, array_like=True):
    """The number of events that a node had published in one run (start), and the wall clock time of the last one.

    With `is_open`, more events may have followed.
    """

    stream: StreamId
    count: int
    wall_ms: int
    is_open: bool = False


class PublishedRuns:
    """The stored event counts of this node's last runs (starts) that had events. `me` is its id and current run."""

    def __init__(self, me: StreamId, store: Store, membership: Membership, started: Instant) -> None:
        self._me = me
        self._store = store
        self._membership = membership
        self._started = started
        self._staged = store.get_meta(PUBLISHED_META_KEY)
        stored = StoredState.decode(self._staged, list[PublishedRun])
        self._runs = {run.stream: run for run in stored if run.stream[0] == me[0] and run.stream < me}
        self.unchecked = list(self._runs.values())
        """The earlier runs of this node whose counts have not yet been compared with the replays of its peers."""
        self._is_open = False
        """Whether the stored count of the current run says that more events may have followed."""
        self.deadline_s = inf
        """When the counts are stored next, or inf if the stored ones are exact."""

    def on_published(self, turn: Turn, count: int) -> None:
        """Note that the current run of this node has published `count` events so far."""
        self._runs[self._me] = PublishedRun(self._me, count, turn.now.wall_ms, is_open=True)
        if not self._is_open:
            self.deadline_s = turn.now.mono_s

    def report_missing(self, turn: Turn, reorder_buffer: ReorderBuffer) -> None:
        """Give up those events of this node's earlier runs that no peer has replayed.

        After a crash, a subscriber may have read beyond the stored count, and still have missed events. As their
        numbers are unknown, they count as the only event of the next run id, which is almost always unused.
        """
        for run in self.unchecked:
            head = reorder_buffer.head(run.stream)
            self._runs[run.stream] = PublishedRun(run.stream, max(head, run.count), run.wall_ms)
            if run.is_open and head < run.count and (rest := (self._me[0], run.stream[1] + 1)) < self._me:
                self._runs.setdefault(rest, PublishedRun(rest, 1, run.wall_ms))
        self.unchecked = []
        for stream, run in sorted(self._runs.items()):
            age_s = max(1, self._started.wall_ms - run.wall_ms) / 1000
            reorder_buffer.give_up(turn, stream, run.count, self._started.mono_s - age_s)
        self.deadline_s = min(self.deadline_s, turn.now.mono_s + STORE_INTERVAL_S)

    def store_if_due(self, turn: Turn) -> None:
        """Stage the event counts if due. A count is stored as exact if it has not grown, or the node is stopping."""
        is_leaving = self._membership.is_leaving
        if turn.now.mono_s < self.deadline_s and not is_leaving:
            return
        as_published = self._runs.copy()
        if (current := self._runs.get(self._me)) is not None:
            self._is_open = current.is_open and not is_leaving
            self._runs[self._me] = replace(current, is_open=False)
        runs = as_published if self._is_open else self._runs
        encoded = msgspec.msgpack.encode([runs[stream] for stream in sorted(runs)[-RUNS_PER_AUTHOR:]])
        if encoded != self._staged:
            self._staged = encoded
            turn.stage(MetaRow(PUBLISHED_META_KEY, encoded))
        self.deadline_s = turn.now.mono_s + STORE_INTERVAL_S if self._is_open else inf

    def on_commit_failed(self, turn: Turn) -> None:
        """Store the counts again later, if they were lost with the failed commit, unless the node is stopping."""
        if (stored := self._store.get_meta(PUBLISHED_META_KEY)) != self._staged:
            self._staged = stored
            self.deadline_s = inf if self._membership.is_leaving else turn.now.mono_s + STORE_INTERVAL_S
