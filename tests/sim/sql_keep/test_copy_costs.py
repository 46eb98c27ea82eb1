"""What a receive-only copy reads, holds and writes does not grow with the sender's log."""

import json
import os
from collections import Counter
from pathlib import Path

import pytest

from peernode.bridges.sql_keep.copies import standby
from peernode.bridges.sql_keep.copies.history.segments import history_path, list_segments
from peernode.bridges.sql_keep.shared import sent_format, sent_store
from peernode.bridges.sql_keep.shared.database import SqliteFile
from peernode.bridges.sql_keep.shared.preconditions import sidecar_path
from peernode.bridges.sql_keep.shared.sent_format import PageCache
from peernode.bridges.sql_keep.shared.sent_store import Edition

from ..mutation import wrap
from .simulation import read, simulated
from .tills import DAMAGES, SALE

RECORDS = 40


class Chain:
    """A shop with a log of `RECORDS` sales, and a current copy. `counts` has the calls since it was cleared."""

    def __init__(self, simulation, patch):
        self.simulation, self.shop, self.office = simulation, simulation.shop, simulation.offices[0]
        self.counts = Counter()
        patch.setattr(sent_format, "SENT_LOG_BYTES_MIN", 1 << 20)
        for owner, name in ((Edition, "parse"), (PageCache, "decode"), (SqliteFile, "audit")):
            wrap(patch, owner, name, self._counting(name))
        self.shop.write(size=5)
        simulation.end()
        for number in range(RECORDS):
            self.sell(*(() if number % 3 else ("INSERT INTO sale (item) VALUES (?)", 200)))
        self.update()

    def _counting(self, name):
        def count(method, *arguments):
            self.counts[name] += 1
            return method(*arguments)

        return count

    def sell(self, sql=SALE, size=5):
        self.shop.write(sql, size)
        self.shop.run()
        self.simulation.sync()

    def update(self):
        """Bring the copy up to date, and return how many records it has parsed and decoded for that."""
        self.counts.clear()
        self.office.run()
        assert self.office.content == read(self.shop.path)
        return self.counts["parse"], self.counts["decode"]

    def gap(self, from_s=0):
        """Return what the copy reports after two looks."""
        return [self.office.store.look_for_gap(from_s + it) for it in (0, 100)][-1]


@pytest.fixture
def chain(monkeypatch):
    with simulated() as simulation:
        node = simulation.offices[0].node

        def call(method, prefix, after, limit, keyspace, skip_damaged):
            items = [
                it._asdict() for it in node.scan(prefix, keyspace=keyspace, damaged=[]) if it.key > after
            ]
            return {"items": items[:limit], "next": items[limit - 1]["key"] if items[limit:] else None}

        monkeypatch.setattr(node, "call", call)
        yield Chain(simulation, monkeypatch)


def test_a_restarted_copy_reads_only_new_records(chain):
    """That holds for its start, its first sale, a backlog, and a log that a restarted sender has inherited."""
    chain.office.kill()
    assert chain.update() == (1, 0)
    chain.sell()
    assert chain.update() == (2, 1)
    chain.office.kill()
    for _ in range(3):
        chain.sell()
    assert chain.update() == (9, 3)
    chain.shop.kill()
    chain.simulation.settle()
    chain.sell()
    assert chain.update() == (3, 1)


def test_an_idle_copy_holds_no_pages_and_reads_nothing(chain, monkeypatch):
    """It has eight descriptors at most, does not compare its pages each second, and only probes for a gap."""
    store = chain.office.store
    assert store._decoded is None and not any(it.totals for it in store._editions)
    chain.office.role._audited_s -= 2 * standby.AUDIT_INTERVAL_S
    chain.office.role._compared_s = chain.office.role._audited_s
    assert chain.update() == (0, 0) and not chain.counts["audit"]
    monkeypatch.setattr(sent_store, "position_of", lambda *_: pytest.fail("the log was scanned"))
    assert not chain.gap()
    before = len(list(Path("/proc/self/fd").iterdir()))
    chain.office.kill()
    assert before - len(list(Path("/proc/self/fd").iterdir())) <= 8


