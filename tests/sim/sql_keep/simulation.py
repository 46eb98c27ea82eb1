"""Runs the real sender, copy and store against the model in nodes.py, and checks what applications see.

| Invariant | Meaning |
|---|---|
| `application` | No write of a sender's application fails, and only that application changes its directory. |
| `whole` | Once a node other than a sender's has held a whole version, one of them always does. |
| `kept` | A state that an office has held stays recoverable, or its loss is reported. See ledger.py. |
| `committed` | A copy, and the version on any node, is a state that an application has committed. |
| `forward` | A copy does not go back to an earlier state of the same file. |
| `bounded` | A sender's rows, tombstones included, stay within a multiple of the file's size. |
| `idle` | A sender whose file does not change writes nothing, and asks nothing. |
| `quiet` | Ordinary work raises no alarm, whenever its sender starts or stops. |
| `previous` | The version before the latest changes that no sender has watched can be recovered. |
| `newest` | When the faults have ended, the copies equal the file of the rightful sender. |
"""

import os
import shutil
import sqlite3
import tempfile
import zlib
from contextlib import closing, contextmanager, nullcontext, suppress
from copy import deepcopy
from pathlib import Path
from random import Random
from types import SimpleNamespace

from pytest import MonkeyPatch

from peernode.bridges.sql_keep import later_versions
from peernode.bridges.sql_keep.copies import recovery, standby
from peernode.bridges.sql_keep.copies.standby import LocalCopy
from peernode.bridges.sql_keep.passive import file_scan, recent_pages
from peernode.bridges.sql_keep.passive.obstacles import NoSnapshot
from peernode.bridges.sql_keep.passive.probes import Stamp
from peernode.bridges.sql_keep.passive.reader import PassiveFile
from peernode.bridges.sql_keep.sender.previous_version import write_previous
from peernode.bridges.sql_keep.sender.sender import Sender
from peernode.bridges.sql_keep.sender.succession import SendingRefused
from peernode.bridges.sql_keep.shared import base_image, sender_reports, sent_format
from peernode.bridges.sql_keep.shared.database import SqliteFile
from peernode.bridges.sql_keep.shared.page_checksums import ROLLBACK_MODE, PageChecksums, with_header
from peernode.bridges.sql_keep.shared.page_fetcher import PageFetcher
from peernode.bridges.sql_keep.shared.page_patch import PagePatch
from peernode.bridges.sql_keep.shared.preconditions import sidecar_path
from peernode.bridges.sql_keep.shared.sender_reports import RecentReports
from peernode.bridges.sql_keep.shared.sender_state import SenderFiles
from peernode.bridges.sql_keep.shared.sent_store import SentStore
from peernode.bridges.sql_keep.shared.transfer import ignore_progress
from peernode.cli.commands import sql_history
from peernode.client import NotFound, PeernodeError

from .ledger import Ledger
from .nodes import KEYSPACE, Cluster, Killed, Leaf

PAGE_BYTES, LOG_BYTES_MIN = 512, 4096
SCHEMA = (
    f"PRAGMA page_size={PAGE_BYTES}; CREATE TABLE sale (id INTEGER PRIMARY KEY, item); CREATE TABLE mark (n)"
)
STORED_RATIO_MAX = 8
"""Two images and two logs, of a file that may have doubled since."""


class Stuck(Exception):
    """A copy waits for rows, which cannot arrive while it runs."""


def content_of(database):
    """Return the number of the last transaction in an open database, and all of its rows."""
    assert database.execute("PRAGMA integrity_check").fetchall() == [("ok",)], "committed: a file is corrupt"
    rows = [database.execute(f"SELECT * FROM {it}").fetchall() for it in ("mark", "sale", "sqlite_master")]
    return rows[0][0][0], repr(rows)


def read(path):
    with closing(sqlite3.connect(path)) as database:
        return content_of(database)


