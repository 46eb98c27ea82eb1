"""Reads give the same results whether rows are in the journal, in the database, or in both."""

from contextlib import closing
from itertools import count, islice
from random import Random

import pytest
import trio
from msgspec.structs import replace

from peernode.daemon.store_thread import StoreThread
from peernode.limits import JOURNAL_AGE_MAX_S
from peernode.memory_budget import FULL_BUDGET
from peernode.protocol.collections.layout import GROUP_BYTES
from peernode.protocol.core.effects import Stage
from peernode.protocol.core.rows import DroppedRow, Entry, HeadRow, MetaRow, RecordRow, ReplicaRow, ShardRows
from peernode.protocol.expiry_encoding import (
    COUNTER_REFRESHES_MIN,
    DELETED_MS,
    counter_expiry,
    versioned_expiry,
)
from peernode.protocol.keepalive_hook import ITEMS_PER_REPORT
from peernode.protocol.keyspaces.definitions import MEMBERS_KEYSPACE
from peernode.protocol.limits import SCAN_EXPIRED_SAMPLE
from peernode.protocol.replica.store import first_present
from peernode.store.changes import Changes
from peernode.store.committer import JournalApplied
from peernode.store.journal import indexes
from peernode.store.journal.overlay import Overlay
from peernode.store.reader import StoreReader
from peernode.store.writer import StoreWriter

from ...waiting import wait_until
from .journaled_store import JournaledStore

ORIGINS = [(b"a" * 32, 1), (b"a" * 32, 2), (b"b" * 32, 1)]
KEYSPACES = (MEMBERS_KEYSPACE, 77, 78)
GROUPS = [bytes(GROUP_BYTES), b"\xff" * GROUP_BYTES]
KEYS = [group + name for group in GROUPS for name in (b"", b"\0", b"a", b"a\0", b"b", b"\xff")]


@pytest.fixture
def store(tmp_path):
    with closing(JournaledStore(tmp_path / "store.sqlite")) as store:
        yield store


def entry(number, value=b"v"):
    return Entry(77, b"%06d" % number, 1 << 16, *ORIGINS[0], number + 1, value)


