"""A sender keeps one whole version in the cluster, across outages, restarts and lost rows."""

from __future__ import annotations

import pytest

from peernode.bridges.sql_keep.sent_store import SentStore

from ..bridges.keep import rows
from ..harness.leaves import await_empty_outbox, values_of
from .test_bridges import Fleet, database, fleet, query  # noqa: F401 (a fixture)

SCHEMA = "CREATE TABLE sale (id INTEGER PRIMARY KEY, receipt)"
SALE = "INSERT INTO sale (receipt) VALUES (randomblob(40))"
COUNT = "SELECT count(*) FROM sale"

pytestmark = pytest.mark.rotating


def test_a_leaf_that_is_cut_off_stores_nothing_and_sends_its_sales_later(fleet: Fleet) -> None:  # noqa: F811
    """Its store knows of the outage, and does not take an old receipt for a confirmation."""
    leaf, till = fleet.leaf("shop", "write till", till="lww"), database(fleet.directory / "till.db", SCHEMA)
    sender = fleet.start("shop", "sql", "keep", till, "-k", "till", "--send-only")
    fleet.start("hub", "sql", "keep", copy := fleet.directory / "copy.db", "-k", "till", "--receive-only")
    fleet.wait_for(lambda: rows(copy, COUNT) == [(0,)])
    await_empty_outbox(leaf)
    with leaf.connect() as node:
        store, address = SentStore(node, "till"), fleet.hub.address
        (epoch,), before = store.epochs(), values_of(leaf, "till")
        assert not store.is_cut_off() and store.is_held_elsewhere(epoch)
        fleet.hub.terminate()
        fleet.wait_for(lambda: node.status()["leaf"]["member"] is None)
        assert store.is_cut_off() and not store.is_held_elsewhere(epoch)
    for _ in range(10):
        query(till, SALE)
    sender.wait_for_output("waiting for a connection to another member")
    assert values_of(leaf, "till") == before
    fleet.hub.start(listen=address)
    fleet.wait_for(lambda: rows(copy, COUNT) == [(10,)])
