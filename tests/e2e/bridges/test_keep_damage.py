"""Damage in a file of `sql keep`, and sound files that SQLite's checks report, on real daemons."""

import json
import os
import re
import shlex
import shutil
import sqlite3
from contextlib import closing

import pytest

from peernode.bridge_reports import copy_problem
from peernode.bridges.main_loop import read_reports
from peernode.bridges.sql_keep.copies.damage_check import RECORD_SUFFIX, read_record
from peernode.bridges.sql_keep.copies.history.segments import SOUND, history_path, list_pinned, list_segments
from peernode.bridges.sql_keep.shared.sent_store import SentStore

from ...damaged_databases import REPORTED, SALES, lose_an_index_write, migrate, orphan_an_index, zero_a_sector
from ...waiting import wait_until
from ..harness.patched_daemon import patched
from .keep import rows
from .running import TIMEOUT_S, BridgeProcess, wait_for_value

COUNT = "SELECT count(*) FROM sale NOT INDEXED"
A_DAY_LATER = patched("import time\nreal = time.time\ntime.time = lambda: real() + 86400")


class Shop:
    """A till with its sender, and its copy, which a collector or a command of its own keeps. All run on n1."""

    def __init__(self, bridges, *, is_collected):
        self._bridges, self._is_collected = bridges, is_collected
        self.keyspace = f"{bridges.keyspace}/shop"
        self.till, self.copy = (bridges.directory / node / "shop.db" for node in ("n1", "n2"))
        migrate(self.till, SALES + REPORTED["redefined_function"])
        self.sender = self.start(self.till, self.keyspace, "--send-only")
        wait_until(self.total, TIMEOUT_S, "the first version")
        self.receiver = self.receive()
        self.await_check()

    def receive(self, prefix=()):
        pattern = self.copy.parent, f"{self._bridges.keyspace}/*"
        place = pattern if self._is_collected else (self.copy, self.keyspace)
        return self.start(*place, "--receive-only", prefix=prefix)

    def start(self, path, keyspace, role, prefix=()):
        log = self._bridges.directory / f"{len(self._bridges.all)}.log"
        words = ["sql", "keep", str(path), "-k", keyspace, role]
        self._bridges.all.append(BridgeProcess(log, "n1", words, prefix=prefix))
        return self._bridges.all[-1]

    def total(self):
        with self._bridges.cluster.connect("n1") as node:
            head = SentStore(node, self.keyspace).head()
        return head and head.total

    def change(self, change, *, restarts_sender):
        """Apply `change` to the till, and wait until the node has the result."""
        before = self.total()
        if restarts_sender:
            assert self.sender.stop() == 0
        change(self.till)
        if restarts_sender:
            self.sender.start()
        wait_until(lambda: self.total() != before, TIMEOUT_S, "the change")

    def record(self):
        return read_record(history_path(self.copy).with_suffix(RECORD_SUFFIX))

    def await_check(self):
        wait_for_value(lambda: self.record() and self.record().total, self.total())

    def site_problem(self):
        with self._bridges.cluster.connect("n1") as node:
            reports = read_reports(node, "keep")
        own = (report for report in reports if report["place"].startswith(str(self.copy.parent)))
        return next((copy_problem(report, self.keyspace) for report in own), None)

    def sales_after(self, advice):
        """Run the command at the end of `advice`, and count the sales in the file that it writes."""
        words = shlex.split(re.search("peernode (sql recover .*) sound.db", advice)[1])
        (target := self._bridges.directory / "sound.db").unlink(missing_ok=True)
        result = self._bridges.command(*words, target)
        assert result.returncode == 0, result.stderr
        return rows(target, COUNT)[0][0]


def sell(path):
    migrate(path, "INSERT INTO sale (item) VALUES ('Tea')")


