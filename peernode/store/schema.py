"""The database file: its tables, settings, checksums and schema migrations.

Exactly one connection writes and checkpoints (two writers can corrupt a WAL file in SQLite before 3.51.3). With
`synchronous=FULL`, a commit returns only after its WAL frames are synced. Entries refer to their origin (writer) by
a small integer id. Every row has a checksum over its content.

A file with an older schema is migrated once its journal is replayed. A backup is synced to disk first, and all
missing migrations then run in one transaction. If the process is killed before that commits, the schema is unchanged,
and the next start tries again.
"""

from __future__ import annotations

import errno
import fcntl
import os
import shutil
import sqlite3
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, suppress
from itertools import repeat
from pathlib import Path
from zlib import crc32

import msgspec

from peernode.protocol.collections.layout import GROUP_BYTES, POSITION_BYTES
from peernode.protocol.core.blob_format import REF_MAGIC
from peernode.protocol.expiry_encoding import COUNTER_REFRESHES_MIN, DELETED_MS, TIME_MS_MAX, VERSIONED_RANGE
from peernode.protocol.keyspaces.definitions import MEMBERS_KEYSPACE, SIBLINGS_KEYSPACE

from ..limits import MIGRATION_SPARE_BYTES, WAL_BYTES_MAX, WRITER_CACHE_BYTES_MAX
from ..system.atomic_files import replace_file, sync_directory
from ..system.disk_usage import disk_usage
from ..version import VERSION
from .tables import ROOT
from .wal_index import connect_writer

PAGE_BYTES = 4096
COPY_BYTES = 1 << 20
SHARED_LOCK_BYTES = range(0x4000_0002, 0x4000_0200)
"""The bytes of the database file on which a connection holds a read lock for as long as it has the WAL open."""
NO_SPACE_ERRNOS = (errno.ENOSPC, errno.EDQUOT)
NO_SPACE_CODES = (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_WRITE, sqlite3.SQLITE_IOERR_GETTEMPPATH)
"""The SQLite errors that mean that a migration ran out of space.

A new index is sorted in a temporary file (https://sqlite.org/tempfiles.html), and then written to the WAL.
"""

DEAD_SINCE_MS = "max(hlc >> 16, expires)"
IS_COUNTER = f"renews >= {COUNTER_REFRESHES_MIN}"
IS_VERSIONED = f"expires BETWEEN {VERSIONED_RANGE[0]} AND {VERSIONED_RANGE[-1]}"
IS_PRESENT = f"(value IS NOT NULL OR {IS_VERSIONED}) AND expires != {DELETED_MS}"
IS_TOMBSTONE = f"(value IS NULL OR ({IS_COUNTER} AND expires <= {TIME_MS_MAX}))"
"""SQL fragments shared by indexes and queries.

SQLite uses an expression index or a partial index only if the query repeats its expression exactly
(https://sqlite.org/expridx.html, and partialindex.html).
"""

ROW_GROUP, ROW_POSITION = f"substr(key, 1, {GROUP_BYTES})", f"substr(value, 1, {POSITION_BYTES})"
IS_MEMBER_ROW = f"keyspace + 0 = {MEMBERS_KEYSPACE} AND value IS NOT NULL"
"""The SQL condition for collection rows that have a value.

Without `+ 0`, the plan of every query with `keyspace = ?` would depend on its parameter, and SQLite would recompile
it for each execution (https://sqlite.org/c3ref/prepare.html).
"""

PLACEHOLDER_CHECKSUM = -1
"""Marks a row that stands for an entry that a rebuild could not read. No entry has this checksum."""

_MAGIC, _ABOVE_MAGIC = f"x'{REF_MAGIC.hex()}'", f"x'{int.from_bytes(REF_MAGIC) + 1:x}'"
MAY_NAME_BLOB = (
    f"(value BETWEEN {_MAGIC} AND {_ABOVE_MAGIC} OR checksum = {PLACEHOLDER_CHECKSUM} "
    f"OR (keyspace + 0 = {SIBLINGS_KEYSPACE} AND instr(value, {_MAGIC}) > 0))"
)
"""The SQL condition for rows that may name a blob, including those whose value is lost."""

