"""Renders the rows of a collection as one packed value, which is how all clients but Redis clients see it.

Writing such a value replaces the collection, like any other write of its key. A collection whose packed value would
exceed `VALUE_BYTES_MAX` is rendered without a value. Finding that out means reading thousands of rows, so the
result is cached until enough of them have been replaced. Recently rendered large values are cached until the next
commit, because all watchers and readers of a key request the same value.
"""

from hashlib import blake2b
from operator import attrgetter
from typing import NamedTuple

import msgspec

from ..core.component import Component
from ..core.rows import Entry
from ..core.turn import Turn
from ..errors import RequestError
from ..expiry_encoding import TIME_MS_MAX
from ..keyspaces.definitions import MEMBERS_KEYSPACE
from ..limits import OVERSIZED_COLLECTIONS_MAX, RENDERED_VALUES_MAX, VALUE_BYTES_MAX
from ..replica.entry import PackedCollectionEntry
from ..replica.replica import Replica
from ..replica.store import CorruptRow, Store
from ..types import CommitNumber
from .layout import (
    PREFIX_BYTES,
    CollectionKind,
    CollectionMember,
    MalformedRow,
    decode_member,
    is_header,
    prefix_of,
)
from .packed import pack
from .reader import CollectionReader, bounds_of

FIELD_BYTES_MIN = 10
"""The minimum encoding overhead of a packed field, besides its name and value."""

LOOKUP_COST_ROWS = 10
"""The cost of finding the kind and the TTL of a collection, counted in rows."""

SURPLUS_BYTES = VALUE_BYTES_MAX // 4
"""How far rendering reads beyond the value size limit.

With this margin an oversized collection is still known to be too large after a few removals, without another read.
"""

CACHED_ROWS_MIN = 100
"""The minimum number of members for caching a rendered collection. Smaller ones are cheap to render again."""


class CachedRendering(NamedTuple):
    """A cached packed value of the collection under `header`.

    It is valid from `since_ms` to `until_ms`, but only until the next commit.
    """

    header: Entry
    rendered: PackedCollectionEntry
    since_ms: int
    until_ms: int


class OversizeEvidence(msgspec.Struct, gc=False):
    """Evidence that a collection is too large to render as one value.

    Its rows written after the timestamp `floor` take at least `size` bytes, and none of those expires before
    `until_ms`.
    """

    floor: int
    kind: CollectionKind
    size: int
    until_ms: int

    def is_valid(self, floor: int, kind: CollectionKind, time_ms: int) -> bool:
        is_same = (self.floor, self.kind) == (floor, kind)
        return is_same and self.size > VALUE_BYTES_MAX and time_ms < self.until_ms


class RenderingPool:
    """What the renderers of all stores of a node have cached, by row prefix. A key belongs to only one store."""

    def __init__(self) -> None:
        self.oversized: dict[bytes, OversizeEvidence] = {}
        self.renderings: dict[bytes, CachedRendering] = {}


