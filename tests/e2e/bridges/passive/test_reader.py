"""A snapshot is always a committed state, wherever the application gets between two reads. Each rule has a mutant."""

import os
import signal
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from peernode.bridges import file_times
from peernode.bridges.sql_keep.passive import reader, recent_pages, wal_reader
from peernode.bridges.sql_keep.passive.file_scan import FileScan
from peernode.bridges.sql_keep.passive.obstacles import NoSnapshot, Obstacle
from peernode.bridges.sql_keep.passive.open_database import OpenDatabase
from peernode.bridges.sql_keep.passive.probes import Stamp
from peernode.bridges.sql_keep.passive.reader import PassiveFile
from peernode.bridges.sql_keep.passive.spool import Spool
from peernode.bridges.sql_keep.passive.wal_reader import WalEndFinder, WalFile
from peernode.bridges.sql_keep.shared.page_collections import PageSet

from ....sim.mutation import caught_by, mutants_of, noop, scripts_of, wrap
from ....waiting import wait_until
from .application import REPRICE, SALE, STATE, insert, transaction
from .scripted_files import WAL, Scene, scripted

pytestmark = pytest.mark.fast

SPILL = f"PRAGMA cache_size=5; BEGIN; {REPRICE}"
LIMITED_CHECKPOINT = """
import resource, signal, sqlite3, sys
database = sqlite3.connect(sys.argv[1])
database.execute("PRAGMA schema_version").fetchall()
signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
resource.setrlimit(resource.RLIMIT_FSIZE, (40960, 40960))
database.execute("PRAGMA wal_checkpoint")
"""


@scripted()
def commit_within_a_scan(scene):
    scene.within_scan(transaction(REPRICE))
    scene.expect(Obstacle.BUSY)
    scene.expect_current()


@scripted()
def open_transaction(scene):
    """Nothing has reached the file yet, so the last commit can be read."""
    scene.app.run(f"BEGIN; {insert(1)}")
    assert scene.look()[0] == 1


@scripted()
def killed_with_spilled_pages(scene):
    scene.app.run(SPILL)
    scene.expect(Obstacle.LOCKED)
    scene.app.kill()
    scene.expect(Obstacle.HOT_JOURNAL)
    scene.app = scene.start()
    scene.expect_current()


@scripted("PRAGMA journal_mode=MEMORY")
def spilled_without_a_journal(scene):
    scene.app.run(SPILL)
    scene.expect(Obstacle.LOCKED)
    scene.app.run("ROLLBACK")
    scene.expect_current()


@scripted("PRAGMA locking_mode=EXCLUSIVE")
def exclusive_lock(scene):
    """The change counter does not move."""
    for _ in range(3):
        scene.app.run(SALE)
        scene.expect_current()


@scripted(f"PRAGMA locking_mode=EXCLUSIVE; {SALE}")
def writes_within_one_tick(scene):
    """Neither the timestamps nor the header show the second commit."""
    scene.patch.setattr(file_times, "time", SimpleNamespace(time_ns=lambda: 7))
    wrap(scene.patch, Stamp, "of", lambda of, file: of(file)._replace(mtime_ns=7, ctime_ns=7, size=1 << 20))
    scene.within_scan(transaction("UPDATE sale SET cents = cents + 1 WHERE id IN (1, 1400)"))
    assert scene.glance() == Obstacle.BUSY, "committed: a file was read right after a write"


@scripted()
def no_wait_for_the_timestamp(scene):
    """A small file can be read between two commits that follow each other within one tick."""
    scene.patch.setattr(Stamp, "is_settled", False)
    for commits in (2, 3):
        scene.app.run(SALE)
        assert scene.glance()[0] == commits


@scripted(f"{WAL}; {SALE}")
def checkpoint_within_a_scan(scene):
    """One scan suffices, although the WAL is also reset meanwhile."""
    scene.within_scan(f"{transaction(REPRICE)}; PRAGMA wal_checkpoint; {SALE}")
    assert scene.look()[0] == 4, "committed: the commits during a scan are missing"
    scene.expect_current()
    assert scene.scans == 1


