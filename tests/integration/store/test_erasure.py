"""Deleted and overwritten values leave the journal, the WAL and every part of the database file."""

from contextlib import closing
from random import Random
from types import SimpleNamespace

import pytest

from peernode.limits import ERASE_DELAY_S, ERASE_RETRY_S, JOURNAL_DELETE_DELAY_S
from peernode.protocol.core.rows import Entry
from peernode.protocol.keyspaces.definitions import CONFLICT_LOG_KEYSPACE
from peernode.store import eraser
from peernode.store.check import check
from peernode.store.schema import PAGE_BYTES
from peernode.store.unused_space import stale_range

from .journaled_store import JournaledStore

KEYS = 1500
ERASED_RECORD = Entry(CONFLICT_LOG_KEYSPACE, b"record", 1, b"n" * 32, 1, 1, None)


@pytest.fixture
def store(tmp_path, monkeypatch):
    with closing(JournaledStore(tmp_path / "store.sqlite")) as store:
        monkeypatch.setattr(eraser, "time", SimpleNamespace(monotonic=lambda: store.now_s))
        yield store


def entry(number, value):
    return Entry(1, b"%05d" % number, number, b"n" * 32, 1, number + 1, value)


def traces(store):
    """Return how many parts of secret values the files contain."""
    return sum(file.read_bytes().count(b"secret") for file in store.path.parent.iterdir())


def replace_secrets(store, replacement):
    """Write secrets of changing sizes, which SQLite moves between pages, and replace them. Return all values."""
    random, values = Random(1), {}
    for _ in range(4):
        for number in random.sample(range(KEYS), KEYS // 2):
            repeats = 17_000 if number < 4 else random.randrange(1, 60)
            values[number] = (b"secret" if number % 2 else b"public") * repeats
        store.commit(*(entry(*it) for it in values.items()))
        store.pipeline.hurry()
        store.advance(0)
    replaced = {number: replacement for number in values if number % 2}
    store.commit(*(entry(*it) for it in replaced.items()))
    return values | replaced


def assert_intact(store, values):
    store.close()
    store.open()
    assert check(store.path) == 0
    assert {number: store.reader.get(1, b"%05d" % number).value for number in values} == values


@pytest.mark.parametrize("replacement", [None, b"other"], ids=["deleted", "overwritten"])
@pytest.mark.parametrize("is_busy", [False, True], ids=["idle", "busy"])
def test_replaced_values_leave_all_files(store, replacement, is_busy):
    """Later commits neither postpone the erasure nor bring fragments back, and an idle store then has no work."""
    values = replace_secrets(store, replacement)
    for _ in range(2):
        for _ in range(10):
            if is_busy:
                store.commit(*(entry(*it) for it in values.items()))
            store.advance(ERASE_DELAY_S / 10)
        assert traces(store) == 0
    assert is_busy or store.pipeline.due_in_s() is None
    assert_intact(store, values)


@pytest.mark.parametrize("is_killed", [False, True])
def test_an_erased_record_has_a_large_database_swept(store, monkeypatch, is_killed):
    """Only the sweep removes the last fragments. Commits between its steps, or a restart, bring none back."""
    monkeypatch.setattr(eraser, "ERASE_STEP_PAGES", 16)
    values = replace_secrets(store, None)
    store.advance(ERASE_DELAY_S)
    assert traces(store) > 0
    store.commit(ERASED_RECORD)
    store.now_s += JOURNAL_DELETE_DELAY_S
    for _ in range(3):
        store.pipeline.maintain()
        store.worker.step()
        store.commit(*(entry(*it) for it in values.items()))
        store.pipeline.hurry()
    if is_killed:
        store.close()
        store.open()
    store.advance(ERASE_DELAY_S)
    assert (traces(store), store.pipeline.due_in_s()) == (0, None)
    assert store.reader.get_meta(eraser.UNERASED_META_KEY) is None
    assert_intact(store, values)


def test_a_long_read_delays_only_the_erasure(store):
    """The attempts to truncate the WAL do not apply the journal early, and succeed once the read has ended."""
    store.commit(entry(0, b"secret"))
    store.advance(ERASE_DELAY_S)
    with store.reader.snapshot():
        store.reader.replicas()
        store.commit(entry(0, None))
        store.advance(ERASE_DELAY_S)
        store.commit(entry(1, b"later"))
        store.advance(ERASE_RETRY_S)
        assert traces(store) > 0 and b"later" in store.journal()
    store.advance(ERASE_RETRY_S)
    assert traces(store) == 0


@pytest.mark.parametrize(
    ("header", "page_count", "expected"),
    [
        ("0d 0000 0001 0f00 00 0f00", 9, range(10, 0xF00)),
        ("0d 0000 0001 0f00 00 0e00", 9, None),
        ("0d 0000 0001 1f00 00 1f00", 9, None),
        ("0d 0000 ffff 0f00 00 0f00", 9, None),
        ("00 0000 0001 0f00 00 0f00", 9, None),
        ("02 0000 0000 0f00 00 0f00", 2 << 24, None),
    ],
    ids=["leaf", "cell in the middle", "start beyond the page", "too many cells", "overflow", "huge file"],
)
def test_only_intact_tree_pages_are_cleared(header, page_count, expected):
    """A corrupt header, or a page number that looks like one, must not cost any data."""
    assert stale_range(bytes.fromhex(header).ljust(PAGE_BYTES, b"x"), 0, page_count) == expected
