"""Serves watch polls from this node's shard replicas.

A watcher stays open between two polls, so that the change feed records every change for it. It is found again by a
handle that is valid for one poll. If a response was lost, the watcher has expired, or the poll reaches another
replica, the handle is unknown. A new watcher then resumes from the poll's position, as for a client that reconnects.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import count
from typing import NamedTuple, Protocol

from ....core.rows import Entry
from ....errors import Outcome, RequestError
from ....inputs import Input, ShardInput, WaitForHeads
from ....kv.feed_items import FeedReader
from ....kv.watcher import ChangeKind, Watcher
from ....limits import SHARD_WATCHERS_MAX, WATCH_POLL_S, WATCH_RESULT_BYTES_MAX
from ....replica.entry import PackedCollectionEntry
from ....tokens.polls import KeyChange, PollResult, PollState, ShardPosition, WatchPoll, change_bytes
from ..replicas.local_replicas import NOT_HERE
from ..replicas.messages import ReplicaState
from ..replicas.replica import ShardReplica

TOO_MANY_WATCHERS = RequestError(
    "overloaded",
    f"a member has reached its limit of {SHARD_WATCHERS_MAX} watchers, of which a watch needs one for each shard",
    "close other watches, or watch a prefix that contains a {hash tag}",
    retryable=True,
)
LISTING_BLOCKED = RequestError(
    "unavailable",
    "the keys of a shard cannot be listed, because one of them is corrupt",
    "run on the shard's members: peernode store check",
    retryable=True,
)
CLOSED = RequestError("unavailable", "the watch was closed")

PollResponder = Callable[[PollResult | RequestError], None]


class PollHost(Protocol):
    """What a `WatchServer` needs from the daemon or from a simulator."""

    def dispatch(self, node_input: Input) -> None:
        """Pass an input to the node, and later call the input's `ref` with its outcome."""

    def version_of(self, entry: Entry) -> str:
        """Return an entry's version in the form that clients see."""


class ShardWatcher:
    """A watcher on a shard replica, whose batches are split so that each part fits into a message."""

    def __init__(self, replica: ShardReplica, poll: WatchPoll) -> None:
        feed = replica.components.change_feed
        cursor = poll.position.cursor(feed.live_runs()) if poll.position else None
        self.replica = replica
        self.watcher = Watcher(
            feed, replica.definition.id, poll.prefix, cursor, list_existing=poll.list_existing
        )
        self._unsent: deque[tuple[ChangeKind, Entry]] = deque()
        self._batch_start = self.watcher.cursor
        self._is_deferred = self._is_cut_short = False

    @property
    def position(self) -> ShardPosition:
        cursor = self.watcher.cursor
        cursor = self._batch_start.requiring(cursor) if self._unsent else cursor
        return ShardPosition.of(cursor.for_token(self.replica.components.key_reader))

    @property
    def state(self) -> PollState:
        if self.watcher.has_gap:
            return "gap"
        if self._unsent or self._is_cut_short or self.watcher.has_backlog:
            return "backlog"
        return "deferred" if self._is_deferred else "current"

    def read(self, poll: WatchPoll) -> list[tuple[ChangeKind, Entry]] | None:
        """Consume and return the changes that the poll may take. Return None if a corrupt key blocks the listing."""
        watcher, is_fetch = self.watcher, poll.mode == "fetch"
        self._is_deferred = False
        if poll.mode == "open" or watcher.has_gap or (self.state == "backlog" and not is_fetch):
            return []
        while not self._unsent:
            batch = watcher.peek()
            self._is_cut_short = batch is not None and batch.is_cut_short
            if batch is None:
                return None if watcher.has_backlog else []
            if (
                not is_fetch
                and sum(change_bytes(entry.key, entry.value) for _, entry in batch.changes) > poll.bytes_max
            ):
                self._is_deferred = True
                return []
            self._batch_start = watcher.cursor
            self._unsent += batch.changes
            watcher.advance(batch)
            if (
                batch.feed_index is None
                or watcher.cursor.listed_key != self._batch_start.listed_key
                or watcher.has_gap
            ):
                break  # one poll reads at most one page from the store
        return self._take_unsent()

    def _take_unsent(self) -> list[tuple[ChangeKind, Entry]]:
        changes: list[tuple[ChangeKind, Entry]] = []
        size = 0
        while self._unsent:
            _, entry = self._unsent[0]
            if (size := size + change_bytes(entry.key, entry.value)) > WATCH_RESULT_BYTES_MAX and changes:
                break
            changes.append(self._unsent.popleft())
        return changes


class PendingPoll(NamedTuple):
    """A poll that has a watcher, but no response yet."""

    source: ShardWatcher
    poll: WatchPoll
    respond: PollResponder
    deadline_s: float


