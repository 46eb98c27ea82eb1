"""Stores each chunk in a file that is named after its hash: `chunks/KEYSPACE/AB/ABCDEF...`.

A chunk is written to a temporary file, synced and then renamed, so a file under its final name is complete. The name
is durable only after `sync_names`. All methods block, and may run in several threads at once. The caller must ensure
that no chunk is deleted while it is being written.
"""

from __future__ import annotations

import errno
import os
import re
import shutil
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from peernode.protocol.blobs.format import chunk_of
from peernode.protocol.limits import CHUNK_BYTES_MAX

from ..limits import CHUNK_RESERVE_BYTES
from .schema import sync_directory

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

    def path(self, keyspace: int, chunk_hash: bytes) -> Path:
        name = chunk_hash.hex()
        return self.root / f"{keyspace}/{name[:2]}/{name}"

    def available_bytes(self) -> int:
        """Return how much chunks may still take. The last free space is reserved for the database."""
        total, _, free = shutil.disk_usage(self.root.parent)
        return max(0, free - min(CHUNK_RESERVE_BYTES, total // 4))

    def size(self, keyspace: int, chunk_hash: bytes) -> int | None:
        """Return the size of a chunk's file without verifying its content, or None if there is no such file."""
        try:
            return self.path(keyspace, chunk_hash).stat().st_size
        except FileNotFoundError:
            return None

    def read(self, keyspace: int, chunk_hash: bytes, *, verify: bool = True) -> bytes | None:
        """Return a chunk, or None if it is not stored. Raises `CorruptChunk`."""
        path = self.path(keyspace, chunk_hash)
        try:
            with path.open("rb") as file:
                data = file.read(CHUNK_BYTES_MAX + 1)
        except FileNotFoundError:
            return None
        except OSError as error:
            if error.errno not in DAMAGE_ERRNOS:
                raise
            raise CorruptChunk(f"{path}: {error.strerror}") from error
        if verify and chunk_of(data).hash != chunk_hash:
            raise CorruptChunk(f"{path} does not match its hash")
        return data

    def write(self, keyspace: int, chunk_hash: bytes, data: bytes) -> None:
        """Store a chunk whose hash the caller has computed. Raises `NoSpace`.

        If the sync fails, the file is discarded, so another attempt never repeats a failed sync.
        """
        if len(data) > self.available_bytes():
            raise NoSpace(f"the disk of {self.root.parent} is almost full")
        try:
            self._write(self.path(keyspace, chunk_hash), data)
        except OSError as error:
            if error.errno not in NO_SPACE_ERRNOS:
                raise
            raise NoSpace(f"{self.root}: {error.strerror}") from error

    def sync_names(self, keyspace: int, hashes: Iterable[bytes]) -> None:
        """Make the names of stored chunks durable, including those that an earlier process wrote."""
        directory = self.root / str(keyspace)
        if parents := {directory / chunk_hash[:1].hex() for chunk_hash in hashes}:
            for path in (*parents, directory, self.root, self.root.parent):
                sync_directory(path)

    def delete(self, keyspace: int, chunk_hash: bytes) -> None:
        self.path(keyspace, chunk_hash).unlink(missing_ok=True)

    def keyspaces(self) -> list[int]:
        """Return the ids of the keyspaces that have a directory."""
        return sorted(map(int, names_in(self.root, "[0-9]+")))

    def hashes(self, keyspace: int) -> Iterator[bytes]:
        """Yield the hashes of a keyspace's stored chunks. Files with other names are ignored."""
        directory = self.root / str(keyspace)
        for prefix in names_in(directory, "[0-9a-f]{2}"):
            yield from map(bytes.fromhex, names_in(directory / prefix, prefix + "[0-9a-f]{62}"))

    def remove_temporary_files(self) -> None:
        """Remove the files of writes that a crash interrupted. Call this before the first write."""
        with suppress(FileNotFoundError):
            shutil.rmtree(self._temporary)

    def _write(self, path: Path, data: bytes) -> None:
        if not (path.parent.is_dir() and self._temporary.is_dir()):
            for directory in (self.root, self._temporary, path.parent.parent, path.parent):
                directory.mkdir(0o700, exist_ok=True)
        descriptor, name = tempfile.mkstemp(dir=self._temporary)
        try:
            with os.fdopen(descriptor, "wb") as file:
                file.write(data)
                file.flush()
                os.fsync(descriptor)
            Path(name).replace(path)
        except OSError:
            Path(name).unlink(missing_ok=True)
            raise


def names_in(directory: Path, pattern: str) -> list[str]:
    try:
        with os.scandir(directory) as entries:
            return [entry.name for entry in entries if re.fullmatch(pattern, entry.name)]
    except FileNotFoundError:
        return []
