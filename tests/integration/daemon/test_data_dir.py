"""Tests of how the daemon detects that its data directory was copied or restored."""

import os
import shutil
import subprocess
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from peernode.protocol.core.effects import Stage
from peernode.protocol.core.rows import MetaRow
from peernode.protocol.recovery.write_gate import RUN_META_KEY
from peernode.protocol.types import CommitNumber
from peernode.runtime.data_dir import DataDir
from peernode.store.writer import StoreWriter

from .starting import start


def location_id(path: Path) -> bytes:
    with closing(DataDir(path)) as directory:
        return directory.location_id()


def test_copied_directory_has_a_different_location_id(tmp_path: Path) -> None:
    """A data directory's location id is stable, and differs for a copy.

    That holds even if the copy replaces the original, whose inode it may reuse.
    """
    original = tmp_path / "node"
    before = location_id(original)
    assert location_id(original) == before
    shutil.copytree(original, tmp_path / "backup")
    shutil.rmtree(original)
    (tmp_path / "backup").rename(original)
    assert location_id(original) != before


def restore_with_cp(backup: Path, directory: Path) -> None:
    subprocess.run(["cp", "-a", f"{backup}/.", directory], check=True)


def restore_like_rsync(backup: Path, directory: Path) -> None:
    """Restore like `rsync --delete`: skip files of equal size and mtime, and remove extra files."""
    for file in directory.iterdir():
        if not (backup / file.name).exists():
            file.unlink()
    for file in backup.iterdir():
        new, old = file.stat(), (directory / file.name).stat() if (directory / file.name).exists() else None
        if old is None or (old.st_size, old.st_mtime_ns) != (new.st_size, new.st_mtime_ns):
            shutil.copy2(file, directory / "aside")
            (directory / "aside").rename(directory / file.name)


@pytest.mark.parametrize("restore", [restore_with_cp, restore_like_rsync])
def test_in_place_restore_is_detected(restore: Callable[[Path, Path], None], tmp_path: Path) -> None:
    """Restoring a backup taken during the latest run is detected at the next start, and only at that one."""
    original, backup = tmp_path / "node", tmp_path / "backup"
    assert not start(original, lambda: shutil.copytree(original, backup))
    restore(backup, original)
    assert start(original)
    assert not start(original)


def test_chmod_and_chown_are_not_mistaken_for_a_copy(tmp_path: Path) -> None:
    """Setting the mode and owner of the data files does not make the directory look like a copy.

    Service managers and containers do this before each start.
    """
    assert not start(tmp_path)
    for file in tmp_path.iterdir():
        file.chmod(0o600)
        os.chown(file, os.getuid(), os.getgid())
    assert not start(tmp_path)


def test_restore_of_only_the_database_is_detected(tmp_path: Path) -> None:
    """The commit counter next to the database reveals that the database file was rolled back.

    A deleted database is not a rollback, nor is a counter that lags, as it may after a power loss.
    """
    path, backup = tmp_path / "store.sqlite", tmp_path / "backup"

    def commits(number: int) -> bool:
        """Open the database and commit `number` times. Return whether opening it detected a rollback."""
        with closing(StoreWriter(path)) as writer:
            is_rolled_back = writer.is_rolled_back
            for _ in range(number):
                writer.apply([Stage(CommitNumber(0), (MetaRow(RUN_META_KEY, b"1"),))])
            writer.wal.truncate()  # as a daemon does at shutdown
        return is_rolled_back

    assert not commits(2)
    shutil.copy(path, backup)
    assert not commits(1)
    shutil.copy(backup, path)
    assert commits(1)
    assert not commits(1)
    (counted,) = tmp_path.glob("commits.*")
    counted.rename(tmp_path / "commits.0")
    assert not commits(1)
    path.unlink()
    assert not commits(1)
    shutil.copy(backup, path)
    assert commits(1)