@scripted(f"{WAL}; {transaction(REPRICE)}")
def reset_with_an_unread_tail(scene):
    """The file is scanned again only if the frames before a reset are gone."""
    scene.expect_current()
    scene.app.run(f"{transaction(insert(90))}; PRAGMA wal_checkpoint; {SALE}")
    scene.expect_current()
    assert scene.scans == 1
    scene.app.run(f"{transaction(insert(90))}; PRAGMA wal_checkpoint(TRUNCATE); {SALE}")
    scene.expect_current()


@scripted(f"{WAL}; {SALE}")
def reset_after_a_rebuilt_index(scene):
    """A crash restarts the count of commits, which then matches by chance."""
    scene.expect_current()
    scene.app.run(transaction("UPDATE sale SET cents = 0 WHERE id = 700"))
    scene.app.kill()
    scene.app = scene.start()
    scene.app.run(f"{SALE}; PRAGMA wal_checkpoint; {transaction(insert(400))}")
    scene.expect_current()


@scripted(f"{WAL}; {SALE}")
def lock_lost_by_a_copy(scene):
    """The application reads its own open file, and closing that descriptor releases its lock."""
    scene.expect_current()
    scene.app.call("read", str(scene.path))
    scene.app.run(SALE)
    scene.expect_current()


@scripted(f"{WAL}; {SALE}; PRAGMA wal_checkpoint")
def replaced_under_a_connection(scene):
    scene.expect_current()
    scene.app.run(f"VACUUM INTO '{scene.path}.new'")
    Path(f"{scene.path}.new").rename(scene.path)
    scene.app.run(SALE)
    scene.expect(Obstacle.FOREIGN_WAL)


@scripted()
def lock_directory_of_the_application(scene):
    """It is no lock of SQLite if two commits have happened under it."""
    scene.patch.setattr(file_times, "COARSE_SETTLE_NS", 0)
    Path(f"{scene.path}.lock").mkdir()
    wait_until(lambda: not file_times.is_recent(Path(f"{scene.path}.lock").stat().st_ctime_ns))
    scene.expect(Obstacle.LOCKED)
    scene.app.run(f"{SALE}; {SALE}")
    scene.expect_current()


@scripted()
def exclusive_lock_without_a_write(scene):
    scene.expect_current()
    scene.app.run("PRAGMA locking_mode=EXCLUSIVE; BEGIN EXCLUSIVE; COMMIT")
    scene.expect_current()


@scripted(f"{WAL}; {SALE}")
def reset_while_frames_are_read(scene):
    scene.expect_current()
    scene.app.run(transaction(insert(90)))
    scripts = [f"PRAGMA wal_checkpoint; {transaction(REPRICE)}"]
    wrap(
        scene.patch,
        WalFile,
        "page",
        lambda page, *it: (scripts and scene.app.run(scripts.pop()), page(*it))[1],
    )
    scene.look()
    scene.expect_current()


@scripted(f"{WAL}; {SALE}")
def writer_killed_before_the_index(scene):
    """The frames of its commit are whole, but the remaining connection will overwrite them."""
    with Path(f"{scene.path}-shm").open("r+b", buffering=0) as index:
        before, writer = index.read(96), scene.start()
        writer.run(SALE)
        writer.kill()
        os.pwrite(index.fileno(), before, 0)
    scene.expect_current()


@scripted(f"{WAL}; {SALE}; {SPILL}")
def wal_after_a_crash(scene):
    scene.app.kill()
    assert scene.look()[0] == 2, "committed: the last commit in the WAL is missing"


def hide_wal(scene):
    """Open the file by a name in another directory, as a container does that mounts only the file."""
    (inside := scene.path.with_name("container")).mkdir()
    os.link(scene.path, inside / "till.db")
    scene.app = scene.start(inside / "till.db")
    scene.app.run(transaction(REPRICE))


@scripted(WAL)
def hidden_wal(scene):
    scene.app.disconnect()
    hide_wal(scene)
    scene.expect(Obstacle.HIDDEN_WAL)
    scene.app.disconnect()
    assert scene.look()[0] == 2