class WatchServer:
    """The watchers that this node runs for watches on any member.

    `handle_prefix` must be unique to this process within the cluster. Call `tick` about once a second.
    """

    def __init__(self, host: PollHost, handle_prefix: bytes, now_s: float) -> None:
        self._host, self._now_s = host, now_s
        self._handles = (b"%b%x" % (handle_prefix, number) for number in count())
        self._parked: dict[bytes, tuple[ShardWatcher, float]] = {}
        """The watchers that await their next poll, by handle, each with the time at which it expires."""
        self._waiting: dict[FeedReader, PendingPoll] = {}
        self._waiting_handles: dict[bytes, FeedReader] = {}

    @property
    def watcher_count(self) -> int:
        return len(self._parked) + len(self._waiting)

    def serve(self, replica: ShardReplica, poll: WatchPoll, respond: PollResponder) -> None:
        """Run a poll on a ready replica. `respond` is called once, possibly before this method returns."""
        source, _ = self._parked.pop(poll.handle, (None, 0))
        if source is not None and source.replica is replica and poll.mode != "close":
            self._start(source, poll, respond)
            return
        if source is not None:
            source.watcher.close()
        if (superseded := self._waiting_handles.get(poll.handle)) is not None:
            self._abort(self._waiting[superseded], CLOSED)
        if poll.mode == "close":
            respond(CLOSED)
        elif poll.position is None:
            self._open(replica, poll, respond)
        else:
            resume = partial(self._resume, replica, poll, respond)
            self._host.dispatch(
                ShardInput(replica.shard, WaitForHeads(resume, tuple(poll.position.required_heads)))
            )

    def on_changes(self, replica: ShardReplica) -> None:
        """Respond to the long polls that the replica's new changes concern."""
        for watcher in list(replica.components.change_feed.active):
            if (pending := self._waiting.get(watcher)) is not None:
                self._advance(pending)

    def tick(self, now_s: float) -> None:
        """End the long polls and watchers that have expired, or whose replica is no longer ready."""
        self._now_s = now_s
        for handle, (source, expires_s) in list(self._parked.items()):
            if expires_s <= now_s or source.replica.state is not ReplicaState.READY:
                del self._parked[handle]
                source.watcher.close()
        for watcher, pending in list(self._waiting.items()):
            is_ready = pending.source.replica.state is ReplicaState.READY
            if self._waiting.get(watcher) is not pending or (is_ready and now_s < pending.deadline_s):
                continue
            # An outdated position could fall behind the GC horizon, and so cause a resync on the next replica.
            pending.source.watcher.update_idle_cursor()
            if is_ready:
                self._finish(pending, [])
            else:
                self._abort(pending, PollResult("backlog", pending.source.position))

    def _resume(
        self, replica: ShardReplica, poll: WatchPoll, respond: PollResponder, waited: Outcome
    ) -> None:
        assert poll.position is not None
        if replica.state is not ReplicaState.READY:
            respond(NOT_HERE)
        elif isinstance(waited, RequestError) and waited.code != "timeout":
            respond(waited)
        elif isinstance(waited, RequestError):
            respond(PollResult("gap", poll.position))
        else:
            self._open(replica, poll, respond)

    def _open(self, replica: ShardReplica, poll: WatchPoll, respond: PollResponder) -> None:
        if self.watcher_count >= SHARD_WATCHERS_MAX:
            respond(TOO_MANY_WATCHERS)
        else:
            self._start(ShardWatcher(replica, poll), poll, respond)

    def _start(self, source: ShardWatcher, poll: WatchPoll, respond: PollResponder) -> None:
        pending = PendingPoll(source, poll, respond, self._now_s + WATCH_POLL_S)
        self._waiting[source.watcher] = pending
        if poll.handle:
            self._waiting_handles[poll.handle] = source.watcher
        self._advance(pending)

    def _advance(self, pending: PendingPoll) -> None:
        source = pending.source
        if (changes := source.read(pending.poll)) is None:
            self._abort(pending, LISTING_BLOCKED)
        elif source.state == "gap":
            self._abort(pending, PollResult("gap", source.position))
        elif changes or pending.poll.mode != "wait" or source.state != "current":
            self._finish(pending, changes)

    def _finish(self, pending: PendingPoll, changes: list[tuple[ChangeKind, Entry]]) -> None:
        source, handle = pending.source, next(self._handles)
        self._forget(pending)
        self._parked[handle] = (source, self._now_s + WATCH_POLL_S)
        pending.respond(
            PollResult(source.state, source.position, handle, [self._describe(*change) for change in changes])
        )

    def _abort(self, pending: PendingPoll, result: PollResult | RequestError) -> None:
        self._forget(pending)
        pending.source.watcher.close()
        pending.respond(result)

    def _forget(self, pending: PendingPoll) -> None:
        del self._waiting[pending.source.watcher]
        self._waiting_handles.pop(pending.poll.handle, None)

    def _describe(self, kind: ChangeKind, entry: Entry) -> KeyChange:
        is_corrupt = isinstance(entry, PackedCollectionEntry) and entry.is_corrupt
        value = entry.value if kind == "put" else None
        return KeyChange(kind, entry.key, value, self._host.version_of(entry), is_corrupt)
