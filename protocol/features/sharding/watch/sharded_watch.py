"""Merges the changes of several shards into one watch.

Each shard has at most one poll or one undelivered result, so its changes stay in order and a slow client stops the
polling. Long polls wait on all shards at once and return only small results. Anything larger is fetched from a few
shards at a time. The memory of a watch therefore does not grow with the number of shards.
"""

from collections import deque
from collections.abc import Mapping, Sequence

import msgspec

from ....keyspaces.placement import Placement
from ....limits import SCAN_BYTES_MAX, WATCH_FETCHES_MAX, WATCH_RESULT_BYTES_MAX
from ....tokens.polls import KeyChange, PollMode, PollResult, ShardPosition, WatchPoll, change_bytes

Positions = dict[int, ShardPosition]
"""The position of a watch by shard index. A shard without a position has yet to be listed from its start."""


class WatchUpdate(msgspec.Struct, frozen=True):
    """The content of one notification.

    `moved` has the new positions of the shards that `changes` come from. After a resync, the client must discard
    what it knows, and all shards are listed again.
    """

    changes: list[KeyChange]
    moved: Positions
    has_more: bool
    unavailable: list[int]
    is_resync: bool = False


class ShardedWatch:
    """The state of one watch on its client's node.

    The caller sends the polls from `take_polls` to ready replicas, and reports each outcome to `on_result` or
    `on_failure`. It delivers the update from `peek`, and then calls `advance`.
    """

    def __init__(
        self,
        placement: Placement,
        prefix: bytes,
        positions: Mapping[int, ShardPosition],
        *,
        list_existing: bool = True,
    ) -> None:
        self.shards, self._prefix = shards_with_prefix(placement, prefix), prefix
        self.positions = {shard: positions[shard] for shard in self.shards if shard in positions}
        """The positions after all delivered changes."""
        self._list_existing, self._needs_resync = list_existing, False
        self._reported: tuple[bool, list[int]] = (list_existing, [])
        """The values of `has_more` and `unavailable` that the client received last."""
        self._outbox: list[tuple[int, WatchPoll]] = []
        self._handles: dict[int, bytes] = {}
        self._reset()
        self._open_all()

    def _reset(self) -> None:
        self._in_flight: dict[int, WatchPoll] = {}
        self._undelivered: dict[int, PollResult] = {}
        self._fetch_queue: deque[int] = deque()
        self._fetching: set[int] = set()
        """The shards with a fetch that is in flight or undelivered."""
        self._backlogged = set(self.shards)
        self._failed: list[int] = []
        self._unavailable: set[int] = set()

    @property
    def is_open(self) -> bool:
        """Whether every shard has a position, so that no later change can be missed."""
        return len(self.positions) == len(self.shards)

    # Polls

    def take_polls(self) -> list[tuple[int, WatchPoll]]:
        """Return the polls to send now, each with its shard index."""
        while self._fetch_queue and len(self._fetching) < WATCH_FETCHES_MAX:
            self._fetching.add(shard := self._fetch_queue.popleft())
            self._poll(shard, "fetch")
        polls, self._outbox = self._outbox, []
        return polls

    def on_result(self, shard: int, poll: WatchPoll, result: PollResult) -> None:
        if self._in_flight.get(shard) is not poll:
            self._release(shard, result.handle)
            return
        del self._in_flight[shard]
        self._handles[shard] = result.handle
        if poll.mode != "open" or result.state == "current":
            self._unavailable.discard(shard)
        if result.state == "gap":
            self.resync()
        elif result.changes:
            self._undelivered[shard] = result
        else:
            self._consume(shard, result)

    def on_failure(self, shard: int, poll: WatchPoll) -> None:
        """Report the shard as unavailable, and suspend it until the next call of `retry_failed`."""
        if self._in_flight.get(shard) is poll:
            del self._in_flight[shard]
            self._fetching.discard(shard)
            self._backlogged.add(shard)
            self._unavailable.add(shard)
            self._failed.append(shard)

    def retry_failed(self) -> bool:
        """Poll the suspended shards again, and return whether there were any."""
        failed, self._failed = self._failed, []
        for shard in failed:
            self._poll(shard, "open")  # a fetch from an unreachable shard would delay the others
        return bool(failed)

    def resync(self) -> None:
        """Start over with a listing of all shards, because a client cannot discard the keys of only one."""
        self.close()
        self.positions = {}
        self._list_existing = True
        self._needs_resync = True

    def close(self) -> None:
        """Stop polling. `take_polls` then returns the polls that release the replicas' watchers."""
        self._outbox = [
            addressed_poll for addressed_poll in self._outbox if addressed_poll[1].mode == "close"
        ]
        while self._handles:
            self._release(*self._handles.popitem())
        self._reset()

    # Updates

    def peek(self) -> WatchUpdate | None:
        """Return the next update without consuming it, or None if there is nothing to report."""
        if self._needs_resync:
            return WatchUpdate([], {}, has_more=True, unavailable=[], is_resync=True)
        changes: list[KeyChange] = []
        moved = {}
        size = 0
        backlogged = set(self._backlogged)
        for shard, result in self._undelivered.items():
            size += sum(change_bytes(change.key, change.value) for change in result.changes)
            if changes and size > SCAN_BYTES_MAX:
                break
            changes += result.changes
            moved[shard] = result.position
            (backlogged.add if result.state == "backlog" else backlogged.discard)(shard)
        (had_more, was_unavailable), unavailable = self._reported, sorted(self._unavailable)
        if changes or (had_more and not backlogged) or unavailable != was_unavailable:
            return WatchUpdate(changes, moved, bool(backlogged), unavailable)
        return None

    def hold(self) -> None:
        """Record that the undelivered changes must wait for the client. Later ones may pile up in their shards."""
        for shard, result in self._undelivered.items():
            self._undelivered[shard] = msgspec.structs.replace(result, state="backlog")

    def midway_positions(self, update: WatchUpdate) -> Positions:
        """Return the positions for a client that has processed only some changes of the next update."""
        return {
            shard: position.requiring(update.moved[shard]) if shard in update.moved else position
            for shard, position in self.positions.items()
        }

    def advance(self, update: WatchUpdate) -> None:
        """Move past the update that `peek` has just returned."""
        self._reported = (update.has_more, update.unavailable)
        if update.is_resync:
            self._needs_resync = False
            self._open_all()
        for shard in update.moved:
            self._consume(shard, self._undelivered.pop(shard))

    def _consume(self, shard: int, result: PollResult) -> None:
        before, self.positions[shard] = self.positions.get(shard), result.position
        self._fetching.discard(shard)
        (self._backlogged.add if result.state == "backlog" else self._backlogged.discard)(shard)
        if result.state == "current":
            self._poll(shard, "wait")
        elif before is not None and result.position.listed_key not in (None, before.listed_key):
            self._fetch_queue.appendleft(shard)  # each unfinished listing adds a key to the resume token
        else:
            self._fetch_queue.append(shard)

    def _open_all(self) -> None:
        for shard in self.shards:
            self._poll(shard, "open")

    def _poll(self, shard: int, mode: PollMode) -> None:
        position, handle = self.positions.get(shard), self._handles.get(shard, b"")
        bytes_max = WATCH_RESULT_BYTES_MAX // len(self.shards)
        poll = self._in_flight[shard] = WatchPoll(
            mode, self._prefix, position, handle, self._list_existing, bytes_max
        )
        self._outbox.append((shard, poll))

    def _release(self, shard: int, handle: bytes) -> None:
        if handle:
            self._outbox.append((shard, WatchPoll("close", b"", handle=handle)))


def shards_with_prefix(placement: Placement, prefix: bytes) -> Sequence[int]:
    """Return the shards that can hold keys with this prefix: one if it contains a hash tag, otherwise all."""
    tag, is_closed, _ = prefix.partition(b"{")[2].partition(b"}")
    return [placement.shard_of(prefix)] if tag and is_closed else range(placement.shards)
