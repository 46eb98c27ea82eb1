"""Restarts leave few tombstones, and a sender repairs a version from which rows have vanished."""

from types import SimpleNamespace

import pytest

from peernode.bridges.sql_keep.copies import recovery
from peernode.bridges.sql_keep.shared.sender_state import SenderFiles
from peernode.bridges.sql_keep.shared.sent_format import ROW_OVERHEAD_BYTES
from peernode.bridges.sql_keep.shared.sent_store import SentStore
from peernode.client import PeernodeError
from peernode.client.blobs import BlobState

from .conftest import on_member_and_leaf
from .nodes import KEYSPACE
from .simulation import read, simulated
from .tills import DAMAGES, SALE, sell, started


def test_restarts_leave_two_rows_each_and_none_for_a_sale():
    """The rows of forty starts are counted on the sender's node and on an office."""
    check_restarts(40)


@on_member_and_leaf
def test_restarts_reuse_keys_while_an_office_is_away():
    """The office returns only after the last start."""
    check_restarts(15, is_office_away=True)


@on_member_and_leaf
def test_crashes_of_the_sender_reuse_keys_while_an_office_is_away(monkeypatch):
    """No process records its end, and the daemon keeps running."""
    monkeypatch.setattr(SenderFiles, "pass_on_series", lambda *_: None)
    check_restarts(15, is_office_away=True)


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("is_office_away", [False, True])
def test_a_year_of_restarts_stays_small(is_office_away):
    """The bounds are those of forty starts."""
    check_restarts(365, is_office_away=is_office_away)


def check_restarts(starts, *, is_office_away=False):
    """No tombstone is ever purged. Each start is followed by ten sales."""
    with simulated() as simulation:
        shop = simulation.shop
        shop.write(size=5)
        shop.write(size=12_000)
        simulation.offices[1].node.is_online = not is_office_away
        for _ in range(starts):
            shop.kill()
            shop.run()
            sell(simulation, 10)
        simulation.end()
        unit = simulation.largest
        for node in shop.node, simulation.offices[0].node:
            values = sum(len(it.value or b"") for it in node.rows.values())
            size = values + sum(map(len, node.chunks_held.values()))
            print(f"{node.name}: {len(node.rows)} rows and {size} bytes for a file of {unit}")
            assert len(node.rows) <= 2 * starts + 2 * unit // ROW_OVERHEAD_BYTES
            assert size <= 3 * unit


@pytest.mark.parametrize("is_clone_first", [False, True])
def test_clones_that_start_together_overwrite_no_row_of_each_other(monkeypatch, is_clone_first):
    """Both sell before they hear of each other, so their keys must differ."""
    with simulated() as simulation:
        started(simulation, monkeypatch)
        shop, clone = simulation.shop, simulation.add_shop("clone")
        shop.kill()
        clone.restore(shop.image())
        clone.node.clock = shop.node.clock + (-5 if is_clone_first else 5)
        before, written = dict(shop.node.rows), []
        for machine in shop, clone:
            machine.node.sync_status = lambda: {"peers": []}  # answered before the other has written
            machine.run()
            for _ in range(4):
                machine.write(SALE, 5)
                machine.run()
            written.append(
                {key for key, row in machine.node.rows.items() if row.value and row != before.get(key)}
            )
        assert min(map(len, written)) >= 4 and not written[0] & written[1]


GAPS = "hole", "first record", "junk", "junk at the end"


@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize("name", DAMAGES)
def test_a_sender_repairs_its_version(monkeypatch, name, is_restarted):
    """The file does not change meanwhile."""
    with simulated() as simulation:
        edition, shop, office = started(simulation, monkeypatch), simulation.shop, simulation.offices[0]
        assert not SentStore(office.node, KEYSPACE).gap()
        simulation.delete_record(office, *DAMAGES[name](edition, office.node.rows))
        assert bool(SentStore(office.node, KEYSPACE).gap()) == (name in GAPS)
        simulation.sync()
        if is_restarted:
            shop.kill()
        simulation.end()
        assert simulation.version_on(office) == read(shop.path)
        assert not SentStore(office.node, KEYSPACE).gap()


def test_a_row_that_fails_its_checksum_is_a_gap(monkeypatch):
    """The daemon refuses any batch that has the row, and a scan names it."""
    with simulated() as simulation:
        edition, node = started(simulation, monkeypatch), simulation.shop.node
        bad, get_many = edition.key(3), node.get_many

        def refusing(keys, keyspace):
            if bad in keys:
                raise PeernodeError("the stored entry is damaged", code="internal")
            return get_many(keys, keyspace)

        def scan(prefix=b"", *, keyspace, damaged):
            damaged.extend([bad] * bad.startswith(prefix))
            keys = sorted(it for it in node.rows if it.startswith(prefix) and it != bad)
            return filter(None, get_many(keys, keyspace))

        node.get_many, node.scan = refusing, scan
        assert bad.decode() in SentStore(node, KEYSPACE).gap()
        simulation.end()
        assert SentStore(node, KEYSPACE).editions()[0].head.fence > edition.fence


def test_recovery_waits_for_an_earlier_image_while_the_latest_is_lost(monkeypatch):
    """The earlier image needs a minute, which is longer than the patience with a transfer that has failed."""
    clock = SimpleNamespace(now_s=0)

    def state(ref, wait_s=0):
        clock.now_s += 1
        if ref == "lost":
            return BlobState(60, 0, False, "no member has the chunks")
        return BlobState(60, min(60, clock.now_s), clock.now_s >= 60, "")

    editions = [SimpleNamespace(base=SimpleNamespace(ref=it)) for it in ("lost", "earlier")]
    store = SimpleNamespace(editions=lambda: editions, blobs=lambda: SimpleNamespace(state=state))
    monkeypatch.setattr(recovery, "time", SimpleNamespace(monotonic=lambda: clock.now_s))
    assert recovery.await_image(store, lambda _: None) == "no member has the chunks"
    assert state("earlier").is_complete
