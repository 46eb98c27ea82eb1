"""A broken catch-up or a power cut brings no deleted file or row back."""

import os
import shutil
import signal
from contextlib import closing
from pathlib import Path

import pytest

from ...soak.store_growth import tombstone_gc_prefix
from ...waiting import wait_until
from ..bridges.directories import texts, write
from ..bridges.forgetful_sites import Site, await_files
from ..bridges.pairs import SqliteFile
from ..bridges.running import TIMEOUT_S
from ..bridges.sync import SCHEMA
from ..harness.daemons import cut
from ..harness.patched_daemon import patched
from ..harness.system_calls import read_calls

pytestmark = pytest.mark.long

NEVER_PURGES = """
from peernode.protocol.kv.conflicts.purge import DeadKeyPurger
DeadKeyPurger.step = lambda *_: True
"""
SENDS_ONE_CHUNK = """
import os
from peernode.protocol.antientropy.sender import SyncSender
def send_next(self, turn, link, send=SyncSender._send_next):
    if not (self._sessions[link].next_index and os.path.exists({flag!r})):
        send(self, turn, link)
SyncSender._send_next = send_next
"""
DIES_AFTER_SENDING = """
import os, signal
from peernode.bridges.version_store import VersionStore
def write(self, *arguments, write=VersionStore._write):
    write(self, *arguments)
    os.kill(os.getpid(), signal.SIGKILL)
VersionStore._write = write
"""


def row_key(name):
    return f'["item","{name}"]'.encode()


def test_a_removal_without_its_horizon_is_not_undone(daemons, tmp_path):
    """The catch-up breaks between the two. The bridges wait, send new edits, and resend nothing after a skip."""
    flag = tmp_path / "stall"
    prefix = tombstone_gc_prefix(0, 1.0, NEVER_PURGES + SENDS_ONE_CHUNK.format(flag=str(flag)))
    a, b = daemons("a"), daemons("b")
    for daemon in (a, b):
        daemon.faults.write_text("{}")
    a.start(prefix=prefix)
    b.start("--seed", a.address, prefix=prefix)
    daemons.await_links()
    one, two = tmp_path / "one", tmp_path / "two"
    first, second = SqliteFile(tmp_path / "one.db"), SqliteFile(tmp_path / "two.db")

    def start_bridges(name, root, database):
        site.start(name, "files", root)
        site.start(name, "sql", "sync", database.path, "--table", "item")

    def delete(name, *remaining):
        (one / name).unlink()
        first("DELETE FROM item WHERE id = ?", name)
        site.await_keys(*map(str.encode, remaining), *map(row_key, remaining))

    def await_waiting(reason):
        site.await_log(f"revoked is skipped: {reason}")
        second.wait_for_rows(f"SELECT key FROM _pn_rows WHERE held LIKE '{reason}%'", [(row_key("revoked"),)])

    with closing(Site(daemons)) as site:
        contents = dict.fromkeys(("kept", "later", "revoked"), "1")
        write(one, contents)
        for database in (first, second):
            database.script(SCHEMA)
        first.put(**contents)
        site.node.create_keyspace(site.keyspace, "manual")
        start_bridges("a", one, first)
        start_bridges("b", two, second)
        await_files(two, contents)
        second.has(**contents)
        site.stop_bridges()
        b.terminate()
        start_bridges("a", one, first)
        delete("revoked", "kept", "later")
        site.node.put_many((f"backlog/{number}", os.urandom(40_000)) for number in range(50))
        delete("later", "kept")
        site.stop_bridges()

        flag.touch()
        with b.start("--seed", a.address, prefix=prefix).connect() as node:
            wait_until(lambda: node.get("backlog/0"), TIMEOUT_S, "the first chunk")
            a.kill()
            wait_until(lambda: not node.status()["links"], TIMEOUT_S, "the end of the link")
            start_bridges("b", two, second)
            write(two, {"offline": "2"})
            second.put(offline="2")
            for key in (b"offline", row_key("offline")):
                wait_until(lambda key=key: node.get(key, keyspace=site.keyspace), TIMEOUT_S, "the new edit")
            assert not node.get("revoked", keyspace=site.keyspace)
            await_waiting("this node has received only part of a sync")
            node.call("sync.skip")
            await_waiting("the cluster has probably deleted it")
            assert not any(node.get_many([b"revoked", row_key("revoked")], keyspace=site.keyspace))

        flag.unlink()
        a.start("--seed", b.address, prefix=prefix)
        start_bridges("a", one, first)
        for root, database in ((one, first), (two, second)):
            await_files(root, {"kept": "1", "offline": "2"})
            database.has(kept="1", offline="2")