@scripted(f"{WAL}; {SALE}")
def reader_that_may_not_write_the_index(scene):
    """It locks the file like a connection in a container, and keeps the writers from removing their WAL."""
    scene.app.kill()
    report = scene.start(query="mode=ro&readonly_shm=1")
    report.run(STATE)
    assert (found := scene.look()) == tuple(report.run(STATE)[0][:2]), f"committed: {found} beside a reader"
    (writer := scene.start()).run(SALE)
    writer.disconnect()
    assert scene.look()[0] == found[0] + 1
    hide_wal(scene)
    scene.app.run("PRAGMA wal_checkpoint")
    scene.expect(Obstacle.HIDDEN_WAL)


@scripted(f"{WAL}; {SALE}")
def outdated_wal(scene):
    """A crash has left a WAL, and a container has since written the file with its own."""
    scene.app.kill()
    os.utime(f"{scene.path}-wal", (1, 1))
    hide_wal(scene)
    scene.app.disconnect()
    scene.expect(Obstacle.FOREIGN_WAL)
    Path(f"{scene.path}-wal").unlink()
    assert scene.look()[0] == 2


@scripted(f"{WAL}; {SALE}; PRAGMA wal_checkpoint")
def checkpointed_wal_after_a_crash(scene):
    scene.app.kill()
    os.utime(f"{scene.path}-wal", (1, 1))
    assert scene.look()[0] == 2


@scripted(f"{WAL}; {transaction(REPRICE)}")
def killed_in_a_late_checkpoint(scene):
    """A limit on the size of its files stops the checkpoint after a few pages."""
    scene.app.kill()
    line = sys.executable, "-S", "-c", LIMITED_CHECKPOINT, scene.path
    assert subprocess.run(line, check=False).returncode == -signal.SIGXFSZ
    os.utime(f"{scene.path}-wal", (1, 1))
    assert (found := scene.look()) != Obstacle.FOREIGN_WAL and found[0] == 2


@scripted(f"{WAL}; {SALE}")
def outdated_wal_after_a_recovery(scene):
    """Rebuilding the index has left it like that of an interrupted checkpoint."""
    scene.app.kill()
    scene.app = scene.start()
    scene.app.run(STATE)
    scene.app.kill()
    os.utime(f"{scene.path}-wal", (1, 1))
    hide_wal(scene)
    scene.app.disconnect()
    scene.expect(Obstacle.FOREIGN_WAL)


@scripted()
def overwritten_pages(scene):
    """A page that is not in memory is read again, and never in a later version."""
    scene.patch.setattr(recent_pages, "RECENT_BYTES_MAX", 8192)
    scene.expect_current()
    with closing(Spool(scene.file, scene.path.with_name("spool"))) as spool:
        pages, content = PageSet(range(2, scene.file.page_count + 1)), scene.path.read_bytes()
        scene.app.run(transaction("UPDATE sale SET cents = 0 WHERE id = 700"))
        try:
            spool.hold(pages)
        except NoSnapshot:
            scene.expect_current()
            content = scene.path.read_bytes()
        assert b"".join(map(spool.hold(pages), pages)) == content[4096:], "committed: a page is too new"


@caught_by(commit_within_a_scan, "committed")
@caught_by(checkpoint_within_a_scan, "committed")
def never_validates_a_scan(patch):
    """A scan counts whatever has happened meanwhile."""
    wrap(patch, FileScan, "run", lambda run, it, file, _, *others: run(it, file, noop, *others))


@caught_by(killed_with_spilled_pages, "committed")
def ignores_the_journal(patch):
    """A hot journal does not keep the file from being read."""
    patch.setattr(OpenDatabase, "_check_journal", noop)


@caught_by(spilled_without_a_journal, "committed")
def ignores_the_lock(patch):
    """Only a journal file shows a writer."""
    patch.setattr(OpenDatabase, "_check_lock", noop)


@caught_by(writes_within_one_tick, "committed")
def trusts_a_new_timestamp(patch):
    """One scan suffices right after a write."""
    patch.setattr(Stamp, "is_settled", True)


@caught_by(reset_after_a_rebuilt_index, "committed")
def trusts_the_count_of_commits(patch):
    """The frames before a reset count as read if the number of commits is right."""
    patch.setattr(WalFile, "has_tail", lambda *_: True)


