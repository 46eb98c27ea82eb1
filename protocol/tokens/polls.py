"""The request with which a watch reads one shard, and its response.

Every poll carries the full position of the watch in that shard. Any ready replica can therefore serve it, and a
poll or a response may be lost or repeated without losing a change.
"""

from typing import Annotated, Literal

import msgspec

from ..kv.feed_items import LiveRuns
from ..kv.watcher import ChangeKind, WatchCursor
from ..limits import WATCH_RESULT_BYTES_MAX
from ..replica.messages import as_heads, as_vector
from ..wire.fields import Counter, Head, Heads, KeyBytes

CHANGE_OVERHEAD_BYTES = 128
"""An estimate of the encoded size of a change without its key and value."""

PollMode = Literal["open", "fetch", "wait", "close"]
PollState = Literal["current", "deferred", "backlog", "gap"]


class ShardPosition(msgspec.Struct, frozen=True, array_like=True):
    """A `WatchCursor` in one shard. It omits node liveness, because shards have no ephemeral keys."""

    heads: Heads
    extra_seqs: Heads
    swept_ms: Counter
    listed_key: KeyBytes | None

    @classmethod
    def of(cls, cursor: WatchCursor) -> ShardPosition:
        return cls(as_heads(cursor.heads), as_heads(cursor.extra_seqs), cursor.swept_ms, cursor.listed_key)

    def cursor(self, live_runs: LiveRuns) -> WatchCursor:
        return WatchCursor(
            as_vector(self.heads), self.swept_ms, live_runs, self.listed_key, as_vector(self.extra_seqs)
        )

    @property
    def required_heads(self) -> list[Head]:
        """The version vector that a replica must have reached before the watch can resume on it."""
        return as_heads(self.cursor({}).required_heads)

    def requiring(self, later: ShardPosition) -> ShardPosition:
        """Return the position of a watch that has received only part of the changes up to `later`."""
        return ShardPosition.of(self.cursor({}).requiring(later.cursor({})))


class WatchPoll(msgspec.Struct, frozen=True, array_like=True):
    """Asks a shard replica for the changes after `position`, or from now on if that is None.

    - `open` returns only a position and a state.
    - `fetch` returns the next batch at once, even if it is empty.
    - `wait` is a long poll. It returns the next batch only if that has at most `bytes_max` bytes.
    - `close` releases the watcher.

    `handle` comes from the previous result. It lets the same replica continue with the watcher that it has kept.
    """

    mode: PollMode
    prefix: bytes
    position: ShardPosition | None = None
    handle: bytes = b""
    list_existing: bool = True
    bytes_max: Annotated[int, msgspec.Meta(ge=0, le=WATCH_RESULT_BYTES_MAX)] = 0


class KeyChange(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One change for the client. A put without a value is a collection that is corrupt or too large."""

    kind: ChangeKind
    key: bytes
    value: bytes | None
    version: str
    is_corrupt: bool = False


class PollResult(msgspec.Struct, frozen=True, array_like=True):
    """The next changes in a shard, and the position after them.

    - `current`: the watcher follows new changes.
    - `deferred`: it follows new changes, but the next ones were too large for this result.
    - `backlog`: it has yet to list keys, or to read further changes.
    - `gap`: it cannot continue from the position of the poll.
    """

    state: PollState
    position: ShardPosition
    handle: bytes = b""
    changes: list[KeyChange] = []


def change_bytes(key: bytes, value: bytes | None) -> int:
    """Return the approximate encoded size of a change."""
    return CHANGE_OVERHEAD_BYTES + len(key) + len(value or b"")
