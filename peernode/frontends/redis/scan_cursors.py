"""Cursors of SCAN. A cursor is a number that stands for the last key that a scan has looked at.

It consists of the key's row ID in the database and a checksum of the key. So it stays valid for as long as that row
exists, however many other scans there are, and also across a restart. Recent cursors are kept in memory as well,
because a row is replaced when its value expires, and removed when its tombstone is purged.

A new key has no row ID while it is only in the journal. Its cursor consists of the approximate row ID that it will
get, and a longer hash. If that cursor is no longer in memory, the key is searched among a limited number of rows.

A cursor is valid only for the user and the database that it was created for.
"""

from collections import OrderedDict
from hashlib import sha256
from typing import NamedTuple
from zlib import crc32

from .database import RedisDatabase
from .resp.encoder import CommandError

CACHED_CURSORS_MAX = 10_000
"""The maximum number of cursors whose keys are cached in memory. These keys take at most 10 MiB."""
CURSOR_END = 1 << 53
"""All cursors are below this number, above which JavaScript clients round them."""
SHARD_CURSOR_END = 1 << 44
"""The cursors within a shard are below this number, which leaves room for the shard's index (cluster/scan.py)."""
CHECKSUM_BITS = 16
"""The width of the key checksum in a cursor, which detects a row ID that now belongs to another key."""
ROW_ID_STEP = 4096
"""The precision of the row ID in a hashed cursor. The search for its key covers twice as many rows."""


class CursorFormat(NamedTuple):
    """The lowest hashed cursor, and the width of its hash. A key whose row ID does not fit below it is hashed too."""

    hashed_min: int
    hash_bits: int

    def hash_of(self, user: str, key: bytes) -> int:
        return int.from_bytes(sha256(user.encode() + key).digest()) % (1 << self.hash_bits)


ROOT_FORMAT, SHARD_FORMAT = CursorFormat(CURSOR_END // 2, 36), CursorFormat(SHARD_CURSOR_END // 2, 28)


def parse_cursor(text: bytes, end: int = CURSOR_END) -> int:
    """Parse the cursor of any scan. Raises `CommandError` unless it is below `end`, as all that were issued are."""
    if not (text.isdigit() and len(text) <= len(str(1 << 64)) and int(text) < end):
        raise CommandError("ERR invalid cursor")
    return int(text)


class ScanCursors:
    """Converts between a numeric SCAN cursor and the last key that the scan visited."""

    def __init__(self) -> None:
        self._keys: OrderedDict[tuple[str, int, int], bytes] = OrderedDict()
        """The keys of recent cursors, by user, keyspace and cursor, in eviction order: first the cursors that were
        already used, then the oldest.
        """

    def cursor_after(self, database: RedisDatabase, user: str, key: bytes) -> int:
        """Return a cursor that resumes a scan after `key`. The cursor is never 0."""
        reader, form = database.store.reader, ROOT_FORMAT if database.shard is None else SHARD_FORMAT
        row_id = reader.row_id(database.id, key)
        if not row_id or (cursor := _cursor_of(row_id, user, key)) >= form.hashed_min:
            position = (reader.last_row_id() // ROW_ID_STEP << form.hash_bits) % form.hashed_min
            cursor = form.hashed_min + position + form.hash_of(user, key)
        self._keys[user, database.id, cursor] = key
        self._keys.move_to_end((user, database.id, cursor))
        if len(self._keys) > CACHED_CURSORS_MAX:
            self._keys.popitem(last=False)
        return cursor

    def key_of(self, database: RedisDatabase, user: str, cursor: int) -> bytes | None:
        """Return the key after which `cursor` resumes, or None if the cursor is unknown.

        In that case the scan must restart from the beginning, so that it omits no key.
        """
        if (cached := (user, database.id, cursor)) in self._keys:
            self._keys.move_to_end(cached, last=False)
            return self._keys[cached]
        reader, form = database.store.reader, ROOT_FORMAT if database.shard is None else SHARD_FORMAT
        if cursor >= form.hashed_min:
            position, hashed = divmod(cursor - form.hashed_min, 1 << form.hash_bits)
            keys = reader.keys_added_since(database.id, position * ROW_ID_STEP, 2 * ROW_ID_STEP)
            return min((key for key in keys if form.hash_of(user, key) == hashed), default=None)
        row_id = (cursor >> CHECKSUM_BITS) - 1
        key = reader.key_of_row(row_id)
        if key is None:
            return None
        # The row may belong to another keyspace, so the key is looked up again in this one.
        return key if _cursor_of(reader.row_id(database.id, key), user, key) == cursor else None


def _cursor_of(row_id: int, user: str, key: bytes) -> int:
    return (row_id + 1) << CHECKSUM_BITS | crc32(user.encode() + key) % (1 << CHECKSUM_BITS)