@pytest.mark.parametrize(
    ("is_collected", "damage"), [(True, zero_a_sector), (False, lose_an_index_write)], ids=["many", "one"]
)
def test_damage_is_named_until_it_ends_and_a_sound_state_is_kept(bridges, is_collected, damage):
    """It is found after the sender's start, outlasts a restart and the undo log, and `sql recover` admits it."""
    shop, recovered = Shop(bridges, is_collected=is_collected), bridges.directory / "recovered.db"
    assert not shop.record().is_damaged
    sound = shutil.copy(shop.till, bridges.directory / "backup.db")
    shop.change(damage, restarts_sender=True)
    wait_until(shop.site_problem, TIMEOUT_S, "the problem")
    assert shop.receiver.stop() == 0
    for name in list_segments(history := history_path(shop.copy)):
        (history / name).unlink()
    result = bridges.command("sql", "recover", "-k", shop.keyspace, "--to", recovered, "--json")
    assert result.returncode == 8 and [*bridges.directory.glob("recovered*")] == [recovered]
    assert shop.sales_after(json.loads(result.stdout)["warnings"][-1]) == 150
    checked = shop.record()
    shop.receiver.start()
    wait_until(shop.site_problem, TIMEOUT_S, "the problem")
    assert shop.sales_after(shop.site_problem()) == 150 and shop.record() == checked
    health = bridges.command("health")
    assert health.returncode == 8 and "shop.db is damaged" in health.stdout + health.stderr

    def repair(till):
        with closing(sqlite3.connect(sound)) as source, closing(sqlite3.connect(till)) as target:
            source.backup(target)
        sell(till)

    shop.change(repair, restarts_sender=False)
    wait_for_value(shop.site_problem, "")
    assert not list_pinned(history, (SOUND,))


def test_the_daily_check_survives_restarts(bridges):
    """A restart checks no copy that was checked today, and the next day's finds damage that came in between."""
    shop = Shop(bridges, is_collected=True)
    shop.change(sell, restarts_sender=False)
    shop.await_check()  # the sender has moved on to its lasting ids, under a new fencing token
    checked = shop.record()
    assert shop.receiver.stop() == 0
    shop.change(sell, restarts_sender=False)
    shutil.copy(shop.till, other := shop.till.with_name("other.db"))
    shop.start(other, f"{bridges.keyspace}/other", "--send-only").wait_for_output("sends")
    shop.receiver.start()
    wait_for_value(lambda: rows(shop.copy, COUNT), [(152,)])
    other_record = history_path(shop.copy.with_name("other.db")).with_suffix(RECORD_SUFFIX)
    wait_until(other_record.exists, TIMEOUT_S, "the check of a new copy")
    assert shop.receiver.stop() == 0 and shop.record() == checked
    shop.change(orphan_an_index, restarts_sender=False)
    shop.receive(prefix=A_DAY_LATER).wait_for_output("shop.db is damaged")
    wait_until(lambda: shop.record() != checked, TIMEOUT_S, "the record of the check")
    assert read_record(other_record).at_s < checked.at_s + 86400 < shop.record().at_s


def test_damage_on_the_copys_own_disk_is_not_blamed_on_the_sender(bridges):
    """The copy is fetched again, and passes."""
    shop = Shop(bridges, is_collected=True)
    shop.change(lambda till: migrate(till, "CREATE TABLE other (a)"), restarts_sender=False)
    wait_for_value(lambda: rows(shop.copy, "SELECT * FROM other"), [])
    status = shop.copy.stat()
    zero_a_sector(shop.copy)
    os.utime(shop.copy, ns=(status.st_atime_ns, status.st_mtime_ns))
    shop.change(lambda till: migrate(till, "INSERT INTO other VALUES (1)"), restarts_sender=True)
    shop.await_check()
    assert rows(shop.copy, COUNT) == [(150,)] and "is damaged, as" not in shop.receiver.output


@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_writer_keeps_its_unreplicated_changes_unless_they_are_damaged(bridges, is_damaged):
    """A false finding does not move the file of a failover writer aside, and does not hide damage."""
    migrate(path := bridges.directory / "n1/app.db", SALES)
    writer = bridges.start("n1", "sql", "keep", path)
    writer.wait_for_output("n1 writes app.db")
    wait_until(lambda: bridges.command("sql", "verify", path).returncode == 0, TIMEOUT_S)
    assert writer.stop() == 0
    migrate(path, ";".join(REPORTED.values()))
    (lose_an_index_write if is_damaged else sell)(path)
    writer.start()
    writer.wait_for_output("n1 writes app.db")
    assert rows(path, COUNT) == [(150 if is_damaged else 151,)]
