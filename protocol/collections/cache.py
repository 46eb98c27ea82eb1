"""An LRU cache of the state derived from the rows of collections, so that most commands read no rows.

For each collection the cache keeps a `CachedView`: the TTL row, the visible kind, a few *witnesses* (rows that
prove that the collection is not empty), and the `MemberIndex` once a command has needed it. Correctness does not
depend on the cache: any view can be discarded and read again.

The replica logs the key of every row that is staged or dropped, whether by a client, a merge or reconciliation. The
cache applies that log before each lookup and at the end of each turn. A view is reset when its floor (the timestamp
up to which rows are deleted) moves, and all views are discarded when a commit fails. Together the views take at
most `COLLECTION_CACHE_BYTES_MAX`. A node with little memory keeps fewer small views, but as many large ones, because
commands depend on their indexes and those take long to load.
"""

from collections import OrderedDict, deque
from itertools import count

import msgspec

from ..core.component import Component
from ..core.rows import Entry
from ..core.turn import Turn
from ..errors import RequestError
from ..keyspaces.definitions import MEMBERS_KEYSPACE
from ..limits import (
    ABSENT_VIEWS_MAX,
    COLLECTION_CACHE_BYTES_MAX,
    INDEX_RETRY_MS,
    PROOF_ROW_BYTES,
    PROOF_ROWS_MAX,
    SCAN_BYTES_MAX,
    VIEW_BYTES,
)
from ..replica.entry import NEVER_MS
from ..replica.replica import Replica
from ..replica.store import CorruptRow
from ..types import FullKey
from .index import MemberIndex
from .layout import (
    GROUP_BYTES,
    PREFIX_BYTES,
    CollectionKind,
    MalformedRow,
    decode_member,
    group_of,
    last_position,
    name_hash,
    position_of,
    prefix_of,
    row_kind,
    written_of,
)
from .packed import packed_kind, unpack
from .reader import POSITION_MAX, CollectionReader, bounds_of

ROW_ERRORS = (CorruptRow, MalformedRow)


class IndexTooLarge(Exception):
    """The index of a collection does not fit into the cache."""


class CachedView(msgspec.Struct, eq=False):
    """The cached state of one key as of its last lookup. `kind` is None if the key is not a collection."""

    prefix: bytes
    serial: int
    """A serial number that changes whenever a member or the TTL of the collection is written."""
    owner: CollectionCache
    entry: Entry | None = None
    ttl_row: Entry | None = None
    floor: int = 0
    effective_floor: int = 0
    deadline_ms: int = 0
    kind: CollectionKind | None = None
    is_packed: bool = False
    valid_from_ms: int = 0
    valid_until_ms: int = 0
    """The times between which the view needs no update, as long as the key has the same `entry`."""
    probed_ms: int = NEVER_MS
    """When `kind` was last read from the rows.

    It stays valid from then on, as long as a row in `witnesses` is live.
    """
    witnesses: dict[bytes, int] = {}
    """The expiry times, by row key, of a few member rows of `kind` that prove that the
    collection is not empty.
    """
    latest: tuple[int, bytes] | None = None
    """The write timestamp and key of the newest member row of `kind`, or None until a command needs them.

    The row may have been removed since.
    """
    index: MemberIndex | None = None
    cursor: bytes | None = None
    """The position up to which the index has been loaded, or None if it is complete."""
    loading_ms: int = 0
    """When the last slice of the index was loaded."""
    retry_ms: int = 0
    """The earliest time for another attempt to load the index, after it proved too large for the cache."""
    charged_bytes: int = 0


class ViewPool:
    """The cached views of all stores of a node, least recently used first."""

    def __init__(self) -> None:
        self.views: OrderedDict[bytes, CachedView] = OrderedDict()
        self.absent: deque[CachedView] = deque()
        """Recent views of keys that were not collections. Only a few stay, so that they do not evict indexes."""
        self.serials = count(1)
        self.used_bytes = 0
        self.small_bytes = 0
        """The part of `used_bytes` that small views take."""


