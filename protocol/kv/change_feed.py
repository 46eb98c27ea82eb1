"""The change feed: the entries that became current on this node, in commit order, for watchers (watcher.py).

An expiry changes nothing on disk, but the feed also reports it as a change once cluster time has passed it. The
feed is recorded only while there are watchers, and its size is bounded. A watcher that falls behind reads the store
instead.
"""

from collections import OrderedDict, deque

from ..collections.packed_view import PackedRenderer
from ..core.component import Component
from ..core.effects import NewChanges
from ..core.rows import Entry
from ..core.turn import Turn
from ..keyspaces.definitions import COUNTERS_KEYSPACE, SIBLINGS_KEYSPACE
from ..keyspaces.index import Keyspaces
from ..limits import CHANGES_KEPT_BYTES_MAX
from ..membership.node_ephemeral_keys import EphemeralOwners
from ..replica.digests import is_internal, is_version_tombstone
from ..replica.entry import row_bytes
from ..replica.replica import Replica
from ..replica.store import CorruptRow, Store
from ..types import CommitNumber, FullKey, Instant
from .counters.layout import counter_of, generation_of
from .counters.torn import is_torn
from .feed_items import FeedReader, LiveRuns, StoreChange
from .idle_watchers import IdleWatchers
from .unmarked_deadlines import UnmarkedDeadlines
from .user_key_mapping import RowOwners, user_entry_of

CHANGE_OVERHEAD_BYTES = 256
"""The memory charged for each change besides its entries, and again for each version vector element in it."""
ENTRY_OVERHEAD_BYTES = 240
"""The memory that an entry takes in addition to its `row_bytes`, as measured."""


class ChangePool:
    """The sizes of the changes that all feeds of a node have buffered, by (feed, index), oldest first."""

    def __init__(self) -> None:
        self.sizes: OrderedDict[tuple[ChangeFeed, int], int] = OrderedDict()
        self.used_bytes = 0
        self._turn_at: Instant | None = None
        self._turn_bytes = self._turn_row_bytes = 0

    def add(self, feed: ChangeFeed, change: StoreChange, now: Instant, bytes_max: int) -> None:
        """Account for the newest change of a feed, and evict old changes beyond `bytes_max`.

        The changes of one turn may exceed that, because no reader has had a chance to see them, and keyspace
        notifications cannot be recovered from the store.
        """
        rows = sum(map(row_bytes, change.entries))
        size = (
            rows
            + CHANGE_OVERHEAD_BYTES * (1 + len(change.heads))
            + ENTRY_OVERHEAD_BYTES * len(change.entries)
        )
        self.sizes[feed, feed.next_index - 1] = size
        self.used_bytes += size
        if now is not self._turn_at:
            self._turn_at = now
            self._turn_bytes = 0
            self._turn_row_bytes = 0
        self._turn_bytes += size
        self._turn_row_bytes += rows
        if self._turn_row_bytes <= CHANGES_KEPT_BYTES_MAX:
            bytes_max = max(bytes_max, self._turn_bytes)
        while self.used_bytes > bytes_max:
            oldest_feed, _ = next(iter(self.sizes))
            oldest_feed.evict_oldest()