MIGRATIONS = (
    """
CREATE TABLE origin (id INTEGER PRIMARY KEY, node BLOB NOT NULL, lineage INTEGER NOT NULL,
                     head INTEGER NOT NULL, beyond BLOB NOT NULL, UNIQUE (node, lineage));
CREATE TABLE entry (keyspace INTEGER NOT NULL, key BLOB NOT NULL, origin INTEGER NOT NULL, seq INTEGER NOT NULL,
                    hlc INTEGER NOT NULL, expires INTEGER NOT NULL, checksum INTEGER NOT NULL, value BLOB,
                    UNIQUE (keyspace, key));
CREATE UNIQUE INDEX entry_by_dot ON entry (origin, seq);
CREATE INDEX entry_by_expiry ON entry (expires) WHERE expires > 0;
CREATE TABLE mark (name TEXT PRIMARY KEY, value BLOB NOT NULL) WITHOUT ROWID;
CREATE TABLE record (kind TEXT NOT NULL, key BLOB NOT NULL, value BLOB NOT NULL, PRIMARY KEY (kind, key))
WITHOUT ROWID;
""",
    # Checksums for the other tables. Otherwise a corrupt voter promise or version vector is trusted, and spreads.
    """
ALTER TABLE origin ADD COLUMN checksum INTEGER NOT NULL DEFAULT 0;
ALTER TABLE mark ADD COLUMN checksum INTEGER NOT NULL DEFAULT 0;
ALTER TABLE record ADD COLUMN checksum INTEGER NOT NULL DEFAULT 0;
UPDATE origin SET checksum = row_checksum(node, lineage, head, beyond);
UPDATE mark SET checksum = row_checksum(name, value);
UPDATE record SET checksum = row_checksum(kind, key, value);
""",
    # Tolerate two entries with one sequence number, from a faulty member or a directory that was rolled back twice.
    """
DROP INDEX entry_by_dot;
CREATE INDEX entry_by_dot ON entry (origin, seq);
""",
    # For a TTL refresh, the timestamp of the write that it extends. 0 for an ordinary write.
    """
ALTER TABLE entry ADD COLUMN renews INTEGER NOT NULL DEFAULT 0;
""",
    # Tombstone GC: each origin's highest purged sequence number, and an index of tombstones by age.
    f"""
ALTER TABLE origin ADD COLUMN gone INTEGER NOT NULL DEFAULT 0;
UPDATE origin SET checksum = row_checksum(node, lineage, head, beyond, gone)
WHERE checksum = row_checksum(node, lineage, head, beyond);
CREATE INDEX entry_marker ON entry (keyspace, {DEAD_SINCE_MS}) WHERE {IS_TOMBSTONE};
""",
    # Listings use an index without tombstones. It includes the expiry, so expired rows are skipped without being
    # read. Collection rows are indexed by write time, to find those before or after their collection was cleared.
    # `source` identifies the write whose value a TTL refresh keeps. Shard replicas get tables of their own, which
    # tables.py describes.
    f"""
CREATE INDEX entry_present ON entry (keyspace, key, expires) WHERE {IS_PRESENT};
CREATE INDEX entry_member ON entry ({ROW_GROUP}, {ROW_POSITION}, expires) WHERE {IS_MEMBER_ROW};
CREATE INDEX entry_blob ON entry (keyspace, key) WHERE {MAY_NAME_BLOB};
ALTER TABLE entry ADD COLUMN source BLOB NOT NULL DEFAULT x'';
CREATE TABLE replica (number INTEGER PRIMARY KEY, keyspace INTEGER NOT NULL, shard INTEGER NOT NULL,
                      dropped INTEGER NOT NULL, checksum INTEGER NOT NULL);
CREATE TABLE shard_origin (replica INTEGER NOT NULL, id INTEGER NOT NULL, node BLOB NOT NULL,
                           lineage INTEGER NOT NULL, head INTEGER NOT NULL, beyond BLOB NOT NULL,
                           checksum INTEGER NOT NULL, gone INTEGER NOT NULL, PRIMARY KEY (replica, id))
WITHOUT ROWID;
CREATE TABLE shard_entry (replica INTEGER NOT NULL, keyspace INTEGER NOT NULL, key BLOB NOT NULL,
                          origin INTEGER NOT NULL, seq INTEGER NOT NULL, hlc INTEGER NOT NULL,
                          expires INTEGER NOT NULL, checksum INTEGER NOT NULL, renews INTEGER NOT NULL,
                          source BLOB NOT NULL, value BLOB, UNIQUE (replica, keyspace, key));
CREATE INDEX shard_entry_by_expiry ON shard_entry (replica, expires) WHERE expires > 0;
CREATE INDEX shard_entry_by_dot ON shard_entry (replica, origin, seq);
CREATE INDEX shard_entry_marker ON shard_entry (replica, keyspace, {DEAD_SINCE_MS}) WHERE {IS_TOMBSTONE};
CREATE INDEX shard_entry_present ON shard_entry (replica, keyspace, key, expires) WHERE {IS_PRESENT};
CREATE INDEX shard_entry_member ON shard_entry (replica, {ROW_GROUP}, {ROW_POSITION}, expires)
WHERE {IS_MEMBER_ROW};
CREATE TABLE shard_mark (replica INTEGER NOT NULL, name TEXT NOT NULL, value BLOB NOT NULL,
                         checksum INTEGER NOT NULL, PRIMARY KEY (replica, name)) WITHOUT ROWID;
CREATE TABLE shard_record (replica INTEGER NOT NULL, kind TEXT NOT NULL, key BLOB NOT NULL, value BLOB NOT NULL,
                           checksum INTEGER NOT NULL, PRIMARY KEY (replica, kind, key)) WITHOUT ROWID;
""",
)
"""The SQL that migrates each schema version to the next. A new file runs all migrations.

The metadata table `mark` has the columns `name` and `value` in every version.
"""