class CollectionCache(Component):
    """One store's part of the node's LRU cache of `CachedView` objects.

    Lookups include staged rows, and raise one of `ROW_ERRORS` or `MalformedValue` if a collection cannot be read.
    """

    skips_updates = True
    """Whether a lookup returns a view at once if nothing in it can have changed. Tests turn it off to compare."""

    def __init__(self, reader: CollectionReader, replica: Replica) -> None:
        self._reader, self._replica = reader, replica
        self._pool = pool = replica.memory.pool(ViewPool, self._release)
        self._views = pool.views
        self._absent = pool.absent
        self._serials = pool.serials
        self.bytes_max = COLLECTION_CACHE_BYTES_MAX
        self._small_bytes_max = replica.memory.node.sizes.collections_bytes

    @property
    def used_bytes(self) -> int:
        """The memory that the views of all stores of the node use."""
        return self._pool.used_bytes

    def view(self, full_key: FullKey, time_ms: int) -> CachedView:
        """Return the up-to-date view of a key, creating the view if it is not cached."""
        if self._replica.staging.changed_members:
            self._apply_changes()
        entry, prefix = self._replica.newest_intact(full_key), prefix_of(full_key)
        view = cached = self._views.get(prefix)
        if view is not None and view.owner is not self:
            self._discard(view)
            view = cached = None
        elif (
            view is not None
            and view.entry is entry
            and view.valid_from_ms <= time_ms < view.valid_until_ms
            and not self._replica.retractions.has_any
        ):
            self._views.move_to_end(prefix)
            return view
        if view is None:
            view = self._views[prefix] = CachedView(prefix, next(self._serials), self)
        else:
            self._views.move_to_end(prefix)
        is_updated = False
        try:
            self._update(view, entry, time_ms)
            is_updated = True
        finally:
            if not is_updated:
                self._discard(view)
        if cached is None and view.kind is None:
            self._track_absent(view)
        self._charge(view)
        return view

    def load(self, view: CachedView, time_ms: int, rows_max: int | None) -> MemberIndex | None:
        """Load about `rows_max` more rows into the view's index, or all rows if `rows_max` is None.

        Return the index if it is now complete, otherwise None. Raise `IndexTooLarge` if it does not fit into the
        cache.
        """
        if view.index is not None and view.cursor is None:
            return view.index
        if time_ms < view.retry_ms:
            raise IndexTooLarge
        view.valid_until_ms = 0
        try:
            self._load_slice(view, time_ms, rows_max)
        except ROW_ERRORS:
            view.index = None
            raise
        finally:
            is_too_large = _size_of(view) > self.bytes_max
            self._charge(view, may_yield=rows_max is not None)
        if is_too_large:
            view.retry_ms = time_ms + INDEX_RETRY_MS
            raise IndexTooLarge
        return view.index if view.cursor is None else None

    def latest_member(self, view: CachedView, time_ms: int) -> Entry | None:
        """Return the row of the most recently written visible member, or None if the collection is empty."""
        if view.kind is None:
            return None
        if view.latest is not None:
            row = self._replica.newest((MEMBERS_KEYSPACE, view.latest[1]))
            if row is not None and written_of(row) == view.latest[0] and row.is_live_at(time_ms):
                return row
        row = self._reader.latest_member(view.prefix, view.kind, view.effective_floor, time_ms)
        view.latest = None if row is None else (written_of(row), row.key)
        return row

    def end_turn(self, turn: Turn) -> None:
        if self._replica.staging.changed_members:
            self._apply_changes()

    def on_commit_failed(self, turn: Turn, error: RequestError) -> None:
        self._views.clear()
        self._absent.clear()
        self._pool.used_bytes = self._pool.small_bytes = 0

    # Lookups

    def _update(self, view: CachedView, entry: Entry | None, time_ms: int) -> None:
        view.valid_until_ms = 0
        if view.index is not None and time_ms < view.index.expired_ms:  # the clock moved backwards
            view.index = None
        if (kind := self._reader.packed_kind(entry, time_ms)) is not None:
            assert entry is not None
            self._update_packed(view, entry, kind, time_ms)
            return
        floor = self._reader.floor_of(entry)
        if floor != view.floor:
            view.ttl_row = self._reader.ttl_row(view.prefix, floor)
        bounds = bounds_of(floor, view.ttl_row, time_ms)
        if bounds.effective_floor != view.effective_floor:
            view.index = None
            view.probed_ms = NEVER_MS
            view.retry_ms = 0
        view.entry = entry
        view.is_packed = False
        view.floor = floor
        view.effective_floor, view.deadline_ms = bounds.effective_floor, bounds.deadline_ms
        if time_ms < view.probed_ms or (view.kind is not None and not _has_witness(view, time_ms)):
            self._probe(view, time_ms)
        if view.index is not None:
            view.index.expire(time_ms)
        # Neither a hidden packed value nor a retracted entry needs to stay so.
        is_steady = not (self._replica.retractions.has_any or (entry and packed_kind(entry.value)))
        if is_steady and self.skips_updates:
            view.valid_from_ms, view.valid_until_ms = time_ms, _next_expiry_ms(view)

    def _update_packed(self, view: CachedView, entry: Entry, kind: CollectionKind, time_ms: int) -> None:
        if view.index is None or not view.is_packed or view.entry != entry:
            members, view.deadline_ms = unpack(entry)
            view.index, view.cursor = MemberIndex(kind), None
            for member in members:
                view.index.put(name_hash(member.name), member)
            view.entry = entry
            view.is_packed = True
            view.floor = 0
            view.effective_floor = 0
        view.index.expire(time_ms)
        view.kind = kind if view.index.by_hash else None

    def _probe(self, view: CachedView, time_ms: int) -> None:
        rows = self._reader.witnesses(view.prefix, view.effective_floor, time_ms)
        view.witnesses = {row.key: row.expires_ms for row in rows}
        kind = row_kind(rows[0].key) if rows else None
        if kind is not view.kind:
            view.index, view.retry_ms = None, 0
        view.kind = kind
        view.probed_ms = time_ms
        view.latest = None

    def _load_slice(self, view: CachedView, time_ms: int, rows_max: int | None) -> None:
        """Load the next batch of stored rows into the view's index.

        Rows that change between two batches reach the partial index through `_apply_changes`.
        """
        assert view.kind is not None
        group, index = group_of(view.prefix, view.kind), view.index
        if index is None:
            index = view.index = MemberIndex(view.kind)
            view.cursor = last_position(view.effective_floor)
            for row in self._reader.staged_rows(view.prefix).values():
                if row.key.startswith(group) and written_of(row) > view.effective_floor:
                    _add_to_index(index, row)
        cursor = view.cursor or b""
        view.cursor = None
        view.loading_ms = time_ms
        slice_bytes = index.size_bytes + SCAN_BYTES_MAX
        for loaded, row in enumerate(self._reader.stored_rows([group], cursor, POSITION_MAX, 0)):
            position = position_of(row)
            is_full = rows_max is not None and (loaded >= rows_max or index.size_bytes > slice_bytes)
            if (is_full and position != cursor) or index.memory_bytes > self.bytes_max:
                view.cursor = cursor
                break
            _add_to_index(index, row)
            cursor = position
        if index.memory_bytes <= self.bytes_max:
            index.expire(time_ms)

    # Changes

    def _apply_changes(self) -> None:
        overlay = self._replica.staging
        keys, overlay.changed_members = overlay.changed_members, []
        for key in self._replica.progress.track(keys):
            view = self._views.get(key[:PREFIX_BYTES])
            if view is not None and view.owner is self and not view.is_packed:
                try:
                    self._apply(view, key, self._replica.newest_intact((MEMBERS_KEYSPACE, key)))
                except ROW_ERRORS:  # the next lookup reports the error
                    self._discard(view)
                else:
                    self._charge(view)

    def _apply(self, view: CachedView, key: bytes, row: Entry | None) -> None:
        is_swept = row is not None and row.value is None and 0 < row.refreshed_hlc <= view.floor
        if not is_swept:
            view.serial = next(self._serials)
        valid_until_ms, view.valid_until_ms = view.valid_until_ms, 0
        if (kind := row_kind(key)) is None:
            view.ttl_row = self._reader.ttl_row(view.prefix, view.floor)
        elif row is None or written_of(row) <= view.effective_floor:
            view.witnesses.pop(key, None)
            if view.index is not None and kind is view.kind:
                view.index.remove(key[GROUP_BYTES:])
        elif view.kind is None or kind < view.kind:
            view.kind = kind
            view.witnesses = {key: row.expires_ms}
            view.index = None
            view.retry_ms = 0
            view.latest = None
        elif kind is view.kind:
            view.valid_until_ms = min(valid_until_ms, row.expires_ms or NEVER_MS)
            if view.latest is not None:
                view.latest = max(view.latest, (written_of(row), key))
            if key in view.witnesses or len(view.witnesses) < PROOF_ROWS_MAX:
                view.witnesses[key] = row.expires_ms
            if view.index is not None:
                _add_to_index(view.index, row)

    # Eviction

    def _charge(self, view: CachedView, *, may_yield: bool = False) -> None:
        """Account for the memory of a view, and evict other views if the cache is then too full.

        Two incremental index loads that evict each other might never finish. With `may_yield`, this view drops its
        own partial index rather than evict a load that has made more progress.
        """
        size = _size_of(view)
        if size == view.charged_bytes:
            return
        if size > self.bytes_max and not view.is_packed:
            view.index = None
            size = _size_of(view)
        self._set_charge(view, size)
        while self._pool.used_bytes > self.bytes_max:
            others = (cached_view for cached_view in self._views.values() if cached_view is not view)
            victim = next(
                (other for other in others if not (may_yield and _has_load_priority(other, view))), None
            )
            if victim is None:
                if may_yield:
                    view.index = None
                    self._charge(view)
                return
            self._discard(victim)
        while self._pool.small_bytes > self._small_bytes_max:
            self._discard(
                next(
                    cached_view
                    for cached_view in self._views.values()
                    if cached_view is not view and self._if_small(cached_view.charged_bytes)
                )
            )

    def _set_charge(self, view: CachedView, size: int) -> None:
        self._pool.used_bytes += size - view.charged_bytes
        self._pool.small_bytes += self._if_small(size) - self._if_small(view.charged_bytes)
        view.charged_bytes = size

    def _if_small(self, size: int) -> int:
        """Return `size` if a view of that size counts as small, and otherwise 0."""
        return size if 4 * size <= self._small_bytes_max else 0

    def _track_absent(self, view: CachedView) -> None:
        self._absent.append(view)
        if len(self._absent) > ABSENT_VIEWS_MAX and (oldest := self._absent.popleft()).kind is None:
            self._discard(oldest)

    def _release(self) -> None:
        for view in [view for view in self._views.values() if view.owner is self]:
            self._discard(view)
        for view in [view for view in self._absent if view.owner is self]:
            self._absent.remove(view)

    def _discard(self, view: CachedView) -> None:
        if self._views.get(view.prefix) is view:
            del self._views[view.prefix]
            self._set_charge(view, 0)
            view.index = None


