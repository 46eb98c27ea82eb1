"""Queries the POSIX locks with which SQLite's connections coordinate, without taking any.

The bytes are those of sqlite.org/fileformat2.html, 1.4, and sqlite.org/walformat.html, 2.3.
"""

import fcntl
import os
import struct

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
FILE_READER_BYTE: Span = 123, 1
"""A connection in WAL mode has a read lock on this byte of the -shm file while it reads only the database file."""
FLOCK = struct.Struct("hhqqi0q")


def packed_lock(kind: int, span: Span) -> bytes:
    return FLOCK.pack(kind, os.SEEK_SET, *span, 0)


def lock_on(file: int, span: Span) -> int:
    """Return `F_RDLCK` or `F_WRLCK` if another process has locked these bytes, and otherwise `F_UNLCK`."""
    return int(FLOCK.unpack(fcntl.fcntl(file, fcntl.F_GETLK, packed_lock(fcntl.F_WRLCK, span)))[0])


def is_read_locked(file: int, span: Span) -> bool:
    return lock_on(file, span) == fcntl.F_RDLCK
