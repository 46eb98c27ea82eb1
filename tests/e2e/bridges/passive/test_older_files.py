"""What a sender does with a file that was restored, replaced or moved, or whose state was lost."""

import json
import shutil
import sqlite3
import subprocess
from contextlib import closing

import pytest

from peernode.bridges.database_lock import sender_directory
from peernode.bridges.files.ignore.databases import Databases

from ....waiting import wait_until
from ...harness.forking import PEERNODE
from ..keep import dump, rows, write
from ..running import TIMEOUT_S
from .application import SCHEMA
from .containers import OTHER_USER, WITHOUT_PRIVILEGES, needs_root

pytestmark = pytest.mark.usefixtures("sender_node")


class Till:
    """A file with 300 sales, whose sender and copy are running."""

    def __init__(self, bridges, mode="DELETE"):
        self.path, self.copy = bridges.directory / "n1/till.db", bridges.directory / "n2/till.db"
        self.bridges, self.backup = bridges, bridges.directory / "backup"
        write(self.path, f"PRAGMA journal_mode={mode}; {SCHEMA}")
        self.sell(300)
        bridges.start("n2", "sql", "keep", self.copy, "--receive-only")
        self.sender = bridges.start(bridges.site, "sql", "keep", self.path, "--send-only")
        self.wait_for_copy()

    def sell(self, count):
        sale = "INSERT INTO sale (cents, receipt) VALUES (7, hex(randomblob(20)));"
        write(self.path, f"PRAGMA synchronous=OFF; {sale * count}")

    def wait_for_copy(self):
        wait_until(lambda: dump(self.copy) == dump(self.path), TIMEOUT_S, "equal files")

    def go_on(self):
        """Make five sales that the backup lacks, and return the version that the cluster then has."""
        self.sell(5)
        self.wait_for_copy()
        return dump(self.copy)

    def saved(self):
        return [dump(it) for it in sender_directory(self.path).glob("*.lost-*")]

    def expect_saved(self, newest):
        self.wait_for_copy()
        assert self.saved() == [newest]

    def previous(self):
        (target := self.bridges.directory / "previous.db").unlink(missing_ok=True)
        result = self.bridges.command("sql", "recover", self.path, "--previous", "--to", target)
        assert result.returncode == 0, result.stderr
        return dump(target)


RESTORES = {
    "new files": "cp -a backup new && rm -r n1 && mv new n1",
    "in place": "cp -a backup/. n1",
}


def restore(bridges, mode, way, sales):
    """Restore a backup while the sender is stopped. Return the till, and the version that the cluster had."""
    till = Till(bridges, mode)
    shutil.copytree(till.path.parent, till.backup)
    newest = till.go_on()
    assert till.sender.stop() == 0
    subprocess.run(RESTORES[way], shell=True, cwd=bridges.directory, check=True)
    till.sell(sales)
    till.sender.start()
    return till, newest


@pytest.mark.long
@pytest.mark.parametrize(("mode", "sales"), [("DELETE", 1), ("WAL", 40)])
def test_a_directory_that_is_restored_as_new_files_is_sent_after_a_save(bridges, mode, sales):
    """The counters of another inode mean nothing."""
    till, newest = restore(bridges, mode, "new files", sales)
    till.expect_saved(newest)


def test_a_restore_in_place_is_refused_while_its_counter_is_lower(bridges):
    """`--take-over` sends it, and saves the cluster's version."""
    till, newest = restore(bridges, "DELETE", "in place", 1)
    assert till.sender.process.wait(TIMEOUT_S) == 6 and "is older" in till.sender.output
    assert dump(till.copy) == newest
    bridges.start(bridges.site, "sql", "keep", till.path, "--send-only", "--take-over")
    till.expect_saved(newest)


@pytest.mark.long(except_for=["member-DELETE"])
@pytest.mark.parametrize("mode", ["DELETE", "WAL"])
def test_a_restore_without_evidence_leaves_the_previous_version(bridges, mode):
    """Further sales have raised the counters again."""
    till, newest = restore(bridges, mode, "in place", 400)
    till.wait_for_copy()
    assert "sql recover" in till.sender.output
    assert (till.saved(), till.previous()) == ([], newest)


@pytest.mark.long(except_for=["member-0"])
@pytest.mark.parametrize("sales", [0, 40])
def test_a_backup_from_vacuum_into_does_not_pass_for_a_compaction(bridges, sales):
    """It has a higher schema cookie than the cluster's version, and is renamed into place."""
    till = Till(bridges)
    write(till.path, f"VACUUM INTO '{till.backup}'")
    if sales:
        newest, till.path = till.go_on(), till.backup
        till.sell(sales)
        till.path = bridges.directory / "n1/till.db"
    else:
        write(till.path, "UPDATE sale SET cents = 8 WHERE id = 9")
        till.wait_for_copy()
        newest = dump(till.copy)
    till.backup.rename(till.path)
    till.expect_saved(newest)


@pytest.mark.long(except_for=["member-older file"])
@pytest.mark.parametrize("is_old", [False, True], ids=["newer file", "older file"])
def test_after_a_lost_home_only_a_file_with_all_rows_is_sent(bridges, is_old):
    """The till has gone on selling in both cases."""
    till = Till(bridges)
    shutil.copy(till.path, till.backup)
    newest = till.go_on()
    assert till.sender.stop() == 0
    shutil.rmtree(sender_directory(till.path))
    if is_old:
        shutil.copy(till.backup, till.path)
    till.sell(40)
    till.sender.start()
    if is_old:
        assert till.sender.process.wait(TIMEOUT_S) == 6 and "was lost" in till.sender.output
        assert dump(till.copy) == newest
    else:
        till.wait_for_copy()
        assert till.saved() == []


