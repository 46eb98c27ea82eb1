"""Opens the database file for writing, and replaces it after a rebuild.

Exactly one connection writes and checkpoints (two writers can corrupt a WAL file in SQLite before 3.51.3). With
`synchronous=FULL`, a commit returns only after its WAL frames are synced.
"""

import fcntl
import os
import shutil
import sqlite3
from contextlib import ExitStack, suppress
from pathlib import Path

from ..limits import WAL_BYTES_MAX, WRITER_CACHE_BYTES_MAX
from ..migrations.database import JOURNAL_SINCE, create_tables, is_outdated, migrate
from ..system.atomic_files import rename_durably, replace_file, sync_directory
from ..system.descriptors import SQLITE_FULL_SYNC, sync_file
from .schema import NO_SPACE_ERRNOS, PAGE_BYTES, ReportProgress, decode_text, schema_of
from .wal_index import connect_writer

COPY_BYTES = 1 << 20
SHARED_LOCK_BYTES = range(0x4000_0002, 0x4000_0200)
"""The bytes of the database file on which a connection holds a read lock for as long as it has the WAL open."""
SQLITE_MIN = (3, 26)
"""The oldest supported SQLite: that of Red Hat 8, tested by `python -m tests.soak.oldest_dependencies`."""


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
    connection.text_factory = decode_text
    try:
        connection.execute(f"PRAGMA page_size={PAGE_BYTES}")
        _enable_wal(connection, path)
        connection.execute("PRAGMA synchronous=FULL")
        connection.execute(SQLITE_FULL_SYNC)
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
    create_tables(connection, old_schema)
    return connection


def stage_rebuilt(new: Path, path: Path) -> None:
    """Sync the rebuilt database `new`, and rename it so that it replaces `path` at the next `open_writer`."""
    with new.open("rb") as file:
        sync_file(file.fileno())
    rename_durably(new, path.with_name(f"{path.name}.rebuilt"))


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
    rename_durably(rebuilt, path)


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
            sync_file(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        else:
            sync_file(file.fileno())