def test_a_skip_does_not_spread_a_version_whose_delete_is_missing(daemons, tmp_path):
    """A file and a row are deleted, purged and created again. Only their new versions arrive before the skip."""
    flag = tmp_path / "stall"
    prefix = tombstone_gc_prefix(0, 1.0, SENDS_ONE_CHUNK.format(flag=str(flag)))
    a, b = daemons("a"), daemons("b")
    for daemon in (a, b):
        daemon.faults.write_text("{}")
    a.start(prefix=prefix)
    b.start("--seed", a.address, prefix=prefix)
    daemons.await_links()
    one, two = tmp_path / "one", tmp_path / "two"
    first, second = SqliteFile(tmp_path / "one.db"), SqliteFile(tmp_path / "two.db")

    def start_bridges(name, root, database):
        site.start(name, "files", root)
        site.start(name, "sql", "sync", database.path, "--table", "item", "--policy", "first")

    with closing(Site(daemons)) as site:
        # A new version would replace the row of an old one from the same node.
        write(two, {"kept": "kept", "cert": "revoked"})
        for database in (first, second):
            database.script(SCHEMA)
        site.node.create_keyspace(site.keyspace, "manual")
        start_bridges("b", two, second)
        start_bridges("a", one, first)
        await_files(one, {"kept": "kept", "cert": "revoked"})
        site.await_log("syncing item", 2)
        second.put(cert="revoked")
        for database in (first, second):
            database.has(cert="revoked")
        cut(a, b)
        cut(b, a)
        wait_until(lambda: a.state_of("b") != "alive", TIMEOUT_S, "the link to be given up")
        b.terminate()
        (one / "cert").unlink()
        first("DELETE FROM item")
        site.await_keys(b"kept")
        wait_until(lambda: site.node.status()["markers"] == 0, TIMEOUT_S, "the purge")
        # A purge leaves tombstones of the version rows, which `markers` omits. They go before a later delete does.
        version = site.node.call("kv.put", key="/later", value="", keyspace=site.keyspace)["version"]
        site.node.call("kv.delete", key="/later", keyspace=site.keyspace, if_version=version)
        wait_until(lambda: site.node.status()["markers"] == 0, TIMEOUT_S, "the next purge")
        write(one, {"cert": "new"})
        first.put(cert="new")
        site.await_keys(b"kept", b"cert", row_key("cert"))
        site.node.put_many((f"backlog/{number}", os.urandom(40_000)) for number in range(50))
        site.stop_bridges()
        cut(a)
        b.faults.write_text("{}")

        flag.touch()
        with b.start("--seed", a.address, prefix=prefix).connect() as node:
            wait_until(lambda: node.get("backlog/0"), TIMEOUT_S, "the first chunk")
            a.kill()
            wait_until(lambda: not node.status()["links"], TIMEOUT_S, "the end of the link")
            node.call("sync.skip")
            start_bridges("b", two, second)
            second.wait_for_rows("SELECT key FROM _pn_conflicts", [(row_key("cert"),)])
            wait_until(
                lambda: len(texts(two)) > 2 or site.count_in_log("cert is skipped: it may have been deleted"),
                TIMEOUT_S,
                "a decision about the conflict",
            )
            assert texts(two) == {"kept": "kept", "cert": "revoked"}
            second.has(cert="revoked")

        flag.unlink()
        a.start("--seed", b.address, prefix=prefix)
        start_bridges("a", one, first)
        for root, database in ((two, second), (one, first)):
            await_files(root, {"kept": "kept", "cert": "new"})
            database.has(cert="new")