class Machine:
    """A node, a database file and the process of a bridge."""

    def __init__(self, simulation, name, clock=0, *, is_leaf=False):
        self.simulation, self.node = simulation, simulation.cluster.add(name, clock, is_leaf=is_leaf)
        self.path = simulation.home / name / "till.db"
        self.path.parent.mkdir()
        self.file = self.role = None

    def kill(self):
        if self.file is not None:
            self.file.close()
        self.file = self.role = None

    def _bridge(self):
        def wait(_):
            raise Stuck

        clock = SimpleNamespace(now_ms=lambda: self.simulation.now_s * 1000)
        names = {"name": self.node.name, "cluster_id": "c", "keyspace": KEYSPACE}
        names["is_on_leaf"] = isinstance(self.node, Leaf)
        logs = {"log": lambda _: None, "log_state": lambda _: None}
        return SimpleNamespace(node=self.node, clock=clock, wait=wait, is_stopped=False, **names, **logs)


class Shop(Machine):
    """A machine with an application and a sender. `refusal` is the error of the sender's last step, if any."""

    def __init__(self, simulation, name, clock=0):
        super().__init__(simulation, name, clock, is_leaf=simulation.has_leaves)
        self._is_recovered = False
        self.refusal, self._content, self._durable = None, None, None
        self.files, self.journal_mode = SenderFiles(self.path), simulation.random.choice(("DELETE", "WAL"))
        self.meanwhile = lambda: None
        """What the application does between a snapshot and its upload."""

    def write(self, sql="INSERT INTO sale (item) VALUES (?)", size=40):
        simulation, is_new = self.simulation, not self.path.exists()
        before = self._content
        try:
            with closing(sqlite3.connect(self.path, timeout=0, isolation_level=None)) as database:
                database.executescript("PRAGMA synchronous=OFF")
                if is_new:
                    database.executescript(
                        f"{SCHEMA}; INSERT INTO mark VALUES (0); PRAGMA journal_mode={self.journal_mode}"
                    )
                else:
                    assert content_of(database) == self._content, "application: its file has changed"
                if sql != "VACUUM":
                    database.execute("BEGIN")
                    database.execute("UPDATE mark SET n = ?", (len(simulation.committed) + 1,))
                database.execute(sql, (simulation.random.randbytes(size),) * sql.count("?"))
                database.commit()
                self._content = content_of(database)
        except sqlite3.Error as error:
            raise AssertionError(f"application: {error}") from None
        simulation.committed[self._content] = self
        simulation.origins.setdefault(self._content, (before, simulation.now_s * 1000))
        simulation.largest = max(simulation.largest, self._page_count() * PAGE_BYTES)
        if is_new:
            self._durable = self.backup()

    def run(self, *, may_take_over=False):
        """Do one step of the sender, after starting it if necessary."""
        if self.role is None:
            self.file, store = PassiveFile(self.path), SentStore(self.node, KEYSPACE)
            self.files.create_directory()
            self.file.sync = lambda: setattr(self, "_durable", self.backup())
            random = self.simulation.random
            self.role = Sender(self._bridge(), self.file, store, random, may_take_over=may_take_over)
            self.simulation.starts += 1
        self.simulation.now_s += 1
        self.refusal = None
        self.file.hurry()
        before = self._directory()
        self.file.refresh()
        assert self.file.obstacle is None, f"newest: the file cannot be read: {self.file.obstacle}"
        assert self._directory() == before, "application: reading has changed its files"
        self.simulation.ledger.states[self.file.checksums.total] = self._content
        self.meanwhile()
        before = self._directory()
        try:
            self.role.step(self.simulation.now_s)
        except SendingRefused as refusal:
            self.refusal = refusal
        except PeernodeError, NoSnapshot:
            pass
        except Killed:
            self.kill()
        assert self._directory() == before, "application: sending has changed its files"
        if self._content is not None:  # otherwise a test writes the file by itself
            self._note_outcome()

    def recover(self):
        """Run `sql recover --take-over`, and return its result, or None if it has failed."""
        context = SimpleNamespace(connect=lambda: nullcontext(self.node), output=None)
        try:
            result = sql_history.recover_current(
                context, None, KEYSPACE, self.path, ignore_progress, take_over=True
            )
        except PeernodeError:
            assert not self.path.exists(), "committed: a failed recovery has left a file"
            return None
        self._is_recovered, self._content, self._durable = True, read(self.path), self.backup()
        assert self._content in self.simulation.committed, "committed: a recovered file is mixed"
        return result

    @property
    def problems(self):
        """What `health` reports about the sender."""
        refusals = [self.refusal.message] if self.refusal else []
        return [*(self.role.problems if self.role else ()), *self.files.notices(), *refusals]

    @property
    def reports_rival(self):
        return any("--take-over" in it for it in self.problems)

    def _note_outcome(self):
        ledger = self.simulation.ledger
        for path in self.files.directory.glob("*.lost-*"):
            ledger.note_saved(path, read)
        ledger.note_problems(self.files.notices())

    def image(self):
        """Return a copy of the whole disk."""
        series = [it.read_bytes() for it in self.files.directory.glob("series")]
        return (self.backup(), self.files.load(), series), self.node.disk()

    def restore(self, image):
        (files, state, series), disk = deepcopy(image[0]), image[1]
        self.node.boot(disk)
        self.replace_database(files)
        self.files.forget()
        (self.files.directory / "series").unlink(missing_ok=True)
        for content in series:
            self.files.create_directory()
            (self.files.directory / "series").write_bytes(content)
        if state is not None:
            state.mark = None  # the files of a disk image have the inodes and the times that they had
            self.files.save(state)

    def remove_saved_versions(self):
        for path in self.files.directory.glob("*.lost-*"):
            path.unlink()

    def previous_version(self, reader=read):
        """Return what `sql recover --previous` writes, or None if it fails."""
        (target := self.simulation.home / "previous.db").unlink(missing_ok=True)
        with suppress(NotFound):
            write_previous(self.node, self.path, target, ignore_progress)
            return reader(target)
        return None

    def saved_versions(self):
        return [*map(read, self.files.directory.glob("*.lost-*"))]

    def kill(self):
        if self.role is not None:
            self.role.close()
        super().kill()

    def cut_power(self):
        """Lose the commits that were not synced."""
        self.replace_database(self._durable)

    def replace_database(self, content, *, is_stopped=True):
        """Overwrite the file in place, which leaves the least evidence, or delete it if `content` is None."""
        if is_stopped:
            self.kill()
        self.path.unlink() if content is None else self.path.write_bytes(content)
        self._content = None if content is None else read(self.path)
        self._durable = content

    def backup(self):
        return self.path.read_bytes() if self.path.exists() else None

    def _directory(self):
        own = sidecar_path(self.path) if self._is_recovered else None
        return {it.name: it.read_bytes() for it in self.path.parent.iterdir() if it != own}

    def _page_count(self):
        with closing(sqlite3.connect(self.path)) as database:
            return database.execute("PRAGMA page_count").fetchone()[0]


