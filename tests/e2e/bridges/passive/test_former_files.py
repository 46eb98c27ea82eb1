"""A new reader finds a program that still writes to the file which an earlier reader has had open."""

import json
import math
import shutil
import subprocess
import sys
from contextlib import ExitStack, closing

import pytest

from peernode.bridges.sql_keep.passive import former_files
from peernode.bridges.sql_keep.passive.reader import PassiveFile

from ..mounts import UNSHARE, can_mount
from ..running import TIMEOUT_S
from .application import SALE, SCHEMA, Application

pytestmark = pytest.mark.fast
CONTAINER = *UNSHARE, "--pid", "--fork", "--mount-proc"
READ_ONCE = f"""
import sys
from pathlib import Path
from peernode.bridges.sql_keep.passive.reader import PassiveFile
file = PassiveFile(*map(Path, sys.argv[1:]))
assert file.await_snapshot({TIMEOUT_S})
print(file.former.are_in_use)
"""


class Till:
    """A database in WAL mode, with its application and a reader."""

    def __init__(self, stack, directory):
        self._stack, self.path, self.record = stack, directory / "till/till.db", directory / "inodes"
        self.path.parent.mkdir()
        self.application = stack.enter_context(closing(Application()))
        self.application.open(
            self.path, f"PRAGMA journal_mode=WAL; {SCHEMA}; PRAGMA wal_checkpoint(TRUNCATE)"
        )
        self.file = PassiveFile(self.path, self.record)
        stack.callback(lambda: self.file.close())
        assert not self.is_reported()

    def replace(self, way):
        """Put a copy in the place of the database, whose files are deleted, renamed or moved elsewhere."""
        directory, content = self.path.parent, self.path.read_bytes()
        if way == "renamed":
            for path in [*directory.iterdir()]:
                path.rename(directory / f"old-{path.name}")
        else:
            shutil.rmtree(directory) if way == "deleted" else directory.rename(directory.with_name("old"))
            directory.mkdir()
        self.path.write_bytes(content)

    def restart(self):
        mark = self.file.mark
        self.file.close()
        self.file = PassiveFile(self.path, self.record)
        self.file.mark = mark

    def is_reported(self):
        assert self.file.await_snapshot(TIMEOUT_S)
        return self.file.former.are_in_use


@pytest.fixture
def till(tmp_path, monkeypatch):
    monkeypatch.setattr(former_files, "RECHECK_S", 0)
    with ExitStack() as stack:
        yield Till(stack, tmp_path)


def deny(*_):
    raise PermissionError


def test_another_program_that_locks_the_reused_inode_is_not_reported(till, monkeypatch):
    """The number of a deleted file is free once the application has closed it."""
    monkeypatch.setattr(former_files, "locked_descriptor", deny)
    till.replace("deleted")
    till.restart()
    assert till.is_reported()
    till.application.disconnect()
    monkeypatch.setattr(former_files, "_listed_holders", lambda _: {"1"})
    assert not till.is_reported()


@pytest.mark.parametrize("is_watched", [True, False])
@pytest.mark.parametrize("is_other_user", [True, False])
@pytest.mark.parametrize("way", ["deleted", "renamed", "moved"])
def test_the_report_outlasts_restarts_and_ends_with_the_connection(
    till, monkeypatch, way, is_other_user, is_watched
):
    """The descriptors of another user's process cannot be read, but its locks can."""
    if is_other_user:
        monkeypatch.setattr(former_files, "locked_descriptor", deny)
    till.replace(way)
    assert not is_watched or till.is_reported()
    for _ in range(2):
        till.restart()
        assert till.is_reported()
    till.application.disconnect()
    till.application.open(till.path, SALE)
    assert not till.is_reported()


def test_a_file_that_has_stayed_is_not_reported(till):
    """The recorded file is locked, but the path still names it."""
    till.restart()
    assert not till.is_reported()


def test_a_hidden_lock_counts_until_the_new_file_is_written(till, monkeypatch):
    """In a container, /proc/locks omits the locks of the processes outside."""
    monkeypatch.setattr(former_files, "holders_of", lambda *_, **__: set())
    till.replace("deleted")
    assert till.is_reported()
    till.restart()
    assert till.is_reported()
    till.application.disconnect()
    till.application.open(till.path, SALE)
    assert not till.is_reported()


def test_a_hidden_lock_is_recorded_without_waiting_for_the_next_search(till, monkeypatch):
    """An application outside the reader's container may connect just before the reader stops."""
    monkeypatch.setattr(former_files, "RECHECK_S", math.inf)
    monkeypatch.setattr(former_files, "_listed_holders", lambda _: set())
    assert not till.is_reported()
    monkeypatch.setattr(former_files, "is_locked_from_outside", lambda *_: True)
    assert not till.is_reported()
    till.replace("deleted")
    till.restart()
    assert till.is_reported()


@pytest.mark.slow
@pytest.mark.skipif(not can_mount(), reason="a container needs root")
@pytest.mark.parametrize("is_connected", [True, False])
@pytest.mark.parametrize("way", ["deleted", "moved"])
def test_a_reader_in_a_container_notices_a_replacement_in_its_absence(till, way, is_connected):
    """It cannot see the application's lock on the old file, and relies on having seen it before it stopped."""

    def is_reported():
        command = *CONTAINER, sys.executable, "-c", READ_ONCE, till.path, till.record
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout == "True\n"

    assert not is_reported()
    if not is_connected:
        till.application.disconnect()
    assert not is_reported()
    till.replace(way)
    assert is_reported() == is_connected


@pytest.mark.parametrize("way", ["deleted", "renamed"])
@pytest.mark.parametrize("change", ["generation", "boot", "damage"])
def test_a_record_of_other_files_is_not_reported(till, change, way):
    """The locked inode belongs to a later file, the machine has rebooted, or the record is cut short."""
    till.replace(way)
    boot_id, ((device, inode, generation),), hidden = json.loads(text := till.record.read_text())
    records = {
        "generation": json.dumps([boot_id, [[device, inode, generation + 1]], hidden]),
        "boot": text.replace(boot_id.strip(), "earlier"),
        "damage": text[:20],
    }
    till.record.write_text(records[change])
    till.restart()
    assert not till.is_reported()