SCHEMA = len(MIGRATIONS)
PURGED_SCHEMA = 7
"""The tables of schema 6, after a keyspace with voters or siblings has begun to purge its tombstones.

Version 0.3 would bring deleted values back, and this number makes it refuse the file. No migration leads here, so
that a downgrade is possible until then. A later schema must add an empty migration for this one, and be number 8.
"""
SCHEMA_MAX = max(SCHEMA, PURGED_SCHEMA)
JOURNAL_SINCE = 6
"""The first schema with a journal. The replay and the rebuild must be able to write it and all later ones."""

ENTRY_COLUMNS = "keyspace, key, origin, seq, hlc, expires, checksum, value, renews, source"
Columns = tuple[int, bytes, int, int, int, int, int, bytes | None, int, bytes]
"""The column values of one entry, in the order of `ENTRY_COLUMNS`."""
CHECKSUMMED_COLUMNS = {
    "origin": "node, lineage, head, beyond, gone",
    "mark": "name, value",
    "record": "kind, key, value",
}
"""For each table other than `entry`, the columns that its row checksum covers."""

RECORD_VERSION = """
INSERT OR REPLACE INTO mark (name, value, checksum)
SELECT 'software', version, row_checksum('software', version) FROM (SELECT CAST('{software}' AS BLOB) AS version);
PRAGMA user_version={schema};
"""
"""SQL that records the schema and the peernode version, so that an older release can report which it needs.

Version 0.1 prints only this text, so after a migration the text also names the backup file.
"""

SQLITE_MIN = (3, 26)
"""The oldest supported SQLite: that of Red Hat 8, tested by `python -m tests.soak.oldest_dependencies`."""

ReportProgress = Callable[[str], None]


class WrongSchema(Exception):
    """The database has a newer schema, or an older one that could not be migrated. `hint` gives the remedy."""

    def __init__(self, message: str, hint: str) -> None:
        super().__init__(message)
        self.hint = hint


def open_writer(
    path: Path, report: ReportProgress = lambda text: None, cache_bytes: int = WRITER_CACHE_BYTES_MAX
) -> sqlite3.Connection:
    """Open the database's only writing connection, and migrate a schema from before the journal.

    The caller must `migrate` any other older schema, after it has replayed the journal.
    `report` is called with a message when a migration starts. Raises `WrongSchema`.
    """
    if sqlite3.sqlite_version_info < SQLITE_MIN:
        problem = (
            f"this Python has SQLite {sqlite3.sqlite_version}, and {'.'.join(map(str, SQLITE_MIN))} is needed"
        )
        raise sqlite3.NotSupportedError(
            f"{problem}: run peernode with another Python, such as one installed by uv"
        )
    _install_rebuilt(path)
    rewrite_wal(path)
    connection = connect_writer(path)
    connection.text_factory = _text
    try:
        connection.execute(f"PRAGMA page_size={PAGE_BYTES}")
        _enable_wal(connection, path)
        connection.execute("PRAGMA synchronous=FULL")
        connection.execute(f"PRAGMA cache_size=-{cache_bytes >> 10}")
        if schema_of(connection) < JOURNAL_SINCE or not is_outdated(connection):
            migrate(connection, path, report)
    except UnicodeDecodeError as error:  # SQLite's error message quotes a corrupt schema
        connection.close()
        raise sqlite3.DatabaseError(error.object.decode(errors="replace")) from None
    except BaseException:
        connection.close()  # may checkpoint; if that fails, the next start repeats it in full
        raise
    return connection


