"""Stores each chunk in a file that is named after its hash: `chunks/KEYSPACE/HASH`.

A chunk is written to a temporary file, synced and then renamed, so a file under its final name is complete. The name
is durable only after `sync_names`. All methods block, and may run in several threads at once. The caller must ensure
that no chunk is deleted while it is being written.

Every system call hands the GIL to another thread, so the methods make as few as they can.
"""

# ruff: noqa: PTH105, PTH116 - building a Path costs more than these system calls

import errno
import os
import re
import shutil
from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from pathlib import Path

from peernode.protocol.core.blob_format import chunk_of
from peernode.protocol.limits import CHUNK_BYTES_MAX

from ...system.atomic_files import sync_directory
from ...system.descriptors import open_fd, sync_file
from ...system.disk_usage import chunk_reserve_bytes, disk_usage

CHUNKS_DIRECTORY = "chunks"
NO_SPACE_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
DAMAGE_ERRNOS = (errno.EIO, errno.EBADMSG, getattr(errno, "EUCLEAN", errno.EIO))
"""The errors with which file systems report a bad sector or a wrong checksum."""


class NoSpace(Exception):
    """The chunk was not stored, because the disk is full or only the database's reserve is left."""


class CorruptChunk(Exception):
    """A chunk's file is unreadable, or does not match its hash. Writing the chunk again repairs it."""


class ChunkFiles:
    """The chunks in one data directory. Methods raise `OSError` for failures that they do not name."""

    def __init__(self, data_dir: Path) -> None:
        self.root = data_dir / CHUNKS_DIRECTORY
        self._temporary = self.root / "tmp"
        self._data_dir, self._numbers = data_dir, count()

    def path(self, keyspace: int, chunk_hash: bytes) -> Path:
        return Path(self._name(keyspace, chunk_hash))

    def available_bytes(self) -> int:
        """Return how much chunks may still take. The last free space is reserved for the database."""
        disk = disk_usage(self._data_dir)
        return max(0, disk.free - chunk_reserve_bytes(disk))

    def size(self, keyspace: int, chunk_hash: bytes) -> int | None:
        """Return the size of a chunk's file without verifying its content, or None if there is no such file."""
        try:
            return os.stat(self._name(keyspace, chunk_hash)).st_size
        except FileNotFoundError:
            return None

    def read(self, keyspace: int, chunk_hash: bytes, *, verify: bool = True) -> bytes | None:
        """Return a chunk, or None if it is not stored. Raises `CorruptChunk`."""
        path = self._name(keyspace, chunk_hash)
        try:
            data = _read_file(path)
        except FileNotFoundError:
            return None
        except OSError as error:
            if error.errno not in DAMAGE_ERRNOS:
                raise
            raise CorruptChunk(f"{path}: {error.strerror}") from error
        if verify and chunk_of(data).hash != chunk_hash:
            raise CorruptChunk(f"{path} does not match its hash")
        return data

    def write(self, keyspace: int, chunk_hash: bytes, data: bytes, sync_bytes: int | None = None) -> None:
        """Store a chunk whose hash the caller has computed, with a sync after every `sync_bytes`. Raises `NoSpace`.

        If a sync fails, the file is discarded, so another attempt never repeats a failed sync.
        """
        if len(data) > self.available_bytes():
            raise NoSpace(f"the disk of {self.root.parent} is almost full")
        try:
            try:
                self._write(self._name(keyspace, chunk_hash), data, sync_bytes)
            except FileNotFoundError:
                for directory in (self.root, self._temporary, self.root / str(keyspace)):
                    directory.mkdir(0o700, exist_ok=True)
                self._write(self._name(keyspace, chunk_hash), data, sync_bytes)
        except OSError as error:
            if error.errno not in NO_SPACE_ERRNOS:
                raise
            raise NoSpace(f"{self.root}: {error.strerror}") from error

    def sync_names(self, keyspace: int) -> None:
        """Make the names of stored chunks durable, including those that an earlier process wrote."""
        for directory in (self.root / str(keyspace), self.root, self._data_dir):
            sync_directory(directory)

    def delete(self, keyspace: int, chunk_hash: bytes) -> None:
        self.path(keyspace, chunk_hash).unlink(missing_ok=True)

    def keyspaces(self) -> list[int]:
        """Return the ids of the keyspaces that have a directory."""
        return sorted(map(int, names_in(self.root, "[0-9]+")))

    def hashes(self, keyspace: int) -> Iterator[bytes]:
        """Yield the hashes of a keyspace's stored chunks. Files with other names are ignored."""
        return map(bytes.fromhex, names_in(self.root / str(keyspace), "[0-9a-f]{64}"))

    def remove_temporary_files(self) -> None:
        """Remove the files of writes that a crash interrupted. Call this before the first write."""
        with suppress(FileNotFoundError):
            shutil.rmtree(self._temporary)

    def _name(self, keyspace: int, chunk_hash: bytes) -> str:
        return f"{self.root}/{keyspace}/{chunk_hash.hex()}"

    def _write(self, name: str, data: bytes, sync_bytes: int | None) -> None:
        temporary, unwritten = f"{self._temporary}/{next(self._numbers)}", memoryview(data)
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            while unwritten:
                unwritten = unwritten[os.write(descriptor, unwritten[:sync_bytes]) :]
                if unwritten:
                    sync_file(descriptor)
            sync_file(descriptor)
            os.replace(temporary, name)
        except OSError:
            Path(temporary).unlink(missing_ok=True)
            raise
        finally:
            os.close(descriptor)


def _read_file(path: str) -> bytes:
    """Read a file into a buffer of its exact size, because shrinking a larger one fragments the heap."""
    with open_fd(path, os.O_RDONLY) as descriptor:
        data, size = b"", min(os.fstat(descriptor).st_size, CHUNK_BYTES_MAX + 1)
        while len(data) < size and (rest := os.read(descriptor, size - len(data))):
            data += rest
        return data


def names_in(directory: Path, pattern: str) -> Iterator[str]:
    """Yield the names in a directory that match a regular expression. A missing directory has none."""
    with suppress(FileNotFoundError), os.scandir(directory) as entries:
        yield from (entry.name for entry in entries if re.fullmatch(pattern, entry.name))