class PackedRenderer(Component):
    """Assembles the rows of a collection into one packed value.

    `rows_read` is the total number of rows read so far, so that a caller can bound its work.
    """

    def __init__(self, replica: Replica, store: Store) -> None:
        self._replica, self._store = replica, store
        self.committed_reader = CollectionReader(store, replica, include_staged=False)
        self._staged_reader = CollectionReader(store, replica)
        pool = replica.memory.pool(RenderingPool, self._clear)
        self._oversized, self._cache = pool.oversized, pool.renderings
        self.rows_read = 0

    def render(self, entry: Entry, time_ms: int) -> Entry | None:
        """Return the collection under a committed header as one packed entry, or None if it is empty.

        An entry that is not a header is returned unchanged. Raise `CorruptRow` if a row is corrupt.
        """
        if not is_header(entry):
            return entry
        rendered = self._render(self.committed_reader, entry, time_ms)
        if self._replica.is_staged((entry.keyspace, entry.key)):
            # A commit reaches the disk before it is reported. If it has replaced the collection, the rows that were
            # just read include new ones, which must not be mixed with those above the old floor.
            stored = next(iter(self._store.scan(entry.keyspace, entry.key, None)), entry)
            if stored.key == entry.key and stored.write_hlc > entry.write_hlc and is_header(stored):
                return self.render(stored, time_ms)
        return rendered

    def render_staged(self, entry: Entry, time_ms: int) -> PackedCollectionEntry | None:
        """Return the collection under a key's newest entry as one packed entry, including staged rows.

        Return None if the collection is empty. Raise `CorruptRow` if a row is corrupt.
        """
        return self._render(self._staged_reader, entry, time_ms)

    def on_durable(self, turn: Turn, commit_number: CommitNumber) -> None:
        self._cache.clear()
        if not self._oversized:
            return
        for row in self._replica.displaced_entries:
            if row.keyspace == MEMBERS_KEYSPACE and (evidence := self._oversized.get(row.key[:PREFIX_BYTES])):
                evidence.size -= len(row.value or b"")

    def _clear(self) -> None:
        self._oversized.clear()
        self._cache.clear()

    def _render(self, reader: CollectionReader, entry: Entry, time_ms: int) -> PackedCollectionEntry | None:
        prefix, floor = prefix_of((entry.keyspace, entry.key)), reader.floor_of(entry)
        self.rows_read += LOOKUP_COST_ROWS
        cached = self._cache.get(prefix) if reader is self.committed_reader else None
        if cached is not None and cached.header == entry and cached.since_ms <= time_ms < cached.until_ms:
            return cached.rendered
        self._replica.progress.report()
        bounds = bounds_of(floor, reader.ttl_row(prefix, floor), time_ms)
        kind = reader.visible_kind(prefix, bounds.effective_floor, time_ms)
        if kind is None:
            return None
        members, latest = self._read_members(reader, prefix, kind, bounds.effective_floor, time_ms)
        value = pack(kind, sorted(members, key=attrgetter("order", "name"))) if latest else b""
        if latest is None or len(value) > VALUE_BYTES_MAX:
            return PackedCollectionEntry(entry.keyspace, entry.key, *entry.version, None, bounds.deadline_ms)
        checksum = blake2b(b"%d %b" % (bounds.deadline_ms, value), digest_size=8).hexdigest()
        rendered = PackedCollectionEntry(
            entry.keyspace, entry.key, *latest.version, value, bounds.deadline_ms, checksum=checksum
        )
        if reader is self.committed_reader and len(members) >= CACHED_ROWS_MIN:
            if len(self._cache) >= RENDERED_VALUES_MAX:
                del self._cache[next(iter(self._cache))]
            expiries_ms = filter(None, (bounds.deadline_ms, *(member.expires_ms for member in members)))
            self._cache[prefix] = CachedRendering(
                entry, rendered, time_ms, min(expiries_ms, default=TIME_MS_MAX)
            )
        return rendered

    def _read_members(
        self, reader: CollectionReader, prefix: bytes, kind: CollectionKind, floor: int, time_ms: int
    ) -> tuple[list[CollectionMember], Entry | None]:
        """Return a collection's members and its newest row, or `([], None)` if it is too large to pack."""
        is_committed = not reader.staged_rows(prefix)
        evidence = self._oversized.get(prefix) if is_committed else None
        if evidence is not None and evidence.is_valid(floor, kind, time_ms):
            return [], None
        members: list[CollectionMember] = []
        latest, size = None, 0
        for row in reader.rows_above(prefix, kind, floor, time_ms):
            try:
                members.append(member := decode_member(row))
            except MalformedRow:
                raise CorruptRow(row.key) from None
            latest = row if latest is None or row.version > latest.version else latest
            size += len(member.name) + len(member.value) + FIELD_BYTES_MIN
            if size > VALUE_BYTES_MAX + SURPLUS_BYTES:
                break
        self.rows_read += len(members)
        if size <= VALUE_BYTES_MAX:
            return members, latest
        if is_committed:
            if len(self._oversized) >= OVERSIZED_COLLECTIONS_MAX:
                del self._oversized[next(iter(self._oversized))]
            until_ms = min(member.expires_ms or TIME_MS_MAX for member in members)
            self._oversized[prefix] = OversizeEvidence(floor, kind, size, until_ms)
        return [], None


def is_too_large(entry: Entry) -> bool:
    """Return whether `entry` stands for a collection that was too large to render as one value."""
    return isinstance(entry, PackedCollectionEntry) and entry.value is None and not entry.is_corrupt


def collection_too_large(key: bytes) -> RequestError:
    """Return the error for a request that needs the value or version of an oversized collection."""
    return RequestError(
        "too_large",
        f"the key {key.decode(errors='backslashreplace')!r} holds a collection of more than "
        f"{VALUE_BYTES_MAX >> 10} KiB, which is too large to read or compare as one value",
        "read it with a Redis client, with the method kv.members, or with: peernode kv export FILE.jsonl",
    )
