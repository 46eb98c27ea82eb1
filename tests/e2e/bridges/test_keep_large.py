"""Tests of `sql keep` with files that have a base image. Most of them lower the size from which a file gets one."""

import json
import shutil
import sqlite3
import zlib
from contextlib import closing
from random import Random

import pytest

from peernode.bridges.sql_keep.shared import base_image, page_patch
from peernode.bridges.sql_keep.shared.database import SqliteFile
from peernode.bridges.sql_keep.shared.page_checksums import PageChecksums
from peernode.bridges.sql_keep.shared.page_fetcher import PageFetcher
from peernode.bridges.sql_keep.shared.page_patch import PagePatch
from peernode.bridges.sql_keep.shared.page_store import PageStore
from peernode.client.blobs import Blobs, split_value
from peernode.limits import BASE_IMAGE_FILE_BYTES_MIN

from ...waiting import wait_until
from ..harness.full_disk import small_disk
from .keep import flag_file, saved, statuses, write
from .large_databases import ROW_BYTES, create, insert, start, wait_for_equal
from .mutants import SMALL_CHUNK_BYTES
from .running import TIMEOUT_S, BridgeProcess, repeating, wait_for_value


def wait_for_progress(bridges, name, activity):
    """Return the status of a bridge once it holds the transfer `activity` halfway."""

    def halfway():
        it = statuses(bridges, name, TIMEOUT_S).get(name, {})
        return it.get("activity") == activity and it["bytes_done"] >= it["bytes_remaining"] > 0 and it

    return wait_until(halfway, TIMEOUT_S, f"{activity} on {name}")


def key_kinds(node, bridges):
    return {it.key.partition(b"/")[0].decode() for it in node.scan(keyspace=bridges.keyspace)} - {
        "head",
        "owner",
        "journal",
    }


