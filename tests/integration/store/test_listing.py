"""The cost of listing and looking up keys in the store, counted in instructions of SQLite's virtual machine."""

from contextlib import closing

import pytest

from peernode.protocol.core.effects import Stage
from peernode.protocol.core.rows import Entry
from peernode.protocol.expiry_encoding import DELETED_MS, counter_expiry, with_counter_flag
from peernode.protocol.kv.reads import read_page
from peernode.protocol.limits import SCAN_EXPIRED_SAMPLE
from peernode.protocol.replica.store import holds_keys
from peernode.protocol.types import CommitNumber, NodeId
from peernode.store.reader import StoreReader
from peernode.store.writer import StoreWriter

DEAD_KEYS, NOW_MS = 3000, 1000
LIVE = (b"live", 0, 0)


def store_with(path, rows):
    """Store rows of (value, expires_ms, renews) under ascending keys, and return a reader."""
    entries = [Entry(1, b"%06d" % at, 1, NodeId(bytes(32)), 7, at + 1, *row) for at, row in enumerate(rows)]
    with closing(StoreWriter(path)) as writer:
        writer.apply([Stage(CommitNumber(1), tuple(entries))])
    return closing(StoreReader(path))


@pytest.mark.parametrize(
    "dead",
    [(None, 0, 0), (None, NOW_MS, 0), (b"0 1 0", DELETED_MS, with_counter_flag(0))],
    ids=["deleted", "erased", "deleted counter"],
)
def test_tombstones_cost_a_listing_nothing(tmp_path, dead):
    """A listing finds a live key after thousands of tombstones without SQLite visiting each tombstone."""
    with store_with(tmp_path / "store", [*[dead] * DEAD_KEYS, LIVE]) as reader:
        steps = []
        reader._connection.set_progress_handler(lambda: steps.append(1), 1)
        page = read_page(reader, 1, b"", None, 10, NOW_MS)
        assert ([entry.value for entry in page.items], page.next) == ([b"live"], None)
        assert holds_keys(reader, 1)
        assert len(steps) < DEAD_KEYS / 10


@pytest.mark.parametrize(
    "expired", [(b"v", NOW_MS, 0), (b"5 1", NOW_MS, with_counter_flag(0))], ids=["value", "counter"]
)
def test_expired_values_are_skipped_in_bounded_pages(tmp_path, expired):
    """A listing reads only a few of the expired entries, may end a page among them, and finds all live keys."""
    living = [(b"later", NOW_MS + 1, 0), (b"3", counter_expiry(1), 0), LIVE]
    with store_with(tmp_path / "store", [*[expired] * DEAD_KEYS, *living]) as reader:
        pages = [read_page(reader, 1, b"", None, 10, NOW_MS, scanned_max=5)]
        while pages[-1].next is not None:
            pages.append(read_page(reader, 1, b"", pages[-1].next, 10, NOW_MS, scanned_max=5))
    assert [entry.value for page in pages for entry in page.items] == [b"later", b"3", b"live"]
    assert 1 < len(pages) <= DEAD_KEYS // SCAN_EXPIRED_SAMPLE + 2


def test_a_batch_of_keys_is_looked_up_in_few_queries(tmp_path):
    """Uncached keys share a query, which finds them by the index. Absent and repeated keys keep their places."""
    numbers = [*range(0, 3000, 100), 5000, 100, *range(1, 3000, 100)]
    with store_with(tmp_path / "store", [(b"%d" % it, 0, 0) for it in range(3000)]) as reader:
        steps, queries = [], []
        reader._connection.set_progress_handler(lambda: steps.append(1), 1)
        reader._connection.set_trace_callback(queries.append)
        entries = reader.get_many(1, [b"%06d" % it for it in numbers])
    assert [it and int(it.value) for it in entries] == [None if it == 5000 else it for it in numbers]
    assert len(queries) < 5
    assert len(steps) < 3000
