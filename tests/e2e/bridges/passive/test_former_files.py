"""A new reader finds a program that still writes to the file which an earlier reader has had open."""

import json
import shutil
from contextlib import ExitStack, closing

import pytest

from peernode.bridges.sql_keep.passive import former_files
from peernode.bridges.sql_keep.passive.reader import PassiveFile

from ..running import TIMEOUT_S
from .application import SALE, SCHEMA, Application

pytestmark = pytest.mark.fast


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


def test_a_lock_that_cannot_be_examined_is_not_reported(till, monkeypatch):
    """Another user's program may have locked a new file with the inode number of the deleted one."""
    monkeypatch.setattr(former_files, "locked_descriptor", deny)
    monkeypatch.setattr(former_files, "_listed_holders", lambda _: {"1"})
    till.application.disconnect()
    till.replace("deleted")
    till.restart()
    assert not till.is_reported()


@pytest.mark.parametrize("is_watched", [True, False])
@pytest.mark.parametrize(
    ("way", "is_other_user"), [("deleted", False), ("moved", False), ("renamed", False), ("renamed", True)]
)
def test_the_report_outlasts_restarts_and_ends_with_the_connection(
    till, monkeypatch, way, is_other_user, is_watched
):
    """The descriptors of another user's process cannot be read, but a file in the same directory can."""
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