def _size_of(view: CachedView) -> int:
    size = VIEW_BYTES + len(view.witnesses) * PROOF_ROW_BYTES
    if view.entry is not None and view.entry.value is not None:
        size += len(view.entry.value)
    return size if view.index is None else size + view.index.memory_bytes


def _has_load_priority(other: CachedView, view: CachedView) -> bool:
    """Return whether `other` is actively loading its index and has loaded at least as much as `view`."""
    is_loading = other.index is not None and other.cursor is not None
    is_recent = other.loading_ms + INDEX_RETRY_MS > view.loading_ms
    return is_loading and is_recent and other.charged_bytes >= view.charged_bytes


def _has_witness(view: CachedView, time_ms: int) -> bool:
    """Return whether a cached member row is still unexpired, which proves that the collection exists.

    Expired rows that the search encounters are removed from `view.witnesses`.
    """
    while view.witnesses:
        key, expires_ms = view.witnesses.popitem()
        if not 0 < expires_ms <= time_ms:
            view.witnesses[key] = expires_ms
            return True
    return False


def _next_expiry_ms(view: CachedView) -> int:
    """Return when the collection, the witness that `_has_witness` would try first, or an indexed member expires."""
    witness_ms = next(reversed(view.witnesses.values()), 0)
    member_ms = 0 if view.index is None else view.index.next_expiry_ms
    return min(view.deadline_ms or NEVER_MS, witness_ms or NEVER_MS, member_ms or NEVER_MS)


def _add_to_index(index: MemberIndex, row: Entry) -> None:
    member = decode_member(row)
    if (hashed := row.key[GROUP_BYTES:]) != name_hash(member.name):
        raise MalformedRow(row.key)
    index.put(hashed, member)