class Office(Machine):
    """A machine with a receive-only copy."""

    content = None

    def run(self):
        if self.role is None:
            self.file, self.store = SqliteFile(self.path), SentStore(self.node, KEYSPACE)
            history_s = self.simulation.history_s
            self.role = LocalCopy(
                self._bridge(),
                self.file,
                self.store,
                False,
                history_s,
                is_receive_only=True,
                reports=RecentReports(self.node),
            )
        with suppress(Stuck):
            self.role.refresh()
            if (head := self.store.head()) is not None and self.role.follow(head):
                self.file.set_read_only()
            self.role.audit()
        if self.path.exists():
            before, self.content, writers = self.content, read(self.path), self.simulation.committed
            assert self.content in writers, (
                f"committed: {self.node.name} shows a state that was never committed"
            )
            is_same_file = (
                before and writers[before] is writers[self.content] and not self.simulation.may_go_back
            )
            assert not is_same_file or before[0] <= self.content[0], "forward: a copy has gone back"
        may_save = self.simulation.is_restored
        assert may_save or not self.saved_paths(), "bounded: a copy has saved what it had received"

    def saved_paths(self):
        return sorted(self.path.parent.glob("*.lost-*"))

    def move_away_if_ahead(self):
        """Do what `health` advises for a copy that has a later version than the cluster."""
        if "ahead" in self.role.problems:
            self.kill()
            for path in self.path.parent.iterdir():
                path.unlink()

    def kill(self):
        if self.role is not None:
            self.role.history.close()
        super().kill()


