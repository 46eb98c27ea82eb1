"""Starts a simulated till, and damages its log."""

from peernode.bridges.sql_keep.shared import sent_format
from peernode.bridges.sql_keep.shared.sent_store import SentStore

from .nodes import KEYSPACE

SALE = "UPDATE sale SET item = ? WHERE id = 1"


def sell(simulation, count, shop=None):
    shop = shop or simulation.shop
    for _ in range(count):
        shop.write(SALE, 5)
        shop.run()
        simulation.sync()


def started(simulation, monkeypatch):
    """Send a file and eight sales, and return the edition that holds them all."""
    monkeypatch.setattr(sent_format, "SENT_LOG_BYTES_MIN", 1 << 16)
    simulation.shop.write(size=5)
    simulation.end()
    sell(simulation, 8)
    simulation.end()
    (edition,) = SentStore(simulation.shop.node, KEYSPACE).editions()
    return edition


DAMAGES = {
    "hole": lambda edition, _: (edition.key(3), None),
    "first record": lambda edition, _: (edition.key(0), None),
    "junk": lambda edition, _: (edition.key(3), b"junk"),
    "junk at the end": lambda edition, _: (edition.key(edition.records - 1), b"junk"),
    "last record": lambda edition, _: (edition.key(edition.records - 1), None),
    "other record": lambda edition, rows: (edition.key(3), rows[edition.key(4)].value),
    "image": lambda edition, _: (b"image/" + edition.id, None),
    "junk image": lambda edition, _: (b"image/" + edition.id, b"junk"),
}
