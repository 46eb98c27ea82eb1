"""Queries the POSIX locks with which SQLite's connections coordinate, without taking any.

The bytes are those of sqlite.org/fileformat2.html, 1.4, and sqlite.org/walformat.html, 2.3.
"""

from __future__ import annotations

import fcntl
import os
import re
import struct
from contextlib import suppress
from itertools import islice
from pathlib import Path

Span = tuple[int, int]
"""The offset and the length of a lock."""

RESERVED_BYTE: Span = (1 << 30) + 1, 1
"""A connection locks this byte of the database from the start of a write transaction with a rollback journal."""
SHARED_BYTES: Span = (1 << 30) + 2, 510
"""A connection has a read lock on these bytes of the database while it reads, and a write lock to change it."""
ATTACHED_BYTE: Span = 128, 1
"""Each connection in WAL mode has a read lock on this byte of the -shm file."""
WAL_WRITE_BYTE: Span = 120, 1
"""A connection in WAL mode locks this byte of the -shm file during a write transaction."""
CHECKPOINT_BYTE: Span = 121, 1
"""A connection in WAL mode locks this byte of the -shm file during a checkpoint."""
FLOCK = struct.Struct("hhqqi0q")
WRITE_LOCK_LINE = re.compile(r"^lock:.* POSIX +ADVISORY +WRITE .* (\d+) (\d+)$", re.MULTILINE)
"""A lock in /proc/PID/fdinfo/FD, with its first and its last byte."""
DESCRIPTORS_SEARCHED_MAX = 1024


def packed_lock(kind: int, span: Span) -> bytes:
    return FLOCK.pack(kind, os.SEEK_SET, *span, 0)


def lock_on(file: int, span: Span) -> int:
    """Return `F_RDLCK` or `F_WRLCK` if another process has locked these bytes, and otherwise `F_UNLCK`."""
    return int(_query(file, span)[0])


def is_read_locked(file: int, span: Span) -> bool:
    return lock_on(file, span) == fcntl.F_RDLCK


def written_along(index: int) -> Path | None:
    """Return the path of another database that the process holding a WAL's write lock is also writing, or None.

    `index` is the descriptor of that WAL's -shm file. Only a database with a rollback journal is found, and only if
    this process runs as root or as the writer's user.
    """
    kind, *_, pid = writer = _query(index, WAL_WRITE_BYTE)
    if kind != fcntl.F_WRLCK:
        return None
    with suppress(OSError):
        for info in islice(Path(f"/proc/{pid}/fdinfo").iterdir(), DESCRIPTORS_SEARCHED_MAX):
            with suppress(FileNotFoundError):
                spans = WRITE_LOCK_LINE.findall(info.read_text(errors="replace"))
                if any(int(first) <= RESERVED_BYTE[0] <= int(last) for first, last in spans):
                    other = Path(f"/proc/{pid}/fd/{info.name}").readlink()
                    return other if _query(index, WAL_WRITE_BYTE) == writer else None
    return None


def _query(file: int, span: Span) -> tuple[int, ...]:
    """Return the fields of a lock that another process has on these bytes. Its kind is first, and its pid last."""
    return FLOCK.unpack(fcntl.fcntl(file, fcntl.F_GETLK, packed_lock(fcntl.F_WRLCK, span)))