def open_new(path: Path, old_schema: int, cache_bytes: int) -> sqlite3.Connection:
    """Create a temporary database for a rebuild. It has no journal, and only `stage_rebuilt` syncs it.

    It keeps the old file's schema, so that the next start migrates the salvaged rows and those of the journal.
    """
    connection = sqlite3.connect(path, isolation_level=None)
    for setting in (
        f"page_size={PAGE_BYTES}",
        "journal_mode=OFF",
        "synchronous=OFF",
        f"cache_size=-{cache_bytes >> 10}",
        "secure_delete=ON",
    ):
        connection.execute(f"PRAGMA {setting}")
    _apply_migrations(connection, 0, min(max(old_schema, JOURNAL_SINCE), SCHEMA_MAX), VERSION)
    return connection


def stage_rebuilt(new: Path, path: Path) -> None:
    """Sync the rebuilt database `new`, and rename it so that it replaces `path` at the next `open_writer`."""
    with new.open("rb") as file:
        os.fsync(file.fileno())
    _rename_durably(new, path.with_name(f"{path.name}.rebuilt"))


def _install_rebuilt(path: Path) -> None:
    """Replace the database with its rebuilt version, if there is one.

    The old WAL is moved away first, so that it is never applied to the new database. After a crash, the next start
    completes the replacement.
    """
    rebuilt, before = (path.with_name(f"{path.name}.{suffix}") for suffix in ("rebuilt", "before"))
    if not rebuilt.exists():
        return
    before.unlink(missing_ok=True)
    with suppress(OSError):  # not every file system supports hard links
        before.hardlink_to(path)
    with suppress(FileNotFoundError):
        Path(f"{path}-wal").rename(f"{before}-wal")
    Path(f"{path}-shm").unlink(missing_ok=True)
    sync_directory(path.parent)
    _rename_durably(rebuilt, path)


def _enable_wal(connection: sqlite3.Connection, path: Path) -> None:
    """Enable WAL mode, make the WAL's directory entry durable, and leave all checkpoints to wal.py."""
    connection.execute("PRAGMA wal_autocheckpoint=0")
    connection.execute(f"PRAGMA journal_size_limit={WAL_BYTES_MAX}")
    (mode,) = connection.execute("PRAGMA journal_mode=WAL").fetchone()
    # SQLite would use a rollback journal, without syncing the deletion that commits a transaction.
    if mode != "wal":
        raise sqlite3.NotSupportedError(f"SQLite cannot use WAL mode for {path}: use another file system")
    connection.execute("SELECT 1 FROM sqlite_master").fetchall()  # creates the WAL file
    # SQLite also syncs the directory before its first commit, but ignores a failure.
    sync_directory(path.parent)


def schema_of(connection: sqlite3.Connection) -> int:
    return int(connection.execute("PRAGMA user_version").fetchone()[0])


def is_outdated(connection: sqlite3.Connection) -> bool:
    return schema_of(connection) < SCHEMA


