"""A sender notices writes to its file that bypass SQLite and do not truncate it."""

import os
import sqlite3
from contextlib import closing

import pytest

from peernode.bridges.file_times import is_recent
from peernode.bridges.sql_keep.passive import reader
from peernode.bridges.sql_keep.passive.open_database import OpenDatabase
from peernode.bridges.sql_keep.passive.reader import PassiveFile

from ....sim.mutation import caught_by, mutants_of, noop, scripts_of, wrap
from ....waiting import wait_until
from .application import REPRICE, SALE, Application, transaction
from .scripted_files import WAL, scripted

pytestmark = pytest.mark.fast


def damage(scene):
    with scene.path.open("r+b") as file:
        os.pwrite(file.fileno(), b"damage", 20 * 4096 + 4000)


def expect_suspicion(scene):
    scene.file.audit()
    wait_until(lambda: scene.file.await_snapshot(0))
    assert scene.file.is_suspect, "noticed: a change without SQLite counts as a commit"


@scripted(f"{WAL}; {SALE}")
def damage_beside_a_wal(scene):
    """Like a fault of the disk, it leaves the modification time as it was."""
    scene.expect_current()
    before = scene.path.stat()
    damage(scene)
    os.utime(scene.path, ns=(before.st_atime_ns, before.st_mtime_ns))
    expect_suspicion(scene)


def restore_in_place(scene, since_backup, afterwards="", prepare=noop):
    """Write a backup over the open database as `dd conv=notrunc` does, and expect suspicion without an audit."""
    backup = scene.path.read_bytes()
    scene.app.run(f"{transaction('UPDATE sale SET cents = 0 WHERE id = 700')}; {since_backup}")
    scene.expect_current()
    prepare()
    scene.look()
    with scene.path.open("r+b") as file:
        file.write(backup)
    if afterwards:
        scene.app.run(afterwards)
    wait_until(lambda: scene.file.await_snapshot(0))
    assert scene.file.is_suspect, "noticed: the WAL is followed on top of a restored backup"


@scripted(WAL)
def restored_beside_a_wal(scene):
    """The reader has never seen a change of the page in which the backup differs."""
    restore_in_place(scene, f"PRAGMA wal_checkpoint; {SALE}")


@scripted(WAL)
def restored_before_a_reset(scene):
    """The WAL has every page in which the backup differs, until the next commit resets it."""
    restore_in_place(scene, "PRAGMA wal_checkpoint", "PRAGMA user_version=1")


@scripted(WAL)
def restored_beside_an_empty_wal(scene):
    restore_in_place(scene, "PRAGMA wal_checkpoint(TRUNCATE)")


@scripted(WAL)
def restored_before_the_first_commit_in_a_wal(scene):
    restore_in_place(scene, "PRAGMA wal_checkpoint(TRUNCATE)", "PRAGMA user_version=1")


@scripted(WAL)
def restored_beside_a_connection_that_has_only_read(scene):
    """Its WAL has no salt yet."""

    def reconnect():
        scene.app.disconnect()
        scene.app.open(scene.path, "SELECT count(*) FROM sale")
        wait_until(lambda: not is_recent(scene.path.with_name("till.db-wal").stat().st_mtime_ns))

    restore_in_place(scene, "", prepare=reconnect)


@scripted(WAL)
def commits_between_connections_that_have_only_read(scene):
    """The file changes between two WAL indexes that look alike."""
    for _ in range(3):
        scene.app.run(SALE)
        scene.app.disconnect()
        scene.app.open(scene.path, "SELECT count(*) FROM sale")
        scene.expect_current()


@scripted(f"{WAL}; {SALE}")
def connections_within_a_poll(scene):
    """The reader has opened an index that is then deleted, and the checkpoint of the next WAL changes the file."""
    scene.app.run("PRAGMA wal_checkpoint")
    scene.expect_current()
    scripts = [SALE]

    def reconnect(read, *arguments):
        if scripts:
            scene.app.disconnect()
            scene.app.open(scene.path, f"{scripts.pop()}; PRAGMA wal_checkpoint(TRUNCATE)")
        return read(*arguments)

    wrap(scene.patch, OpenDatabase, "_progress_at_rest", reconnect)
    scene.file.refresh()
    scene.expect_current()