def random_rows(random, seqs):
    rows = [DroppedRow(random.choice(KEYSPACES), random.choice(KEYS))]
    for seq in islice(seqs, random.choice([1, 2, 12])):
        value, origin = (
            random.choice([None, random.randbytes(8), random.randbytes(30)]),
            random.choice(ORIGINS),
        )
        expires_ms = random.choice(
            [0, 0, DELETED_MS, random.randint(2, 9), versioned_expiry(1), counter_expiry(1)]
        )
        lifetime = (
            expires_ms,
            random.choice([0, 0, 5, COUNTER_REFRESHES_MIN]),
            random.choice([b"", b"source"]),
        )
        full_key = random.choice(KEYSPACES), random.choice(KEYS)
        rows.append(Entry(*full_key, random.randint(1, 9) << 16, *origin, seq, value, *lifetime))
        rows.append(HeadRow(*origin, seq, ((seq + 2, seq + 3),), seq // 2))
    return (*rows, MetaRow("name", random.randbytes(1)), RecordRow("kind", random.choice(KEYS), value))


def in_order(entries, index):
    """Return the order and the content of a result whose ties may come in any order."""
    entries = list(entries)
    return [index.position(it)[0] for it in entries], set(entries)


def read_all(store, random):
    keyspace, key, origin = random.choice(KEYSPACES), random.choice(KEYS), random.choice(ORIGINS)
    in_range = keyspace, random.choice([b"", *KEYS]), random.choice([None, None, *KEYS])
    low_ms, high_ms, seq = random.randrange(6), random.choice([3, 6, 1 << 62]), random.randrange(300)
    positions = random.choice([b"", b"\x40"]), random.choice([b"\xb0", b"\xff"])
    return [
        store.get_many(keyspace, KEYS),
        list(store.scan(*in_range)),
        list(store.scan_present(*in_range, 0, [])),
        [it for it in store.scan_present(*in_range, low_ms, []) if it.is_live_at(low_ms)],
        list(store.member_rows(GROUPS, *positions, low_ms, descending=random.random() < 0.5)),
        list(store.entries_after((keyspace, key))),
        list(store.checksummed_after((keyspace, key))),
        list(store.full_keys_after((keyspace, key))),
        list(store.by_origin(origin, seq)),
        store.seqs(origin, seq, 5),
        store.max_seq(origin),
        in_order(store.expiring(low_ms, high_ms), indexes.BY_EXPIRY),
        in_order(store.purgeable_values(low_ms, high_ms), indexes.BY_EXPIRY),
        in_order(store.expired_entries(low_ms, high_ms), indexes.BY_EXPIRY),
        in_order(store.tombstones(keyspace, low_ms, high_ms), indexes.TOMBSTONES),
        store.count(keyspace, low_ms, [key]),
        store.coverage(),
        store.get_meta("name"),
        list(store.records("kind").items()),
        [(store.record("kind", key), store.records_after("kind", key, 2)) for key in (b"", *KEYS)],
        store.replicas(),
    ]


def compare_with_sqlite(directory, seed, memory=FULL_BUDGET):
    random, seqs = Random(seed), count(1)
    with (
        closing(JournaledStore(directory / "a", memory)) as store,
        closing(JournaledStore(directory / "b", memory)) as plain,
    ):
        for step in range(80):
            rows = (
                *random_rows(random, seqs),
                ShardRows(1, random_rows(random, seqs)),
                ReplicaRow(1, 77, step),
            )
            assert store.commit(*rows)
            plain.writer.apply([Stage(1, rows)])
            plain.reader.on_durable(Changes([Stage(1, rows)]))
            random.choice([store.pipeline.hurry, store.worker.step, *[store.pipeline.maintain] * 3])()
            if step == 50:
                store.close()
                store.open()
            for ours, theirs in (
                (store.reader, plain.reader),
                (store.reader.shard(1), plain.reader.shard(1)),
            ):
                assert read_all(ours, Random(step)) == read_all(theirs, Random(step))
                for bound in ("next_expiry", "next_tombstone_keyspace"):
                    if (exact := getattr(theirs, bound)(step % 9)) is not None:
                        assert step % 9 < getattr(ours, bound)(step % 9) <= exact


@pytest.mark.parametrize(
    ("seed", "divisor"),
    [
        pytest.param(1, 0, marks=pytest.mark.long),
        (2, 3),
        pytest.param(3, indexes.RESORT_DIVISOR, marks=pytest.mark.long),
    ],
)
def test_journaled_rows_read_like_stored_ones(tmp_path, monkeypatch, seed, divisor):
    """Every query agrees with a store without a journal, while segments are sealed, applied and replayed."""
    monkeypatch.setattr(indexes, "RESORT_DIVISOR", divisor)
    compare_with_sqlite(tmp_path, seed, replace(FULL_BUDGET, entry_cache_bytes=1))


def test_the_comparison_catches_a_layer_that_is_released_early(tmp_path, monkeypatch):
    """A mutant that releases the active segment's rows together with the applied ones is caught."""
    discard = Overlay.discard
    monkeypatch.setattr(Overlay, "discard", lambda self, segment: discard(self, segment + 1))
    with pytest.raises(AssertionError):
        compare_with_sqlite(tmp_path, 1)


def test_a_new_bloom_filter_includes_journaled_keys(store):
    """A key that is only in the journal while the filter is built is found afterwards."""
    store.commit(entry(0))
    assert not any(store.reader.get(77, entry(it).key) for it in range(1, 50))
    store.advance(JOURNAL_AGE_MAX_S)
    assert store.reader.may_hold([entry(0), entry(1)]) == {entry(0).key}


@pytest.mark.long
def test_consuming_a_queue_takes_linear_time(store):
    """Reading and deleting the first key again and again does not skip all earlier deletes each time."""
    store.commit(*map(entry, range(600)))
    store.advance(JOURNAL_AGE_MAX_S)
    for number in range(600):
        assert next(store.reader.scan_present(77, b"", None, 0, [])) == entry(number)
        store.commit(entry(number, None))
        store.advance(0)
        assert store.reader.overlay.key_count < 100


@pytest.mark.parametrize("is_applied", [True, False], ids=["database", "older segment"])
@pytest.mark.parametrize(
    ("query", "arguments"),
    [
        ("scan", (77, b"", None)),
        ("scan_present", (77, b"", None, 0, [])),
        ("entries_after", ((0, b""),)),
        ("checksummed_after", ((0, b""),)),
        ("full_keys_after", ((0, b""),)),
        ("by_origin", (ORIGINS[0], 0)),
        ("seqs", (ORIGINS[0], 0, 1)),
    ],
)
def test_a_scan_reports_progress_while_it_skips_rows(store, query, arguments, is_applied):
    """The caller gets no control before the first result, so it could not send keepalives itself."""
    entries, reports = [*map(entry, range(20 * ITEMS_PER_REPORT))], []
    store.commit(*entries)
    store.pipeline.hurry()
    store.pipeline.maintain()
    if is_applied:
        store.advance(0)
    store.commit(*(DroppedRow(it.keyspace, it.key) for it in entries))
    store.reader.progress.report = lambda: reports.append(query)
    assert list(getattr(store.reader, query)(*arguments)) == []
    assert len(reports) >= 20


def test_a_listing_can_stop_within_journaled_deletes(store):
    """A long stretch of deleted keys yields a sample of their tombstones, at which a page can end."""
    numbers = range(3 * SCAN_EXPIRED_SAMPLE)
    store.commit(*map(entry, numbers))
    store.advance(JOURNAL_AGE_MAX_S)
    store.commit(*(entry(it, None) for it in numbers))
    assert [it.value for it in store.reader.scan_present(77, b"", None, 0, [])] == [None] * 3


def test_journaled_deletes_do_not_hide_that_a_keyspace_has_keys(store):
    """The sampled tombstones do not use up a sample of the first keys."""
    store.commit(*map(entry, range(SCAN_EXPIRED_SAMPLE + 1)))
    store.advance(JOURNAL_AGE_MAX_S)
    store.commit(*(entry(it, None) for it in range(SCAN_EXPIRED_SAMPLE)))
    assert list(first_present(store.reader, 77, 0, 1)) == [entry(SCAN_EXPIRED_SAMPLE)]


def test_the_database_waits_for_the_main_thread(tmp_path):
    """A segment is not applied before the reader has its last commit, of which a scan would otherwise see a part."""
    writer, outcomes, applied = StoreWriter(tmp_path / "s"), [], trio.Event()
    writer.apply([])

    def on_outcome(outcome):
        outcomes.append(outcome)
        if isinstance(outcome, JournalApplied):
            applied.set()

    async def handle_outcomes():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(thread.deliver_outcomes)
            await applied.wait()
            nursery.cancel_scope.cancel()

    with closing(StoreThread(writer, on_outcome)) as thread, closing(StoreReader(writer.path)) as database:
        thread.submit(Stage(1, (entry(0),)))
        wait_until(lambda: thread._outcomes)
        thread.hurry_journal()
        wait_until(lambda: thread._awaited_count or len(thread._outcomes) == 2)
        assert list(database.scan(77, b"", None)) == []
        trio.run(handle_outcomes)
        assert (list(database.scan(77, b"", None)), len(outcomes)) == ([entry(0)], 2)


@pytest.mark.parametrize("replica", [0, 3])
def test_full_statements_store_every_column(store, replica):
    """Long runs of plain values, which take a shorter statement, can replace entries with a TTL."""
    for lifetime in ((9, 5, b"source"), ()):
        rows = tuple(
            Entry(77, b"%04d" % it, it, *ORIGINS[it % 3], it, b"%d" % it, *lifetime) for it in range(600)
        )
        store.commit(*([ShardRows(replica, rows)] if replica else rows))
        store.advance(JOURNAL_AGE_MAX_S)
        assert tuple((store.reader.shard(replica) if replica else store.reader).scan(77, b"", None)) == rows
