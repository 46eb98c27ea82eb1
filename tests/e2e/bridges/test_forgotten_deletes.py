"""`files` and `sql sync` forget old deletes, and an old copy still brings no deleted file or row back."""

import os
import shutil
import sqlite3
import subprocess
import time
from contextlib import closing

from peernode.bridge_reports import REPORTS_KEYSPACE
from peernode.bridges.files.state_db import StateDb
from peernode.bridges.replica_freshness import CATCHING_UP
from peernode.bridges.versions import ItemVersion
from peernode.protocol.keyspaces.definitions import SIBLINGS_KEYSPACE

from ...waiting import wait_until
from ..access.users import add_user
from ..harness.daemons import cut, daemons_in
from .directories import texts, write
from .forgetful_sites import Site, await_files, daemons, site
from .pairs import SqliteFile
from .running import TIMEOUT_S
from .sync import SCHEMA

__all__ = ["daemons", "site"]

OLD_S = 1_000_000_000


def test_old_directories_bring_no_deleted_file_back(site, tmp_path):
    """A directory that was away gives its deleted files up. A copy of it holds them. New files are sent."""
    one, two, copy = (tmp_path / it for it in ("one", "two", "copy"))
    first = {"kept": "kept", "sub/revoked": "key", "again": "first"}
    write(one, first)
    site.start("n1", "files", one)
    site.start("n3", "files", two)
    await_files(two, first)
    shutil.copytree(two, copy)
    n1, n2, n3 = site.daemons.all
    for daemon, *others in ((n3, n1, n2), (n1, n3), (n2, n3)):
        cut(daemon, *others)
    shutil.rmtree(one / "sub")
    (one / "again").unlink()
    write(two, {"offline": "new"})
    site.await_keys(b"kept")
    write(one, {"again": "second"})
    write(tmp_path, {"photo": "old, but new here"})
    os.utime(tmp_path / "photo", (OLD_S, OLD_S))
    (tmp_path / "photo").rename(one / "photo")
    site.await_keys(b"kept", b"again", b"photo")
    site.heal()
    expected = {"kept": "kept", "again": "second", "offline": "new", "photo": "old, but new here"}
    for root in (two, one):
        await_files(root, expected)
    (saved,) = (site.daemons.home / ".files").glob("*.saved")
    assert sorted(texts(saved).values()) == ["first", "key"]

    (copy / "again").unlink()
    write(copy, {"fresh": "new"})
    site.start("n2", "files", copy)
    site.await_log("sub/revoked is skipped: it may be an old copy")
    await_files(one, expected | {"fresh": "new"})
    (copy / "sub/revoked").touch()
    await_files(one, expected | {"fresh": "new", "sub/revoked": "key"})


def test_a_restored_backup_brings_no_deleted_file_back(site, tmp_path):
    """The state has no record of a forgotten delete. The file is held when an archive is extracted over the rest."""
    root = tmp_path / "sites"
    write(root, {"kept": "kept", "revoked": "key"})
    before = set((site.daemons.home / ".files").glob("*.lock"))
    site.start("n1", "files", root)
    site.await_keys(b"kept", b"revoked")
    subprocess.run(["tar", "cf", "backup.tar", "sites"], cwd=tmp_path, check=True)
    (root / "revoked").unlink()
    site.await_keys(b"kept")
    write(root, {"later": "new"})
    site.await_keys(b"kept", b"later")
    site.stop_bridges()
    (lock,) = set((site.daemons.home / ".files").glob("*.lock")) - before
    with closing(StateDb(lock.with_suffix(""))) as state:
        assert not state.had_content(b"revoked")
        assert b"revoked" not in state.records
    subprocess.run(["tar", "xf", "backup.tar"], cwd=tmp_path, check=True)
    site.start("n1", "files", root)
    site.await_log("revoked is skipped: it may be an old copy")
    site.await_keys(b"kept", b"later")