@scripted(WAL)
def restored_after_a_crash(scene):
    """Rebuilding the WAL index has left it like that of a running checkpoint."""

    def restart():
        scene.app.kill()
        scene.start().run(SALE)

    restore_in_place(scene, f"PRAGMA wal_checkpoint; {SALE}", prepare=restart)


@scripted(f"{WAL}; {SALE}")
def restored_slowly(scene):
    """No snapshot is taken of the torn file. Each would be saved in turn, and displace the last good version."""
    scene.expect_current()
    scene.patch.setattr(reader, "OVERWRITE_PAUSE_S", 3600)
    damage(scene)
    for _ in range(3):
        assert not scene.file.await_snapshot(0), "committed: a file was read while it was overwritten"


@scripted(f"{WAL}; {SALE}")
def touched_beside_a_wal(scene):
    """The file is scanned again, and has not changed."""
    scene.expect_current()
    scene.path.touch()
    scene.app.run(SALE)
    scene.expect_current()
    scene.app.run(f"{transaction(REPRICE)}; PRAGMA wal_checkpoint")
    scene.expect_current()


@scripted(f"{WAL}; {SALE}")
def equal_counts_of_commits(scene):
    """Each new or rebuilt WAL index counts one commit, like the one before it."""
    for end in Application.kill, Application.disconnect, Application.kill:
        scene.expect_current()
        end(scene.app)
        scene.app = scene.start()
        scene.app.run(f"{SALE}; PRAGMA wal_checkpoint(TRUNCATE)")
    scene.expect_current()


@scripted(f"{WAL}; {SALE}")
def commits_in_another_journal_mode(scene):
    """The database is in WAL mode again at the next poll."""
    for mode in "OFF", "DELETE":
        scene.expect_current()
        for script in f"PRAGMA journal_mode={mode}", f"PRAGMA journal_mode={mode}; {SALE}; {WAL}":
            scene.app.run(script)
            scene.app.disconnect()
            scene.app.open(scene.path)
    scene.expect_current()


@scripted(f"{WAL}; {SALE}")
def unused_connection_beside_a_checkpoint(scene):
    """It opens and closes the file, as a program that overwrites it does."""
    scene.expect_current()
    for mode in "PASSIVE", "TRUNCATE":
        with closing(sqlite3.connect(scene.path)):
            scene.app.run(f"{transaction(REPRICE)}; PRAGMA wal_checkpoint({mode})")
        scene.expect_current()


@caught_by(damage_beside_a_wal, "noticed")
def never_audits(patch):
    """Only the WAL is read."""
    patch.setattr(PassiveFile, "audit", noop)


@caught_by(restored_beside_a_wal, "noticed")
def takes_any_write_for_a_checkpoint(patch):
    """The modification time of a file with a WAL is ignored."""
    patch.setattr(OpenDatabase, "poll_foreign_write", noop)


@caught_by(restored_before_a_reset, "noticed")
def trusts_checkpoints(patch):
    """The pages of a WAL that was reset are assumed to be in the file."""
    patch.setattr(reader, "LAST_CHANGED_PAGES", 0)


@caught_by(restored_slowly, "committed")
def reads_amid_an_overwrite(patch):
    """The file is scanned as soon as one page differs."""
    patch.setattr(PassiveFile, "_await_end_of_overwrite", noop)


MUTANTS = mutants_of(__name__)
OTHERS = (
    restored_beside_an_empty_wal,
    restored_before_the_first_commit_in_a_wal,
    restored_beside_a_connection_that_has_only_read,
    commits_between_connections_that_have_only_read,
    connections_within_a_poll,
    restored_after_a_crash,
    touched_beside_a_wal,
    equal_counts_of_commits,
    commits_in_another_journal_mode,
    unused_connection_beside_a_checkpoint,
)
SCRIPTS = [*scripts_of(MUTANTS), *OTHERS]


@pytest.mark.slow
@pytest.mark.parametrize("script", SCRIPTS, ids=lambda it: it.__name__)
def test_script(script):
    """The file is suspect if, and only if, something other than a transaction has changed it."""
    script()


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant fails the check that is meant to catch it."""
    mutant.assert_caught()