class ChangeFeed(Component):
    """A bounded buffer of recent changes, with consecutive indexes that are valid until the node restarts."""

    def __init__(
        self,
        replica: Replica,
        keyspaces: Keyspaces,
        store: Store,
        renderer: PackedRenderer,
        owners: EphemeralOwners,
    ) -> None:
        self.replica = replica
        self.keyspaces = keyspaces
        self.store = store
        self.live_runs = owners.liveness
        self.ephemeral_changes = owners.changed_between
        self.renderer = renderer
        self._live_runs: LiveRuns = {}
        self.watchers: set[object] = set()
        self.idle = IdleWatchers(replica.versions.checkpoints)
        self.active: dict[FeedReader, None] = {}
        """The watchers that may have something to read. Only these need to be visited after `NewChanges`."""
        self.first_index = 0
        """The index of the oldest change that is still buffered."""
        self._changes: deque[StoreChange] = deque()
        self._pool = replica.memory.pool(ChangePool, self._clear)
        self._swept_ms = 0
        self._unmarked = UnmarkedDeadlines(renderer.committed_reader)
        self._withheld: set[FullKey] = set()
        """The torn counters that watchers were shown without a sum."""
        self.has_started = False
        """Whether the first tick has run, which establishes which entries had expired before this node started."""

    @property
    def next_index(self) -> int:
        """The index that the next change will have."""
        return self.first_index + len(self._changes)

    @property
    def has_expiry_soon(self) -> bool:
        """Whether watchers must be told of an entry that expires before an idle node's next tick."""
        return bool(self.watchers) and self.replica.digests.next_expiry_ms <= self._swept_ms + 1000

    def at(self, index: int) -> StoreChange:
        """Return the buffered change with this feed index."""
        return self._changes[index - self.first_index]

    def withholds(self, entry: Entry) -> bool:
        """Return whether an entry is a torn counter. If so, it enters the feed again when the sync has ended."""
        full_key = entry.keyspace, entry.key
        if is_withheld := is_torn(self.replica, self.store, full_key):
            self._withheld.add(full_key)
        return is_withheld

    def _release_counters(self, turn: Turn) -> None:
        entries = filter(None, map(self.replica.newest, sorted(self._withheld)))
        self._withheld.clear()
        if counters := [entry for entry in entries if not self.replica.staging.holds(entry)]:
            self._append(turn, StoreChange(counters, {}, self._swept_ms))

    def on_durable(self, turn: Turn, commit_number: CommitNumber) -> None:
        counters = (
            counter_of(row) for row in self.replica.displaced_entries if row.keyspace == COUNTERS_KEYSPACE
        )
        shrunk = [entry for entry in counters if entry is not None and self._is_live_counter(entry)]
        for counter in shrunk:
            self.replica.force_watch_resync(turn, counter.keyspace)
        if self.watchers:
            self._unmarked.on_committed(self.replica.committed_entries, self._swept_ms)
            _, heads = self.replica.to_announce
            owners = RowOwners(
                self.renderer.committed_reader, self.replica.digests.swept_ms, self.replica.displaced_entries
            )
            entries = shrunk + [
                entry for entry in owners.user_changes(self._unreported()) if not is_internal(entry)
            ]
            entries += map(user_entry_of, self._vanished_siblings())
            entries[:0] = [
                entry for block in self.replica.staging.committed_blocks for entry in block.entries()
            ]
            if entries or heads:
                self._append(turn, StoreChange(entries, heads, self.replica.digests.swept_ms))

    def tick(self, turn: Turn) -> None:
        before_ms, self._swept_ms = self._swept_ms, self.replica.digests.swept_ms
        if not self.has_started:
            self.has_started = True
            turn.emit(NewChanges())
        elif self.watchers and before_ms != self._swept_ms:
            # If the clock was corrected backwards, some expired entries become live again.
            span = sorted((before_ms, self._swept_ms))
            owners = RowOwners(self.renderer.committed_reader, self._swept_ms)
            expired = owners.user_changes(list(self.store.expiring(*span)))
            if expired := expired + self._unmarked.take_passed(self._swept_ms):
                self._append(turn, StoreChange(expired, {}, self._swept_ms))
        if self._withheld and not self.replica.has_torn_counters:
            self._release_counters(turn)

    def end_turn(self, turn: Turn) -> None:
        """Publish the ephemeral keys that appeared or disappeared in this turn.

        That happens when their owner node comes up, goes down or has been silent for too long.
        """
        if not self.watchers:
            return
        # Commit without delay: a response may reveal a write, and watchers must be notified of the write first.
        turn.flush_now()
        if (live_runs := self.live_runs()) != self._live_runs:
            before, self._live_runs = self._live_runs, live_runs
            self._append(
                turn,
                StoreChange(
                    self.ephemeral_changes(before, live_runs), {}, self.replica.digests.swept_ms, live_runs
                ),
            )

    def register(self, watcher: object) -> None:
        """Add a watcher. Changes are recorded as long as there is at least one."""
        if not self.watchers:
            self._live_runs = self.live_runs()
        self.watchers.add(watcher)

    def unregister(self, watcher: object) -> None:
        """Remove a watcher, and discard the buffered changes if it was the last one."""
        self.watchers.discard(watcher)
        if not self.watchers:
            self._clear()

    def evict_oldest(self) -> None:
        """Discard the oldest buffered change. A watcher that has not read it will read the store instead."""
        self._pool.used_bytes -= self._pool.sizes.pop((self, self.first_index))
        self._changes.popleft()
        self.first_index += 1

    def _clear(self) -> None:
        while self._changes:
            self.evict_oldest()

    def _vanished_siblings(self) -> list[Entry]:
        """Return the live versions that the last commit removed, although the node never had their delete."""
        return [entry for entry in self.replica.displaced_entries if entry.keyspace == SIBLINGS_KEYSPACE]

    def _unreported(self) -> list[Entry]:
        """Return the last commit's entries, except tombstones that only confirm a reported expiry or delete."""
        swept_ms, entries = self.replica.digests.swept_ms, []
        already_dead = {
            (entry.keyspace, entry.key)
            for entry in self.replica.displaced_entries
            if is_deleted_or_expired(entry, swept_ms)
        }
        if not already_dead:
            return self.replica.committed_entries
        for entry in self.replica.committed_entries:
            if (full_key := (entry.keyspace, entry.key)) not in already_dead or not is_version_tombstone(
                entry
            ):
                entries.append(entry)
            already_dead.discard(full_key)  # a later tombstone may follow a new write
        return entries

    def _is_live_counter(self, counter: Entry) -> bool:
        """Return whether this generation of a counter is still live in the local store.

        That is possible even after another node has deleted the counter's rows.
        """
        try:
            stored = self.store.get(counter.keyspace, counter.key)
        except CorruptRow:
            return False
        is_live = self.replica.is_visible(stored, self.replica.digests.swept_ms)
        return (
            stored is not None
            and is_live
            and stored.is_counter
            and generation_of(stored) == generation_of(counter)
        )

    def _append(self, turn: Turn, change: StoreChange) -> None:
        self.idle.on_change(self.next_index, change)
        self._changes.append(change)
        self._pool.add(self, change, turn.now, self.replica.memory.node.sizes.changes_bytes)
        turn.emit(NewChanges())


def is_deleted_or_expired(entry: Entry, swept_ms: int) -> bool:
    """Return whether an entry is the tombstone of a delete, or has expired by `swept_ms`."""
    return entry.expires_ms <= swept_ms if entry.has_expiry else entry.value is None and not entry.expires_ms
