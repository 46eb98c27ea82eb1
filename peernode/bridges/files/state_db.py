"""Persists the last synchronized state of each path, in a SQLite file outside the synchronized directory.

Losing this database deletes no data: files that differ from the cluster's become conflicts. Losing only its last
commits would make a received or sent file look like a new edit, which wins against a later delete. Each commit is
therefore synced, so callers should update many paths at once.
"""

import sqlite3
from collections.abc import Iterable
from hashlib import blake2b
from pathlib import Path
from typing import Any
from zlib import crc32

import msgpack

from ...limits import EARLIER_CONTENTS_KEPT
from ...migrations.files_state import lacks_sticky_bit
from ...system.descriptors import SQLITE_FULL_SYNC
from ..forgotten_deletes import stored_ms_of
from ..versions import ItemVersion
from .path_versions import ABSENT, CONFLICT_SUFFIX, FILE, LINK, Distrust, PathRecord, PathState

SCHEMA = """
PRAGMA locking_mode=EXCLUSIVE; PRAGMA journal_mode=WAL; PRAGMA synchronous=FULL;
CREATE TABLE IF NOT EXISTS paths (path blob PRIMARY KEY, known blob) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS facts (name text PRIMARY KEY, value int);
CREATE TABLE IF NOT EXISTS volumes (path blob PRIMARY KEY, identity text) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS earlier (path blob PRIMARY KEY, digests blob) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS content_times (path blob PRIMARY KEY, since_ms int) WITHOUT ROWID;
"""
"""The exclusive mode needs no memory-mapped `-shm` file, through which a full disk could raise SIGBUS."""
DIGEST_BYTES = 8