class Simulation:
    """A shop and two offices. `committed` maps each state that an application has committed to its shop."""

    has_leaves = False
    """Whether the shops are leaves."""
    is_restored = False
    """Whether the offices' nodes have gone back to a backup, while their copies have not."""

    def __init__(self, home, seed):
        self.home, self.random, self.cluster = home, Random(seed), Cluster(self)
        self.committed, self.now_s, self.largest, self.starts = {}, 1, 0, 0
        self.origins = {}
        """For each committed state, the one before it and the time of its commit."""
        self.history_s, self.may_go_back, self._had_whole = 0, False, False
        self.offices = [Office(self, "hq"), Office(self, "lab")]
        self.cluster.hubs = [it.node for it in self.offices]
        self.ledger = Ledger(self.cluster.hubs, self.origins)
        self.shop = Shop(self, "shop", clock=self.random.choice((0, 10**9)))
        self.shops = [self.shop]
        self.sync()

    def add_shop(self, name):
        self.shops.append(Shop(self, name, clock=self.random.choice((0, 10**12))))
        return self.shops[-1]

    def deliver(self, source, target, select=list):
        """Transfer the rows and chunks that `select` picks from the missing ones. Return whether there were any."""
        return self.cluster.deliver(source.node, target.node, select)

    def before_row(self, node, key, row):
        self.ledger.before_row(node, key, row)

    def after_arrival(self, node, what):
        self.ledger.after_arrival(node)
        if node in self.cluster.hubs and (not isinstance(what, bytes) or what.startswith(b"image/")):
            self._check_whole()

    def delete_record(self, office, key, junk=None):
        """Run `peernode del` on an office, or overwrite the key with `junk`."""
        self.ledger.note_deleted_by_hand(office.node, key)
        office.node.put(key, junk, KEYSPACE)

    def deliver_some(self):
        source, target = self.random.sample([*self.shops, *self.offices], 2)
        self.deliver(source, target, lambda it: self.random.sample(it, self.random.randint(0, len(it))))

    def sync(self, *machines):
        machines = machines or [*self.shops, *self.offices]
        while sum(self.deliver(one, other) for one in machines for other in machines if one is not other):
            pass

    def settle(self, *shops):
        """Run the given senders, or else the first one, and the copies, with a working network."""
        for _ in range(4):
            self.now_s += 300
            self.sync()
            for shop in shops or [self.shop]:
                shop.run()
        self.sync()
        for office in self.offices:
            office.run()

    def end(self, shop=None):
        """End all faults, and check that the copies follow `shop`, which then sends nothing."""
        shop = shop or self.shop
        self.end_faults()
        self.settle(shop)
        assert shop.refusal is None, f"newest: the sender is refused: {shop.refusal}"
        self.check_copies(read(shop.path))
        for office in self.offices:
            assert self.ledger.current(office.node) == office.content, "newest: the cluster has another state"
        self.ledger.check(is_disputed=shop.reports_rival)
        before = shop.node.writes, shop.node.questions
        self.settle(shop)
        assert (shop.node.writes, shop.node.questions) == before, "idle: the sender is not silent"

    def end_faults(self):
        for node in self.cluster.nodes:
            node.is_online, node.fault = True, lambda _: None

    def check_copies(self, content):
        for office in self.offices:
            assert office.content == content, f"newest: {office.node.name} has another state"

    def check_size(self):
        """Rows of earlier processes may remain as tombstones, which the daemons purge."""
        node, unit = self.shop.node, max(self.largest, LOG_BYTES_MIN)
        values = [len(it.value) + sent_format.ROW_OVERHEAD_BYTES for it in node.rows.values() if it.value]
        size = sum(values) + sum(map(len, node.chunks_held.values()))
        assert size <= STORED_RATIO_MAX * unit, f"bounded: {size} bytes for a file of {self.largest}"
        rows_max = 2 * self.starts * (unit // sent_format.ROW_OVERHEAD_BYTES + 1)
        assert len(node.rows) <= rows_max, (
            f"bounded: {len(node.rows)} rows for a file of {self.largest} bytes"
        )

    def version_on(self, machine):
        """Return the state that a new copy would get from a node, or None if the node holds none."""
        store = SentStore(machine.node, KEYSPACE)
        with PagePatch(PageChecksums(), self.home / "new.db") as patch, PageFetcher(store, patch) as fetcher:
            if (head := fetcher.fetch()) is None:
                claimed = store.head()
                assert claimed is None or not claimed.is_whole, "whole: a version cannot be read"
                return None
            pages = [with_header(patch.read(1), ROLLBACK_MODE, head.pages, 1, 1)]
            pages += map(patch.read, range(2, head.pages + 1))
        with closing(sqlite3.connect(":memory:")) as database:
            database.deserialize(b"".join(pages))
            content = content_of(database)
        assert content in self.committed, "committed: a node has a mixed version"
        return content

    def _check_whole(self):
        has_whole = any(self.ledger.whole_editions(it.node) for it in self.offices)
        if self._had_whole and not (has_whole or self.ledger.is_image_deleted_by_hand):
            members = [] if self.has_leaves or len(self.shops) == 1 else self.shops
            assert any(map(self.version_on, members[1:])), "whole: no version would outlive the sender"
        self._had_whole = has_whole


def exact_stamp(file):
    """Return a stamp whose times change with every change of the content, however little real time has passed."""
    content = os.pread(file, 1 << 30, 0)
    return Stamp(os.fstat(file).st_ino, len(content), (time := zlib.crc32(content)), time, content[:100])


@contextmanager
def simulated(seed=0):
    """Yield a simulation in which small files have several chunks, records and editions. Odd seeds have leaves."""
    home = Path(tempfile.mkdtemp())
    with MonkeyPatch.context() as patch:
        patch.setenv("PEERNODE_HOME", str(home))
        patch.setattr(os, "fsync", lambda _: None)
        patch.setattr(SentStore, "blobs", lambda store, *_: store._node)
        patch.setattr(base_image, "CHUNK_BYTES", 4 * PAGE_BYTES)
        patch.setattr(sent_format, "SENT_LOG_BYTES_MIN", LOG_BYTES_MIN)
        patch.setattr(sent_format, "SENT_RECORD_BYTES_MAX", 3 * PAGE_BYTES)
        patch.setattr(sent_format, "SENT_PAGE_CACHE_BYTES", 4 * PAGE_BYTES)
        patch.setattr(recent_pages, "RECENT_BYTES_MAX", 3 * PAGE_BYTES)
        patch.setattr(file_scan, "BLOCK_BYTES", 2 * PAGE_BYTES)
        patch.setattr(Simulation, "has_leaves", Simulation.has_leaves or seed % 2 == 1)
        patch.setattr(sql_history, "catch_up", lambda node, *_: node.catch_up())
        patch.setattr(later_versions, "read_reports", lambda *_: [])
        patch.setattr(recovery, "CATCH_UP_S", -1)
        patch.setattr(recovery, "ARRIVAL_STALL_S", -1)
        patch.setattr(standby, "MISMATCH_WARNING_S", -1)
        patch.setattr(sender_reports, "REPORT_INTERVAL_S", 0)
        patch.setattr(Stamp, "of", exact_stamp)
        patch.setattr(Stamp, "is_settled", True)
        simulation = Simulation(home, seed)
        try:
            yield simulation
        finally:
            for machine in (*simulation.shops, *simulation.offices):
                machine.kill()
            shutil.rmtree(home)