def test_a_backup_that_is_copied_over_the_files_brings_none_back(site, tmp_path):
    """Like `rsync -a`, the copy changes only the missing file and its directory's time. A rename is no restore."""
    root = tmp_path / "sites"
    write(root, {"kept": "kept", "old/name": "kept", "revoked": "key", "sub/revoked": "key"})
    site.start("n1", "files", root)
    site.await_keys(b"kept", b"old", b"old/name", b"revoked", b"sub", b"sub/revoked")
    shutil.copytree(root, tmp_path / "backup")
    (root / "revoked").unlink()
    (root / "sub/revoked").unlink()
    site.await_keys(b"kept", b"old", b"old/name", b"sub")
    for path in ("sub/revoked", "revoked"):
        shutil.copy2(tmp_path / "backup" / path, root / path)
        shutil.copystat((tmp_path / "backup" / path).parent, (root / path).parent)
        site.await_log(f" {path} is skipped: it may be an old copy")
        if path == "sub/revoked":
            (root / "old").rename(root / "new")
            site.await_keys(b"kept", b"new", b"new/name", b"sub")
    site.await_keys(b"kept", b"new", b"new/name", b"sub")
    assert site.count_in_log("sub looks like a restored backup") == 1


def test_a_user_who_may_only_read_the_files_follows_forgotten_deletes(site, tmp_path):
    """Such a user may not ask whether the daemon is catching up."""
    one, two, password = (tmp_path / it for it in ("one", "two", "password"))
    write(one, {"kept": "kept", "revoked": "key"})
    site.start("n1", "files", one)
    site.await_keys(b"kept", b"revoked")
    password.touch(0o600)
    password.write_text(add_user(site.node, "reader", f"read --keyspace {site.keyspace}"))
    site.start("n1", "files", two, "--receive-only", PEERNODE_PASSWORD_FILE=str(password))
    await_files(two, {"kept": "kept", "revoked": "key"})
    (one / "revoked").unlink()
    site.await_keys(b"kept")
    write(one, {"later": "new"})
    await_files(two, {"kept": "kept", "later": "new"})


def test_bridges_draw_no_conclusion_from_what_a_restored_daemon_lacks(tmp_path):
    """The daemon may have the horizon before a live file or row, or get it only after an old copy was sent.

    Once it has caught up, it still lacks the writes that no other member got. No delete can have replaced those.
    """
    with daemons_in(tmp_path / "home") as made:
        made.home.mkdir()
        n1, n2 = made.start(["n1", "n2"], may_be_cut=True)
        with closing(Site(made)) as site:
            site.node.create_keyspace(site.keyspace, "manual")
            # A restored daemon refuses writes to undefined keyspaces, so a bridge could wait at its report instead.
            site.node.create_keyspace(REPORTS_KEYSPACE)
            n2.terminate()
            n1.terminate()
            shutil.copytree(n1.directory, tmp_path / "data")
            n1.start()
            root, database = tmp_path / "one", SqliteFile(tmp_path / "one.db")
            dump = SqliteFile(tmp_path / "dump.db")
            write(root, {"live": "kept"})
            write(tmp_path / "copy", {"revoked": "key"})
            for file, marks in ((database, {"live": "1"}), (dump, {"revoked": "2"})):
                file.script(SCHEMA)
                file.put(**marks)
            lines = ("files", root), ("sql", "sync", database.path, "--table", "item")
            for line in lines:
                site.start("n1", *line)
            site.await_keys(b"live", b'["item","live"]')
            database.has(live="1")
            site.stop_bridges()
            n1.terminate()
            shutil.rmtree(n1.directory)
            (tmp_path / "data").rename(n1.directory)
            n1.start()

            site.start_until_waiting(CATCHING_UP, "n1", "files", tmp_path / "copy")
            site.start_until_waiting(CATCHING_UP, "n1", "sql", "sync", dump.path, "--table", "item")
            site.stop_bridges()
            horizon = ItemVersion(bytes(8), (), int(time.time() * 1000), "", None)
            for key in ("/forgotten", "/forgotten/item"):
                site.node.put(key, horizon.packed, keyspace=site.keyspace)
            for line in lines:  # `sql sync` is last, because it may repeat its line
                site.start_until_waiting(CATCHING_UP, "n1", *line)
            site.await_keys()
            assert (texts(root), database("SELECT id FROM item")) == ({"live": "kept"}, [("live",)])
            n2.start("--seed", n1.address)
            site.await_keys(b"live", b'["item","live"]')