@pytest.mark.long
@pytest.mark.parametrize("move", ["mv n1 moved", "mv n1 moved && ln -s moved n1", "cp -a n1 moved"])
def test_a_moved_directory_keeps_its_sender(bridges, move):
    """The till sells at its new path before the sender starts there."""
    till = Till(bridges)
    assert till.sender.stop() == 0
    subprocess.run(move, shell=True, cwd=bridges.directory, check=True)
    till.path = bridges.directory / "moved/till.db"
    till.sell(1)
    bridges.start(bridges.site, "sql", "keep", till.path, "--send-only")
    till.wait_for_copy()
    assert till.saved() == []


def test_ordinary_work_without_a_sender_causes_no_alarm(bridges):
    """Each change rewrites or removes sales that were sent, and adds later ones."""
    till = Till(bridges)
    update = "UPDATE sale SET cents = 9 WHERE id = (SELECT max(id) FROM sale)"
    migration = "ALTER TABLE sale ADD COLUMN note; UPDATE sale SET note = 2"
    for change in (update, "DELETE FROM sale WHERE id = 300", migration):
        assert till.sender.stop() == 0
        write(till.path, change)
        till.sell(2)
        till.sender.start()
        till.wait_for_copy()
    assert till.saved() == []


def test_bridges_with_another_home_leave_the_file_alone(bridges):
    """A second sender and a copy are refused, and `files` skips the file, also after the sender has stopped."""
    till, home = Till(bridges), bridges.directory / "home"
    socket = json.loads(bridges.command("status", "--json").stdout)["socket"]
    other = "env", f"PEERNODE_HOME={home}", f"PEERNODE_SOCKET={socket}", *PEERNODE
    for role in ("--send-only", "--receive-only"):
        line = *other, "sql", "keep", till.path, "-k", bridges.keyspace, role
        assert (
            "already replicating" in subprocess.run(line, capture_output=True, text=True, check=False).stderr
        )
    assert subprocess.run([*other, "sql", "verify", till.path], check=False).returncode == 0
    assert [*till.path.parent.iterdir()] == [till.path]
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PEERNODE_HOME", str(home.with_name("other")))
        assert Databases(till.path.parent).is_managed(b"till.db-journal")
        assert till.sender.stop() == 0
        assert Databases(till.path.parent).is_managed(b"till.db")


@pytest.mark.long
@needs_root
@pytest.mark.parametrize("mode", ["DELETE", "WAL"])
def test_another_user_recovers_the_file_for_its_application(bridges, mode):
    """The sender finds the takeover although it has another home, and cannot write the directory."""
    till, new = Till(bridges, mode), bridges.directory / "n3/till.db"
    newest = till.go_on()
    assert till.sender.stop() == 0
    result = bridges.command("sql", "recover", "-k", bridges.keyspace, "--to", new, "--take-over", node="n3")
    assert result.returncode == 0 and not sender_directory(new).exists()
    for pragma in ("journal_mode", "schema_version"):
        assert rows(new, f"PRAGMA {pragma}") == rows(till.path, f"PRAGMA {pragma}")
    new.chmod(0o644)
    subprocess.run(["chown", "-R", str(OTHER_USER), new.parent], check=True)
    old, till.path = till.path, new
    assert dump(new) == newest
    till.sell(3)
    till.sender = bridges.start("n3", "sql", "keep", new, "--send-only", prefix=WITHOUT_PRIVILEGES)
    till.wait_for_copy()
    assert till.sender.stop() == 0
    till.sender.start()
    till.go_on()
    assert till.saved() == []
    assert bridges.start(bridges.site, "sql", "keep", old, "--send-only").process.wait(TIMEOUT_S) == 6


@pytest.mark.long
def test_a_recovered_file_has_the_latest_journal_mode(bridges):
    """No checksum covers the mode, so it must also survive a new image that shares its first chunk."""
    till, new = Till(bridges), bridges.directory / "new.db"
    write(
        till.path,
        "CREATE TABLE picture AS SELECT zeroblob(2000000); CREATE TABLE log AS SELECT zeroblob(3000000) a",
    )
    till.wait_for_copy()
    write(till.path, "PRAGMA journal_mode=WAL; UPDATE log SET a = randomblob(3000000)")
    till.wait_for_copy()
    assert bridges.command("sql", "recover", "-k", bridges.keyspace, "--to", new, node="n2").returncode == 0
    assert rows(new, "PRAGMA journal_mode") == [("wal",)]


@pytest.mark.long
def test_a_file_with_page_checksums_is_refused(bridges):
    """The checksum VFS reserves the last eight bytes of each page, and would reject the header of a copy."""
    path = bridges.directory / "n1/till.db"
    with closing(sqlite3.connect(path)) as database:
        database.execute("PRAGMA user_version=1")
    page = bytearray(path.read_bytes())
    page[20], page[105:107] = 8, (len(page) - 8).to_bytes(2)
    path.write_bytes(page)
    write(path, SCHEMA)
    with path.open("r+b") as file:
        file.seek(len(page) - 8)
        file.write(b"checksum")
    result = bridges.command("sql", "keep", path, "-k", bridges.keyspace, "--send-only")
    assert result.returncode == 6 and "checksum VFS" in result.stderr
