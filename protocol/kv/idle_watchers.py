"""Watchers that have read every change, indexed so that a commit visits only those that it concerns.

An idle watcher does not read changes to other keys. When a change to one of its keys arrives, it gets a summary of
everything that it skipped and continues at that change. It therefore cannot fall behind the retained changes while it
is idle, however much else is written.
"""

from ..prefix_index import PrefixIndex
from ..replica.store import Origin
from ..replica.vector_checkpoints import VectorCheckpoints, is_checkpoint
from .feed_items import FeedReader, LiveRuns, StoreChange


class IdleWatchers:
    """The watchers that have read every change, by key prefix, and a summary of the changes they have skipped."""

    def __init__(self, checkpoints: VectorCheckpoints) -> None:
        self._checkpoints = checkpoints
        self._by_prefix: PrefixIndex[FeedReader] = PrefixIndex()
        self._heads: dict[Origin, int] = {}
        self._head_indexes: dict[Origin, int] = {}
        """For each origin in the version vector `_heads`, the feed index of the last change that advanced it."""
        self._live_runs: LiveRuns | None = None
        self._live_runs_index = -1
        self._swept_ms = 0

    def add(self, watcher: FeedReader) -> None:
        self._by_prefix.add(_index_key(watcher.keyspace, watcher.prefix), watcher)

    def discard(self, watcher: FeedReader) -> None:
        self._by_prefix.discard(_index_key(watcher.keyspace, watcher.prefix), watcher)

    def on_change(self, index: int, change: StoreChange) -> None:
        """Wake the watchers of the changed keys, then record the change for those that remain idle."""
        for entry in change.entries:
            for watcher in self._by_prefix.matching(_index_key(entry.keyspace, entry.key)):
                self.discard(watcher)
                watcher.wake(index)
        self._heads.update(change.heads)
        self._head_indexes.update(dict.fromkeys(change.heads, index))
        if any(map(is_checkpoint, change.heads)):
            self._heads = self._checkpoints.prune(self._heads)
            self._head_indexes = {origin: self._head_indexes[origin] for origin in self._heads}
        self._swept_ms = change.swept_ms
        if change.live_runs:
            self._live_runs, self._live_runs_index = change.live_runs, index

    def skipped_since(self, index: int) -> tuple[dict[Origin, int], int, LiveRuns | None]:
        """Return the combined `heads`, `swept_ms` and `live_runs` of all changes from the feed index `index` on."""
        heads = {origin: head for origin, head in self._heads.items() if self._head_indexes[origin] >= index}
        return heads, self._swept_ms, self._live_runs if self._live_runs_index >= index else None


def _index_key(keyspace: int, key: bytes) -> bytes:
    return b"%x/%b" % (keyspace, key)