class StateDb:
    """The state database of one synchronized directory, cached in memory.

    Read `records` directly, but change it only through `update`. `checksum` is equal on nodes whose directories
    have the same versions.
    """

    def __init__(self, path: Path) -> None:
        try:
            self._open(path)
        except (sqlite3.DatabaseError, ValueError, TypeError) as error:
            if isinstance(error, sqlite3.OperationalError):
                raise
            self.close()
            path.unlink()
            self._open(path)

    def close(self) -> None:
        self._connection.close()

    def get(self, path: bytes) -> PathRecord:
        """Return the record of `path`, or an empty record if there is none."""
        return self.records.get(path) or PathRecord()

    def update(self, paths: Iterable[tuple[bytes, PathRecord]]) -> None:
        """Store path records in one transaction, and remember a digest of any content that they replace."""
        paths = [(path, record) for path, record in paths if record != self.get(path)]
        with self._connection:
            rows = ((path, msgpack.packb(record)) for path, record in paths)
            self._connection.executemany("INSERT OR REPLACE INTO paths VALUES (?, ?)", rows)
            for path, record in paths:
                self._track_content_time(path, record)
                if (before := self.get(path).local).kind != ABSENT and not before.has_same_content(
                    record.local
                ):
                    digests = [digest_of(before)]
                    if before.large_size:
                        digests.append(before.large_size.to_bytes(DIGEST_BYTES))
                    digests = list(dict.fromkeys([*digests, *self._earlier_digests(path)]))
                    packed = b"".join(digests[:EARLIER_CONTENTS_KEPT])
                    self._connection.execute("INSERT OR REPLACE INTO earlier VALUES (?, ?)", (path, packed))
        for path, record in paths:
            self._cache_record(path, record)

    def forget(self, paths: list[bytes]) -> None:
        """Remove all that is recorded about paths that no longer exist."""
        with self._connection:
            for table in ("paths", "earlier", "content_times"):
                self._connection.executemany(f"DELETE FROM {table} WHERE path = ?", zip(paths))
        for path in paths:
            self._cache_record(path, PathRecord())
            del self.records[path]

    def select_subdirectory(self, prefix: bytes) -> None:
        """Forget all recorded paths if another subdirectory was synced before, so that none looks deleted."""
        digest = int.from_bytes(blake2b(prefix, digest_size=7).digest()) if prefix else 0
        if self.meta.get("subdirectory", 0) != digest:
            self.set_meta("is_new", True)
            self.forget(list(self.records))
            self.changed_ms = 0
            self.set_meta("subdirectory", digest)

    def had_content(self, path: bytes, summary: PathState | None = None) -> bool:
        """Return whether `path` once had the content in `summary`, which was then replaced or deleted.

        Without `summary`, return whether any earlier content is recorded for the path.
        """
        earlier = self._earlier_digests(path)
        return bool(earlier) if summary is None else digest_of(summary) in earlier

    def had_size(self, path: bytes, size: int) -> bool:
        """Return whether `path` once was a large file of `size` bytes, which was then replaced or deleted."""
        return size.to_bytes(DIGEST_BYTES) in self._earlier_digests(path)

    def content_since_ms(self, path: bytes, record: PathRecord) -> int:
        """Return the cluster time at which `path` got the content of the record's version, or 0 if it has none."""
        if record.version is None:
            return 0
        row = self._connection.execute(
            "SELECT since_ms FROM content_times WHERE path = ?", (path,)
        ).fetchone()
        return row[0] if row else record.version.date_ms or stored_ms_of(record.context, record.version.at_ms)

    def set_volume(self, path: bytes, identity: str) -> None:
        """Record what is mounted at a path. An empty identity means that nothing is."""
        with self._connection:
            self._connection.execute("INSERT OR REPLACE INTO volumes VALUES (?, ?)", (path, identity))
            self._connection.execute("DELETE FROM volumes WHERE identity = ''")
        self.volumes = dict(self._connection.execute("SELECT path, identity FROM volumes"))

    def set_meta(self, name: str, value: int) -> None:
        if self.meta.get(name) != value:
            with self._connection:
                self._connection.execute("INSERT OR REPLACE INTO facts VALUES (?, ?)", (name, value))
            self.meta[name] = value

    def _track_content_time(self, path: bytes, record: PathRecord) -> None:
        """Keep track of when a path got its content, across versions that change only its mode, owner or mtime."""
        before = self.get(path)
        if not before.local.has_same_content(record.local):
            self._connection.execute("DELETE FROM content_times WHERE path = ?", (path,))
        elif before.local.kind != ABSENT and before.context not in ("", record.context):
            since_ms = self.content_since_ms(path, before)
            self._connection.execute("INSERT OR IGNORE INTO content_times VALUES (?, ?)", (path, since_ms))

    def _earlier_digests(self, path: bytes) -> list[bytes]:
        row = self._connection.execute("SELECT digests FROM earlier WHERE path = ?", (path,)).fetchone()
        return [row[0][at : at + DIGEST_BYTES] for at in range(0, len(row[0]), DIGEST_BYTES)] if row else []

    def _open(self, path: Path) -> None:
        self.records: dict[bytes, PathRecord] = {}
        self.conflicts: set[bytes] = set()
        self.local_changes: set[bytes] = set()
        self.file_count = self.checksum = 0
        self.changed_ms = 0
        """The time of the newest version that the directory has applied or sent, including deletes."""
        self._connection = sqlite3.connect(path)
        self._connection.execute(SQLITE_FULL_SYNC)
        self._connection.executescript(SCHEMA)
        self.meta: dict[str, int] = dict(self._connection.execute("SELECT name, value FROM facts"))
        self.volumes = dict(self._connection.execute("SELECT path, identity FROM volumes"))
        for name, packed in self._connection.execute("SELECT path, known FROM paths"):
            record = unpack_record(packed)
            if lacks_sticky_bit(record.signature, record.local.mode):
                record = record._replace(signature=None)
            self._cache_record(name, record)

    def _cache_record(self, path: bytes, record: PathRecord) -> None:
        for counted, sign in ((self.get(path), -1), (record, 1)):
            self.file_count += sign * (counted.local.kind in (FILE, LINK))
            self.checksum += sign * path_checksum(path, counted.present_change)
        if record.version:
            self.changed_ms = max(self.changed_ms, record.version.at_ms)
        self.records[path] = record
        self.conflicts.discard(path)
        if record.local.kind != ABSENT and CONFLICT_SUFFIX.search(path):
            self.conflicts.add(path)
        self.local_changes.discard(path)
        if record.has_local_change:
            self.local_changes.add(path)


def path_checksum(path: bytes, change: bytes) -> int:
    """Return what a path adds to the checksum of its directory, given its `PathRecord.present_change`."""
    return crc32(path + change) if change else 0


def digest_of(summary: PathState) -> bytes:
    return blake2b(summary.kind.encode() + summary.content, digest_size=DIGEST_BYTES).digest()


def unpack_record(packed: bytes) -> PathRecord:
    """Decode a row of the table `paths`. Raises `ValueError` or `TypeError` if it is damaged."""
    fields = msgpack.unpackb(packed, use_list=False)
    version, context, local, signature, outgoing, incoming, distrust, *rest = fields
    version, outgoing, incoming = map(as_version, (version, outgoing, incoming))
    return PathRecord(
        version, context, PathState(*local), signature, outgoing, incoming, Distrust(distrust), *rest
    )


def as_version(fields: Any) -> ItemVersion | None:
    return None if fields is None else ItemVersion(*fields)._replace(body=PathState(*fields[-1]))
