"""A resumable watch on the keys of a keyspace that begin with a prefix.

A watcher's progress is a `WatchCursor`: the version vector of the delivered entries, the time up to which expiries
were delivered, and the last key of the initial listing. That is enough to resume after any interruption, even on
another node. Entries after the version vector are looked up by origin (writer), and include deletes, because those
leave tombstones. Catching up yields only the latest state of each key, since no history is stored. If a required
tombstone has been purged, the watcher has to start over.

While a watcher keeps up, it reads this node's change feed in order. Changes to a key that the initial listing has
not reached are left to the listing, so each is delivered once. (The same idea as in Andreakis et al., "DBLog",
2020.)

Duplicates are possible for entries that arrived beyond a gap in an origin's sequence numbers and, after a move to
another node, for entries that the new node receives later.
"""

from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Literal

import msgspec

from ..collections.layout import is_header
from ..core.rows import Entry
from ..keyspaces.definitions import MEMBERS_KEYSPACE
from ..limits import SCAN_BYTES_MAX, SCAN_ITEMS_MAX, SCAN_ROWS_MAX
from ..replica.digests import is_version_tombstone
from ..replica.entry import PackedCollectionEntry, row_bytes
from ..replica.store import CorruptRow, Origin, has_prefix
from ..replica.vector_checkpoints import is_checkpoint
from .change_feed import ChangeFeed, is_deleted_or_expired
from .conflicts.siblings import MergedEntry, read_for_watcher
from .counters.layout import with_stored_sum
from .counters.torn import has_lost_row
from .feed_items import LiveRuns
from .reads import KeyReader, read_page
from .user_key_mapping import MemberChange, RowOwners

ChangeKind = Literal["put", "delete", "expire"]


class WatchCursor(msgspec.Struct, frozen=True):
    """The position of a watcher, from which it can resume on any node.

    - `heads`: the version vector of the delivered entries.
    - `swept_ms`: the time up to which expiries have been delivered.
    - `live_runs`: the node liveness on which the delivered state of ephemeral keys is based.
    - `listed_key`: the last key of the initial listing so far, or None if the listing is complete.
    - `extra_seqs`: for each origin (writer), the highest sequence number above `heads` that was delivered across a
      gap, or that the node held while the watcher caught up.
    """

    heads: dict[Origin, int]
    swept_ms: int
    live_runs: LiveRuns
    listed_key: bytes | None = None
    extra_seqs: dict[Origin, int] = {}

    @property
    def required_heads(self) -> dict[Origin, int]:
        """The version vector that a node must have reached before the watcher can resume on it."""
        return self.heads | self.extra_seqs

    def for_token(self, reader: KeyReader) -> WatchCursor:
        """Return the cursor in the form for a resume token, in which stand-in heads replace the entries beyond a gap.

        The gap may never close, so another node could wait forever for the real sequence numbers.
        """
        if not self.extra_seqs:
            return self
        return msgspec.structs.replace(self, extra_seqs=reader.token_heads_for(self.extra_seqs))

    def requiring(self, later: WatchCursor) -> WatchCursor:
        """Return the cursor for a watcher that has received only part of the changes up to `later`.

        The result resumes at this cursor's position, but only on a node that has everything that `later` requires.
        """
        extra_seqs = {
            origin: seq for origin, seq in later.required_heads.items() if seq > self.heads.get(origin, 0)
        }
        return msgspec.structs.replace(self, extra_seqs=extra_seqs)


class WatchCatchUp(msgspec.Struct, frozen=True):
    """The progress of a watcher that reads missed changes from the store.

    `feed_index`, `heads`, `swept_ms` and `live_runs` are the node's state when the catch-up began. The catch-up may
    miss entries stored since then, so the watcher afterwards follows the change feed from `feed_index`. `read_seqs`
    is the last sequence number read of each origin (writer).
    """

    feed_index: int
    heads: dict[Origin, int]
    swept_ms: int
    live_runs: LiveRuns
    read_seqs: dict[Origin, int]