def test_a_bridge_that_is_killed_after_a_send_does_not_repeat_it(daemons, tmp_path):
    """It stays down until the delete is forgotten. It then holds the file or row, and sends what is new."""
    daemons("a").faults.write_text("{}")
    daemons.all[0].start(prefix=tombstone_gc_prefix(0, 1.0))
    one, two = tmp_path / "one", tmp_path / "two"
    first, second = SqliteFile(tmp_path / "one.db"), SqliteFile(tmp_path / "two.db")

    def start_bridges(root, database, prefix=()):
        site.start("a", "files", root, prefix=prefix)
        site.start("a", "sql", "sync", database.path, "--table", "item", prefix=prefix)

    with closing(Site(daemons)) as site:
        write(one, {"kept": "1"})
        for database in (first, second):
            database.script(SCHEMA)
        first.put(kept="1", edited="1")
        site.node.create_keyspace(site.keyspace, "manual")
        start_bridges(one, first)
        start_bridges(two, second, patched(DIES_AFTER_SENDING))
        await_files(two, {"kept": "1"})
        second.has(kept="1", edited="1")
        write(two, {"revoked": "2"})
        second.put(edited="2", revoked="2")
        assert [site.bridges.pop().wait(TIMEOUT_S) for _ in range(2)] == [-signal.SIGKILL] * 2
        await_files(one, {"kept": "1", "revoked": "2"})
        first.has(kept="1", edited="2", revoked="2")
        (one / "revoked").unlink()
        first("DELETE FROM item WHERE id != 'kept'")
        site.await_keys(b"kept", row_key("kept"))

        second.put(offline="3")
        start_bridges(two, second)
        second.wait_for_rows("SELECT count(*) FROM _pn_rows WHERE held LIKE '%interrupted%'", [(2,)])
        site.await_log("revoked is skipped: it may be an old copy")
        first.has(kept="1", offline="3")
        assert texts(one) == {"kept": "1"}
        second("UPDATE item SET mark = mark WHERE id = 'edited'")
        second("DELETE FROM item WHERE id = 'revoked'")
        for database in (first, second):
            database.has(kept="1", offline="3", edited="2")
        second.wait_for_rows("SELECT key FROM _pn_rows WHERE held IS NOT NULL", [])


@pytest.mark.skipif(not shutil.which("strace"), reason="strace is not installed")
def test_a_power_cut_brings_no_deleted_file_back(daemons, tmp_path):
    """The state database loses what it has not synced. It syncs for each batch, and not for each file."""
    daemons.start(["a"], may_be_cut=True)
    one, two, trace = tmp_path / "one", tmp_path / "two", tmp_path / "trace"
    received = {"kept": "kept"} | {f"file{number}": "revoked" for number in range(40)}

    def await_replaced(content):
        def is_replaced():
            return all(content not in it.value for it in site.node.scan(keyspace=site.keyspace))

        wait_until(is_replaced, TIMEOUT_S, f"the changes of the files with {content}")

    with closing(Site(daemons)) as site:
        write(one, dict.fromkeys(received, "first"))
        site.node.create_keyspace(site.keyspace, "manual")
        site.start("a", "files", one)
        site.start("a", "files", two)
        await_files(two, dict.fromkeys(received, "first"))
        site.bridges[-1].terminate()
        site.bridges.pop().wait()
        write(one, received)
        await_replaced(b"first")

        calls = "trace=pwrite64,fsync,fdatasync"
        site.start("a", "files", two, prefix=("strace", "-f", "-y", "-e", calls, "-o", str(trace)))
        await_files(two, received)
        tracer = site.bridges.pop()
        os.kill(int(Path(f"/proc/{tracer.pid}/task/{tracer.pid}/children").read_text()), signal.SIGKILL)
        tracer.wait()
        syncs = lose_unsynced_frames(trace)

        for name in received.keys() - {"kept"}:
            (one / name).unlink()
        await_replaced(b"revoked")
        site.start("a", "files", two)
        write(two, {"last": "last"})
        wait_until(lambda: "last" in texts(one), TIMEOUT_S, "the last file")
        for root in (one, two):
            await_files(root, {"kept": "kept", "last": "last"})
        assert syncs < 10


def lose_unsynced_frames(trace):
    """Cut the WAL of a traced bridge's state database to its size at the last sync. Return the number of syncs."""
    calls = [it for it in read_calls(trace) if "-wal>" in it.text]
    written = synced = 0
    for call in calls:
        if call.name == "pwrite64":
            size, offset = call.text.rpartition(")")[0].split(", ")[-2:]
            written = max(written, int(offset) + int(size))
        else:
            synced = written
    os.truncate(calls[0].text.partition("<")[2].partition(">")[0], synced)
    return sum(it.name != "pwrite64" for it in calls)
