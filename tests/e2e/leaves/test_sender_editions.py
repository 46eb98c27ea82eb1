"""A sender keeps one whole version in the cluster, across outages, restarts and lost rows."""

import signal

import pytest

from peernode.bridges.sql_keep.shared.sent_store import SentStore

from ..bridges.keep import rows
from ..harness.leaves import add_leaf, await_empty_outbox, values_of
from ..harness.patched_daemon import patched
from .fleets import Fleet, database, fleet, query  # noqa: F401 (a fixture)
from .sales import COUNT, SALE, SCHEMA, sell


def test_a_leaf_that_is_cut_off_stores_nothing_and_sends_its_sales_later(fleet: Fleet) -> None:  # noqa: F811
    """Its store knows of the outage, and does not take an old receipt for a confirmation."""
    leaf, till = fleet.leaf("shop", "write till", till="lww"), database(fleet.directory / "till.db", SCHEMA)
    sender = fleet.start("shop", "sql", "keep", till, "-k", "till", "--send-only")
    fleet.start("hub", "sql", "keep", copy := fleet.directory / "copy.db", "-k", "till", "--receive-only")
    fleet.wait_for(lambda: rows(copy, COUNT) == [(0,)])
    await_empty_outbox(leaf)
    with leaf.connect() as node:
        store, address = SentStore(node, "till"), fleet.hub.address
        (edition,), before = store.editions(), values_of(leaf, "till")
        assert not store.is_cut_off() and store.is_held_elsewhere(edition)
        fleet.hub.terminate()
        fleet.wait_for(lambda: node.status()["leaf"]["member"] is None)
        assert store.is_cut_off() and not store.is_held_elsewhere(edition)
    for _ in range(10):
        query(till, SALE)
    sender.wait_for_output("waiting for a connection to another member")
    assert values_of(leaf, "till") == before
    fleet.hub.start(listen=address)
    fleet.wait_for(lambda: rows(copy, COUNT) == [(10,)])


def recover(fleet: Fleet, node: str, name: str) -> tuple[int, str, object]:  # noqa: F811
    """Return the exit code and the messages of `sql recover`, and the number of sales that it has written."""
    done = fleet.command(node, "sql", "recover", "-k", "till", "--to", target := fleet.directory / name)
    return done.returncode, done.stderr, rows(target, COUNT)


@pytest.mark.long
def test_a_hole_in_the_log_is_reported_and_repaired(fleet: Fleet) -> None:  # noqa: F811
    """The sender is paused while the hole is examined. It then loses its image too, while it is stopped."""
    fleet.leaf("shop", "write till", till="lww")
    till, copy = database(fleet.directory / "till.db", SCHEMA), fleet.directory / "copy.db"
    sender = fleet.start("shop", "sql", "keep", till, "-k", "till", "--send-only")
    fleet.start("hub", "sql", "keep", copy, "-k", "till", "--receive-only")
    fleet.wait_for(lambda: rows(copy, COUNT) == [(0,)])
    sell(fleet, till, copy, 8)
    with fleet.hub.connect() as node:

        def stored_total() -> int | None:
            return (head := SentStore(node, "till").head()) and head.total

        edition = SentStore(node, "till").editions()[0]
        sender.process.send_signal(signal.SIGSTOP)
        node.delete(edition.key(3), keyspace="till")
        code, messages, sales = recover(fleet, "hub", "short.db")
        assert (code, sales) == (8, [(3,)]) and edition.key(3).decode() in messages
        saved = fleet.command("hub", "backup", fleet.directory / "all.jsonl")
        assert saved.returncode == 1 and "only an earlier version" in saved.stderr, saved
        late = fleet.start("hub", "sql", "keep", fleet.directory / "late.db", "-k", "till", "--receive-only")
        late.wait_for_output("is missing or damaged")
        fleet.wait_for(lambda: "late.db may be outdated" in str(node.health()["reasons"]))
        sender.process.send_signal(signal.SIGCONT)
        fleet.wait_for(lambda: rows(fleet.directory / "late.db", COUNT) == [(8,)])
        fleet.wait_for(lambda: "late.db may be outdated" not in str(node.health()["reasons"]))
        assert recover(fleet, "hub", "repaired.db")[::2] == (0, [(8,)])
        assert sender.stop() == 0
        for item in list(node.scan("image/", keyspace="till")):
            node.delete(item.key, keyspace="till")
        sender.start()
        fleet.wait_for(lambda: stored_total() == edition.head.total)


