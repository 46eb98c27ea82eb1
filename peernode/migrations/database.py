"""Creates the tables of the node's database, and brings a file of an older schema to the current one.

A file is migrated once its journal is replayed. A backup is synced to disk first, and all missing migrations then run
in one transaction. If the process is killed before that commits, the schema is unchanged, and the next start tries
again.
"""

import sqlite3
from contextlib import closing
from pathlib import Path

from ..limits import MIGRATION_SPARE_BYTES
from ..store.schema import (
    DEAD_SINCE_MS,
    ENTRY_COLUMNS,
    IS_MEMBER_ROW,
    IS_PRESENT,
    IS_TOMBSTONE,
    MAY_NAME_BLOB,
    ROW_GROUP,
    ROW_POSITION,
    ReportProgress,
    row_checksum,
    schema_of,
    sizes,
)
from ..system.atomic_files import rename_durably
from ..system.descriptors import SQLITE_FULL_SYNC
from ..system.disk_usage import disk_usage
from ..version import VERSION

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
    # The same tables, in which keyspaces with voters or siblings may have purged their tombstones.
    "",
)
"""The SQL that migrates each schema version to the next. A new file runs all migrations.

The metadata table `mark` has the columns `name` and `value` in every version.
"""


SCHEMA = len(MIGRATIONS)
JOURNAL_SINCE = 6
"""The first schema with a journal. The replay and the rebuild must be able to write it and all later ones."""


RECORD_VERSION = f"""
INSERT OR REPLACE INTO mark (name, value, checksum)
SELECT 'software', version, row_checksum('software', version) FROM (SELECT CAST('{VERSION}' AS BLOB) AS version);
"""
"""SQL that records the peernode version, so that a release that cannot read the file can report which it needs."""

NO_SPACE_CODES = (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_WRITE, sqlite3.SQLITE_IOERR_GETTEMPPATH)
"""The SQLite errors that mean that a migration ran out of space.

A new index is sorted in a temporary file (https://sqlite.org/tempfiles.html), and then written to the WAL.
"""


class WrongSchema(Exception):
    """The database has a newer schema, or an older one that could not be migrated. `hint` gives the remedy."""

    def __init__(self, message: str, hint: str) -> None:
        super().__init__(message)
        self.hint = hint


def create_tables(connection: sqlite3.Connection, schema: int) -> None:
    """Give an empty database the tables of `schema`, or of the nearest schema that a rebuild can write."""
    _apply_migrations(connection, 0, min(max(schema, JOURNAL_SINCE), SCHEMA))


def is_outdated(connection: sqlite3.Connection) -> bool:
    """Return whether the file's tables differ from the current ones."""
    return any(MIGRATIONS[max(schema_of(connection), 0) :])


def migrate(connection: sqlite3.Connection, path: Path, report: ReportProgress) -> None:
    """Bring the database to the current schema. Raises `WrongSchema` if it is newer, or if space is short."""
    file_schema = schema_of(connection)
    if file_schema == SCHEMA:
        return
    if file_schema > SCHEMA:
        (version,) = connection.execute("SELECT value FROM mark WHERE name = 'software'").fetchone()
        written = f"{path} was written by peernode {version.decode()} in schema {file_schema}"
        reads = f"this version is {VERSION} and reads up to schema {SCHEMA}"
        hint = "start the node with that version, or a later one"
        if (copy := path.with_name(f"{path.name}.v{SCHEMA}")).exists():
            hint += (
                "; or remove the database's -wal, -shm and journal files, "
                f"and replace it with {copy.name}, the copy from before the upgrade, "
                "which loses the later writes that no other member has"
            )
        raise WrongSchema(f"{written}; {reads}", hint)
    if file_schema == 0:
        _apply_migrations(connection, file_schema, SCHEMA)
        return
    if not is_outdated(connection):
        _renumber(connection)
        return
    copy = _back_up(connection, path, file_schema)
    report(
        f"migrating the database from schema {file_schema} to {SCHEMA}; "
        f"the original is saved as {copy}: delete it once the upgrade has succeeded"
    )
    try:
        _apply_migrations(connection, file_schema, SCHEMA)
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


def _renumber(connection: sqlite3.Connection) -> None:
    """Give the current number to a file that has the current tables. That needs no backup, and can wait for space."""
    try:
        connection.execute(f"PRAGMA user_version={SCHEMA}")
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode not in NO_SPACE_CODES:
            raise


def _apply_migrations(connection: sqlite3.Connection, file_schema: int, target: int) -> None:
    steps = "".join(MIGRATIONS[file_schema:target])
    connection.create_function("row_checksum", -1, row_checksum, deterministic=True)
    connection.executescript(f"BEGIN IMMEDIATE;{steps}{RECORD_VERSION}PRAGMA user_version={target};COMMIT;")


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
            target.execute(SQLITE_FULL_SYNC)
            connection.backup(target)
    except sqlite3.Error:
        temp_path.unlink()  # the disk may be full despite the check above
        raise
    rename_durably(temp_path, copy)
    return copy


def entry_columns(connection: sqlite3.Connection) -> str:
    """Return `ENTRY_COLUMNS`, adapted if the file still has schema 5 because corruption stopped its migration."""
    return ENTRY_COLUMNS.replace("source", "x'' AS source") if schema_of(connection) == 5 else ENTRY_COLUMNS


def has_shard_tables(connection: sqlite3.Connection) -> bool:
    """Return False for a file that still has an older schema because corruption stopped its migration."""
    return schema_of(connection) not in range(6)
