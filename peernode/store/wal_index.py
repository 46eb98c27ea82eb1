"""Chooses where SQLite keeps the index of the WAL: in the shared `-shm` file, or in this process's memory.

The file lets other programs read the database. But SQLite maps it into memory, and even reads write to it. If the
file system then needs a block that it does not have, the kernel can only kill the process with SIGBUS. Where that
can happen, or where there is no space for the file, the VFS `unix-excl` keeps the index on the heap and locks other
processes out (https://sqlite.org/vfs.html#standard_unix_vfses). The other connections of this process then share
that index, provided that they are opened after the writer.
"""

import os
import sqlite3
from contextlib import suppress
from pathlib import Path

from ..limits import DISK_FREE_BYTES_MIN
from ..system.descriptors import open_fd
from ..system.disk_usage import disk_usage
from .file_uri import file_uri

SHARED, PRIVATE = "unix", "unix-excl"
COPY_ON_WRITE = frozenset({"bcachefs", "btrfs", "f2fs", "nilfs2", "zfs"})
"""The file systems that need a new block to overwrite an old one."""
ALLOCATION_STEP_BYTES = 4096
"""SQLite allocates the file by writing one byte at each such step, which leaves holes if blocks are smaller."""
UNAVAILABLE_CODES = (sqlite3.SQLITE_IOERR_SHMSIZE, sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_BUSY)
"""The file gets no blocks or no inode; or another program, which cannot be locked out, has the database open."""


def connect_writer(path: Path) -> sqlite3.Connection:
    """Open the first connection of this process to the database, which decides where the index is kept."""
    preferred, other = (SHARED, PRIVATE) if is_safe_to_map(path.parent) else (PRIVATE, SHARED)
    try:
        return _connect(path, preferred)
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode not in UNAVAILABLE_CODES:
            raise
    return _connect(path, other)


def is_safe_to_map(directory: Path) -> bool:
    """Return whether a `-shm` file in `directory` can be overwritten while the disk is full."""
    has_holes = os.statvfs(directory).f_frsize < ALLOCATION_STEP_BYTES
    # On XFS, `cp` shares the blocks of the file with the copy, so the first write to each one needs space.
    is_full = disk_usage(directory).free < DISK_FREE_BYTES_MIN
    return not (has_holes or is_full or file_system_type(directory) in COPY_ON_WRITE)


def file_system_type(directory: Path) -> str:
    """Return the type of the file system of `directory`, or "" on a system that does not list its mounts.

    The mount is found by its id, because each btrfs subvolume has a device number of its own.
    """
    with open_fd(directory, os.O_RDONLY | os.O_DIRECTORY) as handle:
        with suppress(OSError):  # see proc_pid_fdinfo(5) and proc_pid_mountinfo(5)
            mount_id = Path(f"/proc/self/fdinfo/{handle}").read_bytes().partition(b"mnt_id:")[2].split()[:1]
            for line in Path("/proc/self/mountinfo").read_bytes().split(b"\n"):
                if mount_id and line.split()[:1] == mount_id:
                    return os.fsdecode(line.partition(b" - ")[2].split()[0])
        return ""


def _connect(path: Path, vfs: str) -> sqlite3.Connection:
    uri = f"{file_uri(path)}?vfs={vfs}"
    connection = sqlite3.connect(
        uri, uri=True, isolation_level=None, check_same_thread=False, cached_statements=384
    )
    try:
        connection.execute("PRAGMA user_version").fetchall()  # the first read opens the index
    except BaseException:
        connection.close()
        raise
    return connection