@pytest.mark.long
def test_a_first_copy_reports_progress_and_appears_only_when_complete(bridges):
    """Both ends report progress. A standby that is killed halfway takes over only with the whole file."""
    one, two, _ = create(bridges, BASE_IMAGE_FILE_BYTES_MIN // ROW_BYTES)
    with flag_file("hold-receiving"):
        with flag_file("hold-storing"):
            writer, standby = (start(bridges, it, "holds_transfers") for it in (one, two))
            assert not wait_for_progress(bridges, "n1", "storing")["equal"]
            write(one, "UPDATE t SET n = 1 WHERE id IN (1, 4000)")
        status = wait_for_progress(bridges, "n2", "receiving")
        assert (status["bytes_done"] + status["bytes_remaining"], status["equal"]) == (
            one.stat().st_size,
            False,
        )
        wait_until(lambda: "receiving: " in bridges.command("sql", "status").stdout)
        assert writer.stop() == 0
        standby.kill()
        assert (two.exists(), "n2 writes" in standby.output) == (False, False)
    standby.start()
    standby.wait_for_output("n2 writes")
    wait_for_equal(bridges, one, two)
    assert not two.with_name("app.db-incoming").exists()
    with bridges.cluster.connect("n2", timeout_s=TIMEOUT_S) as node:
        wait_for_value(lambda: key_kinds(node, bridges), {"base", "log"})

    assert bridges.command("sql", "verify", one).returncode == 0
    with closing(SqliteFile(one)) as handed_over:
        handed_over.set_read_only(False)
    write(one, "UPDATE t SET n = 1 WHERE id = 2000")
    difference, _ = json.loads(bridges.command("sql", "verify", one, "--json").stdout)["differences"]
    assert difference["why"].startswith("1 of ")


@pytest.mark.long
def test_large_transactions_share_chunks_and_reach_open_readers(bridges):
    """A bulk load and a VACUUM bypass the log. A reader keeps its snapshot, and a small file gets page keys again."""
    one, two, _ = create(bridges, 500)
    with bridges.cluster.connect("n1", timeout_s=TIMEOUT_S) as node, closing(sqlite3.connect(two)) as reader:

        def chunks():
            ref, _ = split_value(node.get("base", keyspace=bridges.keyspace, level="quorum").value)
            return set(Blobs(node, bridges.keyspace).chunks(ref))

        for path in (one, two):
            start(bridges, path, "small_bases")
        wait_for_equal(bridges, one, two)
        before = chunks()
        reader.execute("BEGIN")
        assert reader.execute("SELECT count(*) FROM t").fetchall() == [(500,)]
        write(one, insert(200))
        wait_for_equal(bridges, one, two)
        assert 0 < len(before - chunks()) <= 2 < len(before)
        reader.execute("PRAGMA shrink_memory")
        assert reader.execute("SELECT count(*) FROM t").fetchall() == [(500,)]
        reader.rollback()

        write(one, "DELETE FROM t WHERE id = 1; VACUUM")
        wait_for_equal(bridges, one, two)
        assert reader.execute("SELECT count(*) FROM t").fetchall() == [(699,)]
        wait_for_value(lambda: key_kinds(node, bridges), {"base"})

        write(one, "DELETE FROM t WHERE id > 5; VACUUM")
        wait_for_value(lambda: key_kinds(node, bridges) - {"log"}, {"page"})
        wait_for_equal(bridges, one, two)
    assert bridges.command("sql", "verify", two).returncode == 0
    assert saved(bridges.directory) == []


@pytest.mark.long
def test_base_images_are_built_while_the_application_writes(bridges):
    """Page keys give way to an image, which is then renewed. A stale standby and a new one get the right file."""
    one, two, three = create(bridges, 200)
    first, standby = start(bridges, one), start(bridges, two, "small_bases")
    wait_for_equal(bridges, one, two)
    assert (standby.stop(), first.stop()) == (0, 0)
    start(bridges, one, "small_bases").wait_for_output("n1 writes")
    with bridges.cluster.connect("n1", timeout_s=TIMEOUT_S) as node:
        store, generations = PageStore(node, bridges.keyspace), {0}
        update = (
            "UPDATE t SET n = n + 1 WHERE id IN (SELECT id FROM t WHERE id % 8 = 0 ORDER BY random() LIMIT 4)"
        )
        with repeating(lambda: write(one, update), pause_s=0.01):
            wait_until(lambda: generations.add(store.head().generation) or len(generations) > 2, TIMEOUT_S)
        wait_until(lambda: "page" not in key_kinds(node, bridges), TIMEOUT_S)
    wait_for_equal(bridges, one, one)
    # A first copy of an earlier version would be followed by a commit to the WAL.
    with bridges.cluster.connect("n3", timeout_s=TIMEOUT_S) as node:
        store = PageStore(node, bridges.keyspace)
        wait_for_value(lambda: store.head().total, store.head(quorum=True).total)
    standby.start()
    start(bridges, three, "small_bases", "no_wal_commits")
    for path in (two, three):
        wait_for_equal(bridges, one, path)
    assert saved(bridges.directory) == []


def test_a_standby_without_space_says_so_and_writes_nothing(bridges):
    """A first copy that would nearly fill the disk does not begin."""
    one, two, _ = create(bridges, 100)
    two.parent.rmdir()
    with small_disk(two.parent), closing(bridges):
        _, standby = (start(bridges, it, "small_bases") for it in (one, two))
        standby.wait_for_output(f"of free space in {two.parent}")
        assert [it.name for it in two.parent.iterdir()] == ["app.db-peernode.lock"]


@pytest.fixture
def store(bridges, monkeypatch):
    """The page store of n1, whose writer has published a base image with small chunks."""
    monkeypatch.setattr(base_image, "CHUNK_BYTES", SMALL_CHUNK_BYTES)
    start(bridges, create(bridges, 100)[0], "small_bases")
    with bridges.cluster.connect("n1", timeout_s=TIMEOUT_S) as node:
        store = PageStore(node, bridges.keyspace)
        wait_until(lambda: (head := store.head()) and store.base(head), TIMEOUT_S)
        yield store


def test_a_slow_standby_gets_the_version_that_it_has_fetched(bridges, store):
    """An image that is replaced during the fetch is still used, or a long bulk load would starve the standby."""
    first = store.head()

    def replace_image(transfer):
        if transfer.bytes_done and store.head().generation == first.generation:
            write(bridges.directory / "n1/app.db", insert(50))
            wait_until(lambda: store.head().generation != first.generation, TIMEOUT_S)

    with (
        PagePatch(PageChecksums(), bridges.directory / "n2/app.db") as patch,
        PageFetcher(store, patch, replace_image) as fetcher,
    ):
        assert wait_until(fetcher.fetch, TIMEOUT_S).total == first.total
        assert wait_until(fetcher.fetch, TIMEOUT_S).total == store.head().total != first.total


def test_a_fetch_stops_when_another_program_takes_the_space(store, tmp_path, monkeypatch):
    """The daemon often receives the same chunks on the same disk, so one check at the start is not enough."""
    monkeypatch.setattr(page_patch, "KEPT_FILE_FREE_BYTES_MIN", 1 << 20)
    disk = tmp_path / "disk"

    def take_space(transfer):
        if transfer.bytes_done:
            (disk / "other").write_bytes(bytes(900 << 10))

    with (
        small_disk(disk),
        PagePatch(PageChecksums(), disk / "app.db") as patch,
        PageFetcher(store, patch, take_space) as fetcher,
    ):
        with pytest.raises(OSError, match="of free space"):
            while fetcher.fetch() is None:
                assert fetcher.base_error
        assert shutil.disk_usage(disk).free >= 1 << 20


def test_repeated_attempts_spool_the_log_once(tmp_path, monkeypatch):
    """A standby that waits for missing pages reads the log again and again, which must not fill its disk."""
    monkeypatch.setattr(page_patch, "IN_MEMORY_BYTES", 1)
    stored, logged = (Random(seed).randbytes(65536) for seed in range(2))
    with small_disk(tmp_path / "disk"), PagePatch(PageChecksums(), tmp_path / "disk/app.db") as patch:
        patch.load_page(2, zlib.compress(stored))
        for _ in range(40):
            patch.load_log([{3: zlib.compress(logged)}])
        assert (patch.read(2), patch.read(3)) == (stored, logged)


def test_large_changes_use_the_log_while_the_majority_needs_a_witness(daemons, tmp_path, monkeypatch):
    """A witness stores no chunks, so the writer must not wait for an image while the other machine is down."""
    monkeypatch.setenv("PEERNODE_HOME", str(daemons.home))
    a, b = daemons.start("ab")
    daemons("w").start("--seed", a.address, "--witness")
    daemons.await_links()
    path = tmp_path / "app.db"
    write(path, f"CREATE TABLE t (id integer PRIMARY KEY, n, pad); {insert(100)}")
    words = ["sql", "keep", str(path), "--keyspace", "app", "--ttl", "1m"]
    writer = BridgeProcess(tmp_path / "writer.log", "a", words, ("small_bases",))
    try:
        with a.connect() as node:
            store = PageStore(node, "app")
            first = wait_until(lambda: (head := store.head()) and head.generation and head)
            b.kill()
            write(path, insert(50))
            wait_until(lambda: store.head().pages > first.pages)
            assert store.head().generation == first.generation
    finally:
        writer.kill()