@pytest.mark.parametrize("text", ["", "junk", "other numbers", "other log"])
def test_a_copy_without_a_valid_bookmark_reads_the_log(chain, text):
    """Version 0.5 leaves none. The copy gets the right pages, and has a bookmark again."""
    mark, sidecar = chain.office.store.bookmark, sidecar_path(chain.office.path)
    wrong = {"other numbers": mark._replace(cached=mark.cached[:0]), "other log": mark._replace(last_crc=1)}
    chain.office.kill()
    text = wrong[text].text if text in wrong else text
    sidecar.write_text(json.dumps(json.loads(sidecar.read_text()) | {"bookmark": text}))
    chain.sell()
    assert chain.update()[0] > RECORDS
    chain.office.kill()
    chain.update()
    chain.sell()
    assert chain.update() == (2, 1)


def test_a_file_that_shrinks_and_grows_needs_no_replay(chain):
    """The sender stores the pages that come back as differences from content that the file has lost."""
    chain.sell("DELETE FROM sale WHERE id > 1")
    chain.shop.write("PRAGMA user_version=1")
    for _ in range(3):
        chain.sell("VACUUM")
        chain.update()
        chain.sell("INSERT INTO sale (item) VALUES (?)", 600)
        assert chain.update()[1] <= 2
        chain.sell("DELETE FROM sale WHERE id > 1")


@pytest.mark.parametrize("name", ["hole", "first record", "junk"])
def test_damage_before_the_bookmark_is_noticed_later(chain, name):
    """The restarted copy reads the skipped records when its first scan is due, and follows the sender's repair."""
    office = chain.office
    edition = office.store.editions()[0]
    office.kill()
    chain.simulation.delete_record(office, *DAMAGES[name](edition, office.node.rows))
    chain.update()
    assert not chain.gap()
    assert "missing or damaged" in chain.gap(sent_store.LONG_LOG_REST_S_MAX)
    chain.simulation.end()
    assert not chain.gap(2 * sent_store.LONG_LOG_REST_S_MAX)


@pytest.mark.parametrize("lost", ["record", "image"])
def test_a_probe_finds_what_a_copy_cannot_apply(chain, lost):
    """Later records follow a hole, or belong to an edition whose image is missing."""
    office = chain.office
    edition = office.store.editions()[0]
    if lost == "image":
        chain.shop.kill()
    for _ in range(2):
        chain.shop.write(SALE, 5)
        chain.shop.run()
    missing = b"image/" if lost == "image" else edition.key(edition.records)
    chain.simulation.deliver(
        chain.shop, office, lambda keys: [it for it in keys if not it.startswith(missing)]
    )
    office.run()
    assert "missing or damaged" in chain.gap()


def test_a_sale_overwrites_the_sidecar_and_writes_little_history(chain, monkeypatch):
    """The replaced pages are saved as differences, and the count that leads to an image outlasts a restart."""
    office, renames = chain.office, []
    chain.simulation.history_s = 86400
    office.kill()
    chain.sell("UPDATE sale SET item = ? WHERE id = 1", 400)
    chain.update()
    replaced = office.role.history.pages_since_image
    chain.sell("UPDATE sale SET id = id + 1000 WHERE id = (SELECT max(id) FROM sale)")
    chain.update()
    office.kill()
    chain.update()
    assert office.role.history.pages_since_image >= replaced > 0
    before = sum(list_segments(history_path(office.path)).values())
    chain.sell("UPDATE sale SET id = id + 1 WHERE id = (SELECT max(id) FROM sale)")
    wrap(monkeypatch, os, "replace", lambda replace, *paths: renames.append(paths[1]) or replace(*paths))
    recorded = sidecar_path(office.path).read_bytes()
    chain.update()
    assert sidecar_path(office.path) not in map(Path, renames)
    assert sidecar_path(office.path).read_bytes() != recorded
    assert sum(list_segments(history_path(office.path)).values()) - before < 350