class WatchBatch(msgspec.Struct, frozen=True):
    """The next changes to deliver to a watcher, and its state after they are delivered.

    `feed_index` is the next position to read in the change feed, or None if the watcher still has to catch up from
    the store.
    """

    changes: list[tuple[ChangeKind, Entry]]
    cursor: WatchCursor
    feed_index: int | None
    catch_up: WatchCatchUp | None = None
    overlap_end: int = 0
    """The feed index before which a change, or a newer state of its key, may have been delivered by the catch-up."""
    remainder: WatchBatch | None = None
    """The changes that did not fit into this batch, with their collections not yet rendered.

    They are delivered next.
    """
    is_cut_short: bool = False
    """Whether the batch was full before the end of the change feed."""


class Watcher:
    """Reads the changes to the keys with one prefix. It pulls at its own pace, so a slow client delays no others.

    The watcher resumes at `cursor`. Without a cursor it starts at the present, and first lists all existing keys if
    `list_existing` is true. Call `close` when the client disconnects.
    """

    def __init__(
        self,
        feed: ChangeFeed,
        keyspace: int,
        prefix: bytes,
        cursor: WatchCursor | None,
        *,
        list_existing: bool = True,
    ) -> None:
        self._feed = feed
        self.keyspace = keyspace
        self.prefix = prefix
        self._replica = feed.replica
        self._store = feed.store
        self._checkpoints = feed.replica.versions.checkpoints
        feed.register(self)
        feed.active[self] = None
        self._feed_index = None if cursor is not None else feed.next_index
        self._catch_up_state: WatchCatchUp | None = None
        self._overlap_end = 0
        self._remainder: WatchBatch | None = None
        self._renderer = feed.renderer
        self.items_max = SCAN_ITEMS_MAX
        """The number of changes at which a batch is full."""
        if cursor is not None:  # a stand-in is never announced if its gap has closed
            cursor = msgspec.structs.replace(
                cursor, extra_seqs=self._replica.stand_ins.resolve(cursor.extra_seqs)
            )
        self.cursor = cursor or WatchCursor(
            dict(self._checkpoints.heads),
            self._replica.digests.swept_ms,
            feed.live_runs(),
            b"" if list_existing else None,
        )

    def close(self) -> None:
        self._feed.active.pop(self, None)
        self._feed.idle.discard(self)
        self._feed.unregister(self)

    @property
    def is_idle(self) -> bool:
        """Whether the watcher has read every change, and none of its keys has changed since."""
        return self not in self._feed.active

    def wake(self, feed_index: int) -> None:
        """Reactivate an idle watcher at `feed_index`. The changes that it skips must not affect its keys."""
        assert self._feed_index is not None
        self._feed.active[self] = None
        has_skipped = self._feed_index < feed_index
        since = self._feed_index
        self._feed_index = feed_index
        if has_skipped:
            moved, swept_ms, live_runs = self._feed.idle.skipped_since(since)
            heads = self.cursor.heads | moved
            if any(map(is_checkpoint, moved)):
                heads = self._checkpoints.prune(heads)
            self.cursor = self._cursor_after(
                (), heads=heads, swept_ms=swept_ms, live_runs=live_runs or self.cursor.live_runs
            )

    def update_idle_cursor(self) -> None:
        """Move the cursor of an idle watcher past the changes to other keys that it has skipped."""
        if self.is_idle:
            self._feed.idle.discard(self)
            self.wake(self._feed.next_index)

    @property
    def has_backlog(self) -> bool:
        """Whether the watcher has yet to list keys or to catch up from the store."""
        return not self.is_idle and (self._needs_catch_up or self.cursor.listed_key is not None)

    @property
    def has_gap(self) -> bool:
        """Whether the watcher cannot continue, because tombstones that it has not read have been purged."""
        if self.is_idle or not self._needs_catch_up:
            return False
        return self._has_gap_in(self.keyspace) or (
            self._has_gap_in(MEMBERS_KEYSPACE) and self._has_collections()
        )

    def _has_collections(self) -> bool:
        return has_prefix(self._store, MEMBERS_KEYSPACE, self.keyspace.to_bytes(8, "big"))

    def _has_gap_in(self, keyspace: int) -> bool:
        horizon = self._replica.horizons.by_keyspace.get(keyspace)
        if horizon is None:
            return False
        gc_enabled = keyspace in self._replica.horizons.gc_keyspaces
        return self.cursor.swept_ms < horizon.dead_since_ms or (
            gc_enabled and self._replica.versions.is_behind_horizon(self.cursor.heads)
        )

    def peek(self) -> WatchBatch | None:
        """Return the next batch without consuming it, or None if there is nothing to read.

        A batch has no changes if only the cursor has moved. Call `advance` to consume it. `has_gap` must be false.
        """
        if not self._feed.has_started or self.is_idle:
            return None
        batch = self._remainder or self._next_batch()
        return (
            self._render_collections(batch) if batch and any(map(_needs_rendering, batch.changes)) else batch
        )

    def advance(self, batch: WatchBatch) -> None:
        """Move the watcher past a batch that `peek` returned."""
        self.cursor, self._feed_index = batch.cursor, batch.feed_index
        self._catch_up_state = batch.catch_up
        self._overlap_end = batch.overlap_end
        self._remainder = batch.remainder

    def _next_batch(self) -> WatchBatch | None:
        if self._feed_index is None or self._needs_catch_up:
            return self._read_missed()
        if self._feed_index < self._feed.next_index:
            return self._read_feed(self._feed_index)
        if self.cursor.listed_key is not None:
            return self._read_listing(self._feed_index)
        del self._feed.active[self]
        self._feed.idle.add(self)
        return None

    def _render_collections(self, batch: WatchBatch) -> WatchBatch:
        """Replace the headers and member changes in a batch with the current values of their collections.

        Changes that exceed the batch's limits move to its `remainder`. Rows are read in their current state, so the
        resulting cursor requires every entry that this node stores.
        """
        last = {entry.key: position for position, (_, entry) in enumerate(batch.changes)}
        changes: list[tuple[ChangeKind, Entry]] = []
        cursor = self._with_required(batch.cursor, self._checkpoints.heads.items())
        size, rows_max = 0, self._renderer.rows_read + SCAN_ROWS_MAX
        for position, change in enumerate(batch.changes):
            if size >= SCAN_BYTES_MAX or self._renderer.rows_read >= rows_max:
                remainder = msgspec.structs.replace(
                    batch, changes=batch.changes[position:], cursor=cursor, remainder=None
                )
                return WatchBatch(
                    changes,
                    self.cursor.requiring(cursor),
                    self._feed_index,
                    self._catch_up_state,
                    self._overlap_end,
                    remainder,
                    is_cut_short=True,
                )
            current: tuple[ChangeKind, Entry] | None = change
            if _needs_rendering(change):
                is_last = last[change[1].key] == position
                current = self._collection_change(change[1], cursor.swept_ms) if is_last else None
            if current is not None:
                changes.append(current)
                size += row_bytes(current[1])
        return msgspec.structs.replace(batch, changes=changes, cursor=cursor, remainder=None)

    def _collection_change(self, changed: Entry, swept_ms: int) -> tuple[ChangeKind, Entry] | None:
        """Return a change with the current state of the collection that `changed` belongs to.

        Return None if the key has no live header, because the header's removal is reported as a separate change. A
        collection that is corrupt or too large is reported without a value.
        """
        without_value = PackedCollectionEntry(changed.keyspace, changed.key, *changed.version, None)
        try:
            header = self._store.get(changed.keyspace, changed.key)
            if header is None or not is_header(header) or not header.is_live_at(swept_ms):
                return None
            rendered = self._renderer.render(header, swept_ms)
        except CorruptRow:
            return "put", msgspec.structs.replace(without_value, is_corrupt=True)
        if rendered is None:
            return "expire" if 0 < changed.expires_ms <= swept_ms else "delete", without_value
        return "put", rendered if rendered.value is not None else without_value

    @property
    def _needs_catch_up(self) -> bool:
        """Whether the watcher has to read the store, because the changes that it missed are not in the feed."""
        return self._feed_index is None or self._feed_index < self._feed.first_index

    def _matches(self, entry: Entry) -> bool:
        listed_key = self.cursor.listed_key
        return (
            entry.keyspace == self.keyspace
            and entry.key.startswith(self.prefix)
            and (listed_key is None or entry.key <= listed_key)
        )

    def _is_current(self, entry: Entry, swept_ms: int) -> bool:
        if entry.is_versioned or entry.is_counter or isinstance(entry, MemberChange):
            return True
        try:
            stored = self._store.get(entry.keyspace, entry.key)
        except CorruptRow:
            return True  # the entry was intact when it was committed
        if stored is not None and is_version_tombstone(stored) and is_deleted_or_expired(entry, swept_ms):
            return True  # the feed omits a tombstone that only confirms this delete or expiry
        # If the entry is gone, its removal is also in the feed.
        return stored is None or stored.version == entry.version

    def _read_feed(self, feed_index: int) -> WatchBatch:
        """Return the next batch from the change feed, starting at `feed_index`."""
        changes: list[tuple[ChangeKind, Entry]] = []
        heads = dict(self.cursor.heads)
        swept_ms = self.cursor.swept_ms
        live_runs = self.cursor.live_runs
        size = 0
        while feed_index < self._feed.next_index and len(changes) < self.items_max and size < SCAN_BYTES_MAX:
            change = self._feed.at(feed_index)
            matching = [entry for entry in change.entries if self._matches(entry)]
            if feed_index < self._overlap_end:
                matching = [entry for entry in matching if self._is_current(entry, change.swept_ms)]
            feed_index += 1
            heads.update(change.heads)
            if any(map(is_checkpoint, change.heads)):
                heads = self._checkpoints.prune(heads)
            swept_ms, live_runs = change.swept_ms, change.live_runs or live_runs
            for entry in matching:
                self._append_change(changes, entry, swept_ms)
            size += sum(map(row_bytes, matching))
        cursor = self._cursor_after(changes, heads=heads, swept_ms=swept_ms, live_runs=live_runs)
        is_cut_short = feed_index < self._feed.next_index
        return WatchBatch(
            changes, cursor, feed_index, overlap_end=self._overlap_end, is_cut_short=is_cut_short
        )

    def _read_listing(self, feed_index: int) -> WatchBatch | None:
        """Return the next batch of the initial key listing. Staged entries are left to the change feed.

        Return None if a key is corrupt. The listing would look complete without that key, so it waits until the key
        is replaced.
        """
        swept_ms, after = self.cursor.swept_ms, self.cursor.listed_key
        page = read_page(
            self._store,
            self.keyspace,
            self.prefix,
            after,
            self.items_max,
            swept_ms,
            self._replica.is_owner_gone,
            withheld=self._replica.withheld,
        )
        if page.corrupt or any(has_lost_row(self._replica, entry) for entry in page.items):
            return None
        changes: list[tuple[ChangeKind, Entry]] = [
            ("put", _as_damaged(entry) if self._feed.withholds(entry) else entry)
            for entry in page.items
            if not self._replica.staging.holds(entry)
        ]
        return WatchBatch(changes, self._cursor_after(changes, listed_key=page.next), feed_index)

    def _read_missed(self) -> WatchBatch:
        """Return the next batch of the changes since the cursor, read from the store.

        Expiries come first, then changes in the visibility of ephemeral keys, then writes.
        """
        cursor = self.cursor
        catch_up = self._catch_up_state or WatchCatchUp(
            self._feed.next_index,
            dict(self._checkpoints.heads),
            self._replica.digests.swept_ms,
            self._feed.live_runs(),
            {},
        )
        swept_ms = catch_up.swept_ms
        if cursor.swept_ms != swept_ms:
            until_ms, changes = self._read_expired(swept_ms)
            return WatchBatch(changes, self._cursor_after(changes, swept_ms=until_ms), None, catch_up)
        if cursor.live_runs != catch_up.live_runs:
            ephemeral = self._feed.ephemeral_changes(cursor.live_runs, catch_up.live_runs)
            changes = [self._change_for(entry, swept_ms) for entry in ephemeral if self._was_delivered(entry)]
            return WatchBatch(
                changes, self._cursor_after(changes, live_runs=catch_up.live_runs), None, catch_up
            )
        read_seqs = dict(catch_up.read_seqs)
        changes = []
        scanned = 0
        size = 0
        owners = RowOwners(self._renderer.committed_reader, swept_ms)
        for origin, cursor_head, max_seq in self._unread_ranges():
            head = max(cursor_head, read_seqs.get(origin, 0))
            if head >= max_seq:
                continue
            for entry in self._store.by_origin(origin, head, corrupt=[]):
                if scanned == SCAN_ROWS_MAX or len(changes) == self.items_max or size >= SCAN_BYTES_MAX:
                    catch_up = msgspec.structs.replace(catch_up, read_seqs=read_seqs)
                    return WatchBatch(
                        changes,
                        self._cursor_after(changes, heads=self._completed_heads(catch_up)),
                        None,
                        catch_up,
                    )
                read_seqs[origin], scanned = entry.seq, scanned + 1
                if self._matches(
                    user_entry := owners.user_entry_of(entry)
                ) and not self._replica.staging.holds(entry):
                    self._append_change(changes, user_entry, swept_ms)
                    size += row_bytes(entry)
            read_seqs[origin] = max_seq
        cursor = self._cursor_after(changes, heads=catch_up.heads)
        return WatchBatch(changes, cursor, catch_up.feed_index, overlap_end=self._feed.next_index)

    def _unread_ranges(self) -> list[tuple[Origin, int, int]]:
        """Return (origin, cursor's sequence number, highest local one) for each origin with unread entries.

        Entries beyond a sequence gap are included.
        """
        cursor_heads = sorted(self._replica.versions.lagging_heads(self.cursor.heads).items())
        return [(origin, head, self._replica.versions.max_seq_of(origin)) for origin, head in cursor_heads]

    def _completed_heads(self, catch_up: WatchCatchUp) -> dict[Origin, int]:
        """Return the version vector up to which the catch-up has read every entry.

        Progress that lies within a vector checkpoint is omitted, because a checkpoint may contain very many
        origins.
        """
        heads = dict(self.cursor.heads)
        for origin, seq in catch_up.read_seqs.items():
            head = min(seq, self._checkpoints.head_in(catch_up.heads, origin))
            if not self._checkpoints.is_checkpointed(origin, head):
                heads[origin] = max(head, heads.get(origin, 0))
        return heads

    def _cursor_after(self, changes: Iterable[tuple[ChangeKind, Entry]], **updates: Any) -> WatchCursor:
        """Return the cursor after `changes` are delivered, with the fields in `updates` replaced.

        A catch-up skips superseded entries, and may not have read the entries that superseded them yet. So during a
        catch-up, the cursor can resume only on a node that has everything this node has.
        """
        unread = self._checkpoints.heads.items() if self._needs_catch_up else ()
        dots = (*((entry.origin, entry.seq) for _, entry in changes), *unread)
        return self._with_required(msgspec.structs.replace(self.cursor, **updates), dots)

    def _with_required(self, cursor: WatchCursor, dots: Iterable[tuple[Origin, int]]) -> WatchCursor:
        """Return a copy of `cursor` that can resume only on a node that has the (origin, seq) pairs in `dots`."""
        heads, extra_seqs = cursor.heads, dict(cursor.extra_seqs)
        for origin, seq in dots:
            extra_seqs[origin] = max(seq, extra_seqs.get(origin, 0))
        extra_seqs = {
            origin: seq
            for origin, seq in extra_seqs.items()
            if seq > self._checkpoints.head_in(heads, origin)
        }
        return msgspec.structs.replace(cursor, extra_seqs=self._checkpoints.compact_upper_bound(extra_seqs))

    def _read_expired(self, until_ms: int) -> tuple[int, list[tuple[ChangeKind, Entry]]]:
        """Read the next expiries of entries that the watcher has already received.

        Return the time up to which the result is complete, and the changes. If `until_ms` is earlier than the
        cursor's time, the changes are the entries that are live again. Entries whose expired value has been purged
        are included, even if this node's clock has not reached their expiry.
        """
        since_ms = self.cursor.swept_ms
        changes: list[tuple[ChangeKind, Entry]] = []
        last_ms, owners = since_ms, RowOwners(self._renderer.committed_reader, until_ms)
        first_ms, *_, end_ms = sorted((since_ms, until_ms, max(until_ms, self._replica.values_purged_max_ms)))
        for scanned, entry in enumerate(self._store.expired_entries(first_ms, end_ms)):
            if since_ms < last_ms < entry.expires_ms and scanned >= self.items_max:
                return last_ms, changes
            last_ms = entry.expires_ms
            if self._was_delivered(
                user_entry := owners.user_entry_of(entry) if entry.keyspace == MEMBERS_KEYSPACE else entry
            ):
                changes.append(self._change_for(user_entry, until_ms))
        return until_ms, changes

    def _was_delivered(self, entry: Entry) -> bool:
        """Return whether the watcher has already received `entry`, according to its cursor."""
        return self._matches(entry) and entry.seq <= self._checkpoints.head_in(
            self.cursor.heads, entry.origin
        )

    def _append_change(self, changes: list[tuple[ChangeKind, Entry]], entry: Entry, swept_ms: int) -> None:
        """Append the change that `entry` causes to `changes`, unless it repeats the previous change.

        Repeats occur because one write of a key with internal rows produces several entries.
        """
        change = self._change_for(entry, swept_ms)
        if not (changes and change == changes[-1]):
            changes.append(change)

    def _change_for(self, entry: Entry, swept_ms: int) -> tuple[ChangeKind, Entry]:
        """Return the put, delete or expire change to report for `entry`. Collections are rendered later."""
        if isinstance(entry, MemberChange):
            return "put", entry
        if entry.value is None and (policy_tag := self._feed.keyspaces.sibling_tag_of(entry.keyspace)):
            entry = msgspec.structs.replace(
                entry, expires_ms=policy_tag
            )  # a write may have survived the delete
        if entry.is_versioned:
            current = read_for_watcher(entry, self._store, self._replica.withheld)
            return "put" if isinstance(current, MergedEntry) else "delete", current
        if entry.is_counter and entry.value is None:
            with suppress(CorruptRow):
                entry = self._store.get(entry.keyspace, entry.key) or entry
        if entry.value is None or self._replica.is_owner_gone(entry) or 0 < entry.expires_ms <= swept_ms:
            return "expire" if entry.expires_ms and not entry.is_deleted_counter else "delete", entry
        with suppress(CorruptRow):
            if not (entry.is_counter and (has_lost_row(self._replica, entry) or self._feed.withholds(entry))):
                return "put", with_stored_sum(entry, self._store)
        return "put", _as_damaged(entry)


def _as_damaged(entry: Entry) -> Entry:
    return PackedCollectionEntry(entry.keyspace, entry.key, *entry.version, None, is_corrupt=True)


def _needs_rendering(change: tuple[ChangeKind, Entry]) -> bool:
    """Return whether a change refers to a collection whose packed value has yet to be rendered."""
    kind, entry = change
    return kind == "put" and (isinstance(entry, MemberChange) or is_header(entry))
