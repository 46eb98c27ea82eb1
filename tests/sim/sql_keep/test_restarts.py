"""A file has changed while no sender ran. Only exact evidence raises an alarm, and the version before is kept."""

import errno
import sqlite3
from contextlib import closing

import pytest

from peernode.bridges.sql_keep.passive import spool
from peernode.bridges.sql_keep.sender import previous_version
from peernode.bridges.sql_keep.shared.file_comparison import describe_lost_rows
from peernode.bridges.sql_keep.shared.sender_state import write_sidecar

from .conftest import on_member_and_leaf
from .scripts import rename_into_place
from .simulation import PAGE_BYTES, read, simulated

pytestmark = pytest.mark.fast

ORDINARY_WORK = (
    "INSERT INTO sale (item) VALUES (?)",
    "INSERT INTO sale (item) VALUES (?)",
    "UPDATE sale SET item = ? WHERE id = (SELECT max(id) FROM sale)",
    "DELETE FROM sale WHERE id = (SELECT max(id) FROM sale)",
    "DELETE FROM sale",
    "VACUUM",
    "ANALYZE",
)


def fail_for_space(*_):
    raise OSError(errno.ENOSPC, "No space left on device")


def start(simulation, sales=4, size=40):
    for _ in range(sales):
        simulation.shop.write(size=size)
    simulation.end()
    return simulation.shop, read(simulation.shop.path)


@pytest.mark.seeds(100, sample=6, fast=2)
def test_ordinary_work_is_quiet_and_its_previous_version_is_kept(seed):
    """The sender stops at random moments, and its base image is replaced many times."""
    with simulated(seed) as simulation:
        (shop, sent), random, previous = start(simulation), simulation.random, None
        for _ in range(20):
            if is_stopped := random.random() < 0.3:
                shop.kill()
            for statement in "UPDATE mark SET n = n", *random.choices(ORDINARY_WORK, k=2):
                shop.write(statement, random.choice((5, 900, 6000)))
            simulation.end()
            previous, sent = sent if is_stopped else previous, read(shop.path)
            assert not (shop.problems or shop.saved_versions()), "quiet: ordinary work raises an alarm"
            assert shop.previous_version() == previous, "previous: it is another version"


def test_a_start_writes_no_page_and_a_new_image_only_those_that_differ():
    """The file has 200 pages."""
    with simulated() as simulation:
        shop, before = start(simulation, 5, 40 * PAGE_BYTES)
        shop.kill()
        shop.write(size=5)
        simulation.end()
        assert sum(path.lstat().st_size for path in shop.files.directory.iterdir()) < 5 * PAGE_BYTES
        shop.write(size=400 * PAGE_BYTES)
        simulation.end()
        assert (shop.files.directory / "previous.pages").stat().st_size < 5 * PAGE_BYTES
        assert shop.previous_version() == before


def test_a_full_disk_costs_only_the_previous_version(monkeypatch):
    """The sender goes on without an alarm."""
    monkeypatch.setattr(previous_version, "check_room", fail_for_space)
    with simulated() as simulation:
        shop, _ = start(simulation)
        shop.kill()
        shop.write(size=30_000)
        simulation.end()
        assert (shop.problems, shop.previous_version()) == ([], None)


@on_member_and_leaf
def test_a_replaced_version_stays_in_the_cluster_until_it_can_be_saved():
    """The new file is sent meanwhile."""
    with simulated() as simulation:
        shop, before = start(simulation)
        rename_into_place(shop, shop.backup())
        shop.write("DELETE FROM sale")
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(spool, "check_room", lambda _, size, __: size and fail_for_space())
            patch.setattr(spool.recent_pages, "RECENT_BYTES_MAX", 1 << 20)
            patch.setattr("peernode.bridges.sql_keep.sender.stored_versions.check_room", fail_for_space)
            simulation.settle()
            simulation.check_copies(read(shop.path))
            assert "until it can be saved" in str(shop.problems)
        simulation.end()
        assert shop.saved_versions() == [before]


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_recovered_file_is_judged_by_the_version_that_it_came_from(is_replaced):
    """Its application deletes all sales, or starts afresh, before its sender first starts."""
    with simulated() as simulation:
        (shop, before), new = start(simulation, size=900), simulation.add_shop("new")
        shop.kill()
        simulation.sync()
        simulation.may_go_back = True
        assert new.recover()
        if is_replaced:
            new.path.unlink()
        new.write("DELETE FROM sale")
        simulation.end(new)
        assert (new.saved_versions(), len(new.problems)) == ([before], is_replaced)
        assert is_replaced or new.previous_version() == before


def test_a_state_next_to_the_file_notices_another_inode():
    """Its format has no place for the inode."""
    with simulated() as simulation:
        shop, _ = start(simulation)
        shop.kill()
        write_sidecar(shop.path, shop.files.load())
        shop.files.forget()
        shop._is_recovered = True
        _, before = start(simulation)
        rename_into_place(shop, shop.backup())
        shop.write()
        simulation.end()
        assert (shop.saved_versions(), shop.problems) == ([before], [])


LOSSES = {
    "DELETE FROM sale WHERE rowid > 2": "",
    "DELETE FROM sale WHERE rowid > 1": "the table sale has 1 rows instead of 4",
    "DROP TABLE sale": "the table sale has 0 rows instead of 4",
    "ALTER TABLE sale RENAME TO receipt": "",
    "ALTER TABLE sale RENAME TO receipt; ALTER TABLE receipt ADD note": "",
    "CREATE TABLE log AS SELECT 2 FROM sale; DROP TABLE sale": "the table sale has 0 rows instead of 4",
    "INSERT INTO words (words) VALUES ('optimize')": "",
    "DELETE FROM sqlite_stat1": "",
}


@pytest.mark.parametrize("change", LOSSES)
def test_only_the_loss_of_most_of_an_applications_rows_is_described(tmp_path, change):
    """A migration may rename a table, and SQLite's own tables may shrink."""
    common = "CREATE TABLE sale (a); CREATE VIRTUAL TABLE words USING fts5 (a);"
    common += "INSERT INTO sale VALUES (1); INSERT INTO words VALUES ('a');" * 4 + "ANALYZE;"
    for name, script in ("old", common), ("new", common + change):
        with closing(sqlite3.connect(tmp_path / name)) as database:
            database.executescript(f"PRAGMA synchronous=OFF; {script}")
    assert describe_lost_rows(tmp_path / "new", tmp_path / "old") == LOSSES[change]