def migrate(connection: sqlite3.Connection, path: Path, report: ReportProgress) -> None:
    """Bring the database to the current schema. Raises `WrongSchema` if it is newer, or if space is short."""
    file_schema = schema_of(connection)
    if SCHEMA <= file_schema <= SCHEMA_MAX:
        return
    if file_schema > SCHEMA_MAX:
        (version,) = connection.execute("SELECT value FROM mark WHERE name = 'software'").fetchone()
        written = f"{path} was written by peernode {version.decode()} in schema {file_schema}"
        reads = f"this version is {VERSION} and reads up to schema {SCHEMA_MAX}"
        hint = "start the node with that version, or a later one"
        copies = (path.with_name(f"{path.name}.v{schema}") for schema in (SCHEMA_MAX, SCHEMA))
        if copy := next(filter(Path.exists, copies), None):
            hint += (
                "; or remove the database's -wal, -shm and journal files, "
                f"and replace it with {copy.name}, the copy from before the upgrade, "
                "which loses the later writes that no other member has"
            )
        raise WrongSchema(f"{written}; {reads}", hint)
    if file_schema == 0:
        _apply_migrations(connection, file_schema, SCHEMA, VERSION)
        return
    copy = _back_up(connection, path, file_schema)
    report(
        f"migrating the database from schema {file_schema} to {SCHEMA}; "
        f"the original is saved as {copy}: delete it once the upgrade has succeeded"
    )
    try:
        _apply_migrations(
            connection,
            file_schema,
            SCHEMA,
            f"{VERSION} (which saved the previous database as {copy.name})".replace("'", ""),
        )
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode not in NO_SPACE_CODES:
            raise
        size = copy.stat().st_size
        copy.unlink()  # the database is unchanged, and the previous version needs the space
        raise WrongSchema(
            f"not enough disk space to migrate {path}, which still has schema {file_schema}: {error}",
            f"free {2 * size + MIGRATION_SPARE_BYTES >> 20} MiB on its disk, and set SQLITE_TMPDIR to a "
            "writable directory with free space; or start the node with the previous version",
        ) from None


def _apply_migrations(connection: sqlite3.Connection, file_schema: int, target: int, software: str) -> None:
    record_version = RECORD_VERSION.format(software=software, schema=target)
    connection.create_function("row_checksum", -1, row_checksum, deterministic=True)
    connection.executescript(
        f"BEGIN IMMEDIATE;{''.join(MIGRATIONS[file_schema:target])}{record_version}COMMIT;"
    )


def _back_up(connection: sqlite3.Connection, path: Path, schema: int) -> Path:
    """Write a synced backup next to the database, and return its path. Raises `WrongSchema` if space is short."""
    size, _ = sizes(connection)
    copy = path.with_name(f"{path.name}.v{schema}")
    temp_path = copy.with_name(f"{copy.name}.new")
    temp_path.unlink(missing_ok=True)
    free = disk_usage(path.parent).free
    if copy.exists() and free < size + MIGRATION_SPARE_BYTES <= free + copy.stat().st_size:
        copy.unlink()  # left by an interrupted migration, and about to be replaced
    elif free < size + MIGRATION_SPARE_BYTES:
        needed = (
            f"{size >> 20} MiB for a copy of {path}, which has schema {schema}; {free >> 20} MiB are free"
        )
        raise WrongSchema(
            f"not enough disk space: the migration needs {needed}",
            "free disk space, or start the node with the previous version",
        )
    try:
        with closing(sqlite3.connect(temp_path)) as target:
            target.execute("PRAGMA synchronous=FULL")
            connection.backup(target)
    except sqlite3.Error:
        temp_path.unlink()  # the disk may be full despite the check above
        raise
    _rename_durably(temp_path, copy)
    return copy


def entry_columns(connection: sqlite3.Connection) -> str:
    """Return `ENTRY_COLUMNS`, adapted if the file still has schema 5 because corruption stopped its migration."""
    return ENTRY_COLUMNS.replace("source", "x'' AS source") if schema_of(connection) == 5 else ENTRY_COLUMNS


def has_shard_tables(connection: sqlite3.Connection) -> bool:
    """Return False for a file that still has an older schema because corruption stopped its migration."""
    return schema_of(connection) not in range(6)


def sizes(connection: sqlite3.Connection) -> tuple[int, int]:
    """Return (total bytes, bytes in use) of the database. The remainder is free pages, which are reused."""
    pragmas = "pragma_page_count, pragma_freelist_count, pragma_page_size"
    query = f"SELECT page_count, freelist_count, page_size FROM {pragmas}"
    pages, free, page_bytes = connection.execute(query).fetchone()
    return pages * page_bytes, (pages - free) * page_bytes


