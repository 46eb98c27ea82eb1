"""Turns a standby's file into the application's, and back.

A standby's file belongs to `sql keep`. It is in WAL mode, and *sealed*: a flag in its header makes SQLite refuse all
writes. The writer's file belongs to the application, which chooses its journal mode.
"""

import os
import sqlite3
import time
from contextlib import ExitStack, closing
from pathlib import Path

from ....system.atomic_files import sync_directory
from ....system.descriptors import open_fd, sync_file
from ..passive.probes import HEADER_BYTES
from ..shared.database import BUSY_TIMEOUT_S, SqliteFile
from ..shared.page_checksums import (
    CHANGE_COUNTER_OFFSET,
    READ_ONLY_MODE,
    SCHEMA_COOKIE_OFFSET,
    header_word,
    page_bytes_of,
    with_header,
)
from ..shared.page_collections import PageMap
from ..shared.page_scan import PageScan, uses_wal
from ..shared.transfer import ignore_progress
from ..shared.wal import DatabaseBusy, WalFiles, write_all

READERS_WAIT_S, RETRY_S = 0.25, 0.005
"""How long a takeover waits for the readers of a standby to close their connections."""


def connect(path: Path) -> sqlite3.Connection:
    """Open an existing database as an ordinary client. This process must have no other connection to it."""
    connection = sqlite3.connect(
        f"{path.as_uri()}?mode=rw", timeout=BUSY_TIMEOUT_S, isolation_level=None, uri=True
    )
    connection.execute("PRAGMA writable_schema=ON")  # the schema may come from a newer SQLite
    return connection


def recover(path: Path) -> None:
    """Let SQLite roll back the transaction of an application that was killed."""
    with closing(connect(path)) as connection:
        connection.execute("PRAGMA schema_version")


def seal(path: Path) -> None:
    """Seal the application's file between two of its transactions, by changing only the header.

    Raises OSError or sqlite3.Error, in which case the file is unchanged.
    """
    with (
        open_fd(path, os.O_RDWR | os.O_NOFOLLOW) as file,
        ExitStack() as wal_files,
        closing(connect(path)) as connection,
    ):
        try:
            connection.execute("BEGIN EXCLUSIVE")
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode != sqlite3.SQLITE_READONLY:
                raise
            return  # it is sealed already
        if not (header := os.pread(file, HEADER_BYTES, 0)):
            return
        size = page_bytes_of(header)
        wal = wal_files.enter_context(closing(WalFiles(path, size))) if uses_wal(path, header) else None
        scan = PageScan(file, size, wal, None, PageMap(), ignore_progress)
        first_page, count = scan.read_first_page()
        counter, schema = (
            header_word(first_page, at) for at in (CHANGE_COUNTER_OFFSET, SCHEMA_COOKIE_OFFSET)
        )
        first_page = with_header(first_page, READ_ONLY_MODE, count, counter + 1, schema)
        if wal is not None and scan.index is not None:
            wal.commit(scan.index, (), first_page, count)
        else:
            write_all(file, first_page[:HEADER_BYTES], 0)
            sync_file(file)


def unseal(file: SqliteFile, *, keeps_wal: bool, may_replace: bool) -> None:
    """Close the file, and make it writable in the application's journal mode if it is sealed.

    SQLite cannot leave WAL mode while another connection is open. With `may_replace`, the file is then replaced by a
    copy, and DatabaseBusy is raised if a connection has only just been opened. Otherwise it stays in WAL mode.
    """
    must_switch = file.is_read_only and not keeps_wal
    until_s = time.monotonic() + READERS_WAIT_S
    while must_switch and file.is_shared and time.monotonic() < until_s:
        time.sleep(RETRY_S)
    if must_switch and may_replace and file.is_shared:
        _replace_by_copy(file)
        return
    if file.is_read_only:
        file.set_read_only(False)
    file.close()
    if must_switch and not _leave_wal(file.path) and may_replace:
        raise DatabaseBusy(f"a reader keeps {file.path.name} in WAL mode")


def _replace_by_copy(file: SqliteFile) -> None:
    """Put a copy with a rollback journal in the file's place. The connections to the old file fail from now on."""
    copy = file.save_snapshot()
    file.delete()
    copy.rename(file.path)
    sync_directory(file.path.parent)


def _leave_wal(path: Path) -> bool:
    until_s = time.monotonic() + READERS_WAIT_S
    while time.monotonic() < until_s:
        try:
            with closing(connect(path)) as connection:
                connection.execute("PRAGMA journal_mode=DELETE")
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode != sqlite3.SQLITE_BUSY:
                raise
            time.sleep(RETRY_S)
        else:
            return True
    return False