@caught_by(reset_with_an_unread_tail, "committed")
def assumes_that_the_tail_survives(patch):
    """The frames that are left after a reset count as all."""
    trusts_the_count_of_commits(patch)
    patch.setattr(wal_reader, "_commits_between", lambda *_: pytest.approx(0, abs=1000))


@caught_by(replaced_under_a_connection, "committed")
def uses_any_index(patch):
    """The WAL of a file that was replaced is applied to its successor."""
    patch.setattr(WalEndFinder, "owns_index", property(lambda _: True, noop), raising=False)


@caught_by(reset_while_frames_are_read, "committed")
def does_not_look_for_a_reset(patch):
    """Frames count even if they were overwritten while they were read."""
    patch.setattr(WalFile, "has_frame", lambda *_: True)


@caught_by(writer_killed_before_the_index, "committed")
def ignores_the_index(patch):
    """Checksums decide which frames are committed, also while there are connections."""
    patch.setattr(WalEndFinder, "find", lambda it, wal: it._recover(wal))


@caught_by(wal_after_a_crash, "committed")
@caught_by(hidden_wal, "committed")
def needs_no_wal(patch):
    """The file counts as whole by itself."""
    patch.setattr(WalEndFinder, "find", noop)


@caught_by(outdated_wal, "committed")
def applies_any_wal(patch):
    """An unused WAL is applied to a file that was written later."""
    patch.setattr(wal_reader, "OUTDATED_NS", 1 << 63)


@caught_by(overwritten_pages, "committed")
def does_not_verify_pages(patch):
    """A page is sent as it is now."""
    patch.setattr(
        PassiveFile, "_read_from_disk", lambda it, number: it.path.read_bytes()[(number - 1) * 4096 :][:4096]
    )


MUTANTS = mutants_of(__name__)
OTHERS = (
    reader_that_may_not_write_the_index,
    no_wait_for_the_timestamp,
    open_transaction,
    checkpointed_wal_after_a_crash,
    killed_in_a_late_checkpoint,
    outdated_wal_after_a_recovery,
    lock_lost_by_a_copy,
    lock_directory_of_the_application,
    exclusive_lock,
    exclusive_lock_without_a_write,
)


@pytest.mark.slow
@pytest.mark.parametrize("script", [*scripts_of(MUTANTS), *OTHERS], ids=lambda it: it.__name__)
def test_script(script):
    """The reader takes the last commit, or says what it waits for."""
    script()


@pytest.mark.parametrize("was_read", [False, True])
@pytest.mark.parametrize("ending", ["checkpoint", "disconnect"])
def test_a_wal_that_is_emptied_after_the_file_was_examined(ending, was_read):
    """The file's earlier state, which the reader has cached, does not pass for the last commit."""

    @scripted(WAL)
    def script(scene):
        def empty_the_wal(find, finder, wal):
            if ending == "checkpoint":
                scene.app.run("PRAGMA wal_checkpoint(TRUNCATE)")
                return find(finder, wal)
            scene.app.disconnect()
            return find(finder, None)

        scene.expect_current()
        scene.app.run(transaction(REPRICE))
        if was_read:
            scene.expect_current()
        with pytest.MonkeyPatch.context() as patch:
            wrap(patch, WalEndFinder, "find", empty_the_wal)
            scene.expect(Obstacle.BUSY)
        scene.app = scene.start()
        scene.expect_current()

    script()


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant fails the check that is meant to catch it."""
    mutant.assert_caught()


@pytest.mark.parametrize("offset", [21, 23, 47])
def test_a_header_that_no_copy_would_accept_is_no_snapshot(monkeypatch, offset):
    """If it were sent, the sender would seem healthy, and the cluster's version could not be recovered."""
    monkeypatch.setattr(reader, "LASTING_S", 0)
    with ExitStack() as stack:
        scene = Scene(stack, monkeypatch, "")
        with scene.path.open("r+b") as file:
            file.seek(offset)
            file.write(b"\x09")
        scene.file.refresh()
        assert scene.file.obstacle == Obstacle.NO_DATABASE