def rewrite_wal(database: Path) -> None:
    """Rewrite the WAL file, if it exists, so that everything that SQLite reads from it is really on disk.

    After a failed fsync, the kernel still serves the written pages, but marks them clean and never writes them
    again (ext4, XFS). SQLite would find those frames valid and append to them. A power failure would then lose all
    later frames, and corrupt the database if a checkpoint is in progress. This process must have no connection
    open.

    A reader in another process would keep a replaced file, and miss the frames that are added to the new one. The
    file is therefore replaced only under a lock that excludes readers.
    """
    wal = Path(f"{database}-wal")
    if not wal.exists():
        return
    with ExitStack() as lock:
        try:
            file = lock.enter_context(database.open("r+b"))
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, len(SHARED_LOCK_BYTES), SHARED_LOCK_BYTES.start)
        except OSError:  # there is a reader, or no way to tell
            _rewrite_durably(wal)
        else:
            _replace_with_copy(wal)


def _replace_with_copy(wal: Path) -> None:
    temp_path = wal.with_name(f"{wal.name}.new")
    try:
        with wal.open("rb") as old, replace_file(wal, temp_path, mode=0o666) as new:
            shutil.copyfileobj(old, new, COPY_BYTES)
    except OSError as error:
        if error.errno not in NO_SPACE_ERRNOS:
            raise
        _rewrite_durably(wal)
        return
    sync_directory(wal.parent)


def _rename_durably(temp_path: Path, path: Path) -> None:
    temp_path.rename(path)
    sync_directory(path.parent)


def _rewrite_durably(wal: Path) -> None:
    """Rewrite and sync the WAL in place, for when it cannot be replaced with a copy.

    A power failure during the rewrite may corrupt a sector. A full copy-on-write file system refuses the rewrite.
    The cached pages are then dropped instead, so that SQLite reads what is on disk.
    """
    with wal.open("r+b", buffering=0) as file:
        try:
            while chunk := file.read(COPY_BYTES):
                file.seek(-len(chunk), os.SEEK_CUR)
                file.write(chunk)
        except OSError as error:
            if error.errno not in NO_SPACE_ERRNOS or not hasattr(os, "posix_fadvise"):
                raise
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        else:
            os.fsync(file.fileno())


def open_reader(path: Path, *, check_same_thread: bool = True) -> sqlite3.Connection:
    """Open a read-only connection to the database."""
    uri = f"{path.absolute().as_uri()}?mode=ro"
    connection = sqlite3.connect(
        uri, uri=True, isolation_level=None, check_same_thread=check_same_thread, cached_statements=128
    )
    connection.text_factory = _text
    connection.execute("PRAGMA query_only=1")
    return connection


def _text(stored: bytes) -> str:
    """Decode a TEXT column without raising. A flipped bit can turn a BLOB into TEXT, which the checksum detects."""
    return stored.decode(errors="replace")


def entry_checksum(
    keyspace: int,
    key: bytes,
    node: bytes,
    lineage: int,
    seq: int,
    hlc: int,
    expires: int,
    value: bytes | None,
    renews: int = 0,
    source: bytes = b"",
) -> int:
    """Return the CRC-32 of all columns of an entry. `renews` and `source` are included only if they are set."""
    columns = (keyspace, key, node, lineage, seq, hlc, expires, value is None)
    optional = (renews, source) if source != b"" else (renews,) if renews else ()
    try:
        return crc32(value or b"", crc32(_encode(columns + optional)))
    except TypeError:  # a flipped bit has turned the value into text or a number
        return 1 << 32


def plain_checksums(
    keyspace: int, columns: Iterable[Iterable[object]], values: Iterable[bytes]
) -> Iterator[int]:
    """Return the `entry_checksum` of many values without a TTL. `columns` are those from `key` to `hlc`."""
    heads = zip(repeat(keyspace), *columns, repeat(0), repeat(False), strict=False)
    return map(crc32, values, map(crc32, map(_encode, heads)))


def has_valid_checksum(row: tuple[object, ...], replica: object = ROOT) -> bool:
    """Return whether a row of a table other than `entry` matches the checksum in its first column."""
    return isinstance(replica, int) and row[0] == row_checksum(*row[1:]) ^ replica


def row_checksum(*columns: object) -> int:
    """Return the CRC-32 of a row of a table other than `entry`."""
    return crc32(_encode(columns))


_encode = msgspec.msgpack.encode