def test_a_recovery_admits_that_the_last_record_is_gone(fleet: Fleet) -> None:  # noqa: F811
    """The sender is stopped. The running copy shows it, and so does the tombstone on both nodes."""
    fleet.leaf("shop", "write till", till="lww")
    till, copy = database(fleet.directory / "till.db", SCHEMA), fleet.directory / "copy.db"
    sender = fleet.start("shop", "sql", "keep", till, "-k", "till", "--send-only")
    fleet.start("hub", "sql", "keep", copy, "-k", "till", "--receive-only", "--keep-history", "0")
    fleet.wait_for(lambda: rows(copy, COUNT) == [(0,)])
    sell(fleet, till, copy, 4)
    assert sender.stop() == 0
    assert recover(fleet, "hub", "whole.db")[::2] == (0, [(4,)])
    with fleet.hub.connect() as node:
        edition = SentStore(node, "till").editions()[0]
        node.delete(key := edition.key(edition.records - 1), keyspace="till")
    code, messages, sales = recover(fleet, "hub", "short.db")
    assert (code, sales) == (8, [(3,)]) and key.decode() in messages and "copy.db on hub" in messages, (
        messages
    )
    saved = fleet.command("hub", "backup", fleet.directory / "all.jsonl")
    assert saved.returncode == 1 and "only an earlier version" in saved.stderr, saved
    code, messages, sales = recover(fleet, "shop", "on-the-leaf.db")
    assert (code, sales) == (8, [(3,)]) and key.decode() in messages, messages


@pytest.mark.long
def test_restarts_write_their_sales_under_the_same_ids(fleet: Fleet) -> None:  # noqa: F811
    """Each process sells until it has left its own id, whose keys would remain as tombstones."""
    fleet.leaf("shop", "write till", till="lww")
    till, copy = database(fleet.directory / "till.db", SCHEMA), fleet.directory / "copy.db"
    sender, ids = fleet.start("shop", "sql", "keep", till, "-k", "till", "--send-only"), []
    fleet.start("hub", "sql", "keep", copy, "-k", "till", "--receive-only")
    with fleet.hub.connect() as node:
        store = SentStore(node, "till")
        for _ in range(3):
            sell(fleet, till, copy, 1)
            fleet.wait_for(lambda: len(store.editions()) == 1)
            fleet.wait_for(lambda: sell(fleet, till, copy, 1) or store.editions()[0].id.startswith(b"t"))
            ids.append(store.editions()[0].id)
            assert sender.stop() == 0
            sender.start()
    prefix = ids[0].partition(b"-")[0]
    assert ids == [prefix + b"-0", prefix + b"-1", prefix + b"-0"]


WITHHOLDS_CHUNKS = """
import os
from peernode.features.blobs.fetcher import Fetcher
serve = Fetcher._serve_find
async def withhold(self, peer, request):
    return bytes(len(request.chunks)) if os.path.exists({flag!r}) else await serve(self, peer, request)
Fetcher._serve_find = withhold
"""


def test_the_older_version_survives_a_member_that_dies_in_an_upload(fleet: Fleet) -> None:  # noqa: F811
    """The hub has the record of the new image, but not its chunks."""
    flag, till = fleet.directory / "withhold", database(fleet.directory / "till.db", SCHEMA)
    prefix = patched(WITHHOLDS_CHUNKS.format(flag=str(flag)))
    member = fleet.daemons("member").start("--seed", fleet.hub.address, prefix=prefix)
    fleet.daemons.await_links()
    query(till, "INSERT INTO sale (receipt) VALUES (randomblob(8000000))")
    fleet.start("member", "sql", "keep", till, "-k", "till", "--send-only").wait_for_output("sends till.db")
    with fleet.hub.connect() as node:
        store = SentStore(node, "till")
        fleet.wait_for(lambda: (head := store.head()) and head.is_whole)
        flag.touch()
        query(till, "INSERT INTO sale (receipt) VALUES (randomblob(12000000))")
        fleet.wait_for(lambda: len(store.editions()) == 2)
        fleet.wait_for(lambda: store.blobs().state(store.editions()[0].base.ref).bytes_held)
    fleet.bridges.pop().kill()
    member.kill()
    saved = fleet.command("hub", "backup", "--identity", fleet.directory / "hub.tar.gz")
    values_of(add_leaf(fleet.daemons, fleet.hub, "shop", "write till"), "till")
    code, messages, sales = recover(fleet, "shop", "new.db")
    assert (code, sales) == (0, [(1,)]) and "has not arrived" in messages, (messages, saved)
    assert saved.returncode == 0 and "an earlier version" in saved.stdout + saved.stderr, saved
