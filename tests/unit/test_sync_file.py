"""Every sync reaches the drive, also on macOS. The system's answers to `F_FULLFSYNC` are given by the tests."""

import errno
import fcntl
import os
from contextlib import nullcontext

import pytest

from peernode.store.database_file import open_writer
from peernode.system import atomic_files, descriptors

F_FULLFSYNC = 51


@pytest.fixture
def full_syncs(monkeypatch):
    """Behave as on macOS, and return the list of the inodes that are flushed to the drive."""
    flushed = []
    for module in (descriptors, atomic_files):
        monkeypatch.setattr(module, "FULL_SYNC", F_FULLFSYNC)
    monkeypatch.setattr(fcntl, "fcntl", lambda file, _: flushed.append(os.fstat(file).st_ino))
    return flushed


def test_replaced_and_overwritten_files_are_flushed(tmp_path, full_syncs):
    """The file, its directory, and a sector that is written with `O_DSYNC` each reach the drive."""
    path, sector = tmp_path / "file", bytes(atomic_files.SECTOR_BYTES)
    with atomic_files.replace_file(path, tmp_path / "new") as file:
        file.write(sector)
    atomic_files.sync_directory(tmp_path)
    assert atomic_files.overwrite_sector(path, sector)
    assert full_syncs == [flushed.stat().st_ino for flushed in (path, tmp_path, path)]


@pytest.mark.parametrize("code", [errno.ENOTSUP, errno.EIO])
def test_only_a_missing_flush_falls_back_to_fsync(tmp_path, monkeypatch, full_syncs, code):
    """A failed flush is an error, because a later `fsync` could succeed although the data is lost."""

    def refuse(*_):
        raise OSError(code, os.strerror(code))

    synced = []
    monkeypatch.setattr(fcntl, "fcntl", refuse)
    monkeypatch.setattr(os, "fsync", synced.append)
    with pytest.raises(OSError) if code == errno.EIO else nullcontext():
        atomic_files.sync_directory(tmp_path)
    assert len(synced) == (code == errno.ENOTSUP)


def test_store_asks_sqlite_for_a_flush(tmp_path):
    """SQLite syncs the database itself."""
    connection = open_writer(tmp_path / "store.db")
    assert connection.execute("PRAGMA fullfsync").fetchone() == (1,)
    connection.close()