def test_bridges_take_no_vanished_row_for_a_forgotten_delete(tmp_path):
    """They wait until a member has restored the rows, and `health` says so."""
    with daemons_in(tmp_path / "home") as made:
        made.home.mkdir()
        n1, n2 = made.start(["n1", "n2"], may_be_cut=True)
        with closing(Site(made)) as site:
            root, database = tmp_path / "one", SqliteFile(tmp_path / "one.db")
            write(root, {"live": "kept"})
            database.script(SCHEMA)
            database.put(live="1")
            site.node.create_keyspace(site.keyspace, "manual")
            lines = ("files", root), ("sql", "sync", database.path, "--table", "item")
            for line in lines:
                site.start("n1", *line)
            site.await_keys(b"live", b'["item","live"]')
            database.has(live="1")
            site.stop_bridges()
            horizon = ItemVersion(bytes(8), (), int(time.time() * 1000), "", None)
            for key in ("/forgotten", "/forgotten/item"):
                site.node.put(key, horizon.packed, keyspace=site.keyspace, acks=1)
            wait_until(lambda: site.node.sync_status()["in_sync"])
            n2.terminate()
            n1.terminate()
            with closing(sqlite3.connect(n1.directory / "store.sqlite")) as store, store:
                rows = "keyspace = ? AND instr(value, CAST('live' AS BLOB))"
                assert store.execute(f"DELETE FROM entry WHERE {rows}", (SIBLINGS_KEYSPACE,)).rowcount == 2
            with n1.start().connect() as node:
                wait_until(lambda: "entries are gone" in str(node.health()), what="the report")
                for line in lines:
                    site.stop_bridges()
                    site.start_until_waiting("entries are gone", "n1", *line)
                site.start("n1", *lines[0])
                n2.start("--seed", n1.address)
                wait_until(lambda: "entries are gone" not in str(node.health()), TIMEOUT_S, "the repair")
            site.await_keys(b"live", b'["item","live"]')
            assert (texts(root), database("SELECT id FROM item")) == ({"live": "kept"}, [("live",)])
            assert not site.count_in_log("was deleted in the cluster")


def test_old_databases_bring_no_deleted_row_back(site, tmp_path):
    """A backup gives its deleted rows up, and a dump without the bridge's tables holds them. New rows are sent."""
    one, dump = SqliteFile(tmp_path / "one.db"), SqliteFile(tmp_path / "dump.db")
    for file in (one, dump):
        file.script(SCHEMA)
        file.put(kept="1", revoked="2")
    site.start("n1", "sql", "sync", one.path, "--table", "item")
    site.await_keys(b'["item","kept"]', b'["item","revoked"]')
    one.has(kept="1", revoked="2")
    backup = SqliteFile(one.backup())
    one("DELETE FROM item WHERE id = 'revoked'")
    site.await_keys(b'["item","kept"]')
    one.wait_for_rows("SELECT key FROM _pn_rows", [(b'["item","kept"]',)])

    backup.put(new="3")
    site.start("n2", "sql", "sync", backup.path, "--table", "item")
    for file in (backup, one):
        file.has(kept="1", new="3")
    assert backup("SELECT key, lost LIKE '%\"2\"%' FROM _pn_conflicts") == [(b'["item","revoked"]', 1)]

    site.start("n3", "sql", "sync", dump.path, "--table", "item")
    site.await_log("syncing item")
    dump.wait_for_rows("SELECT key FROM _pn_rows WHERE held LIKE '%old copy%'", [(b'["item","revoked"]',)])
    site.await_keys(b'["item","kept"]', b'["item","new"]')
    dump("UPDATE item SET mark = '4' WHERE id = 'revoked'")
    one.has(kept="1", new="3", revoked="4")
