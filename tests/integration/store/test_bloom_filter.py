"""The store's Bloom filter never reports a key as absent that SQLite would find."""

from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from peernode.protocol.core.effects import Stage
from peernode.protocol.core.rows import DroppedRow, Entry
from peernode.protocol.types import CommitNumber, NodeId
from peernode.store.reads import bloom_filter
from peernode.store.reads.bloom_filter import OVERLAP, STEP_KEYS, KeyFilter
from peernode.store.schema import open_reader
from peernode.store.writer import StoreWriter


def stage(*rows: Entry | DroppedRow) -> list[Stage]:
    return [Stage(CommitNumber(1), rows)]


def entries(keys: list[bytes]) -> list[Entry]:
    return [Entry(key[-1] % 2, key, 1, NodeId(bytes(32)), 1, 1, b"v") for key in keys]


@pytest.mark.long
def test_no_false_negatives_across_rebuilds(tmp_path: Path, monkeypatch) -> None:
    """After a churn of five times its capacity, the filter has all stored keys and rejects most others."""
    monkeypatch.setattr(bloom_filter, "KEY_FILTER_BYTES_MIN", 1024)
    monkeypatch.setattr(bloom_filter, "STORE_BYTES_PER_FILTER_BYTE", 64)
    rng, present = Random(1), list[bytes]()
    with closing(StoreWriter(tmp_path / "s")) as writer, closing(open_reader(tmp_path / "s")) as connection:
        key_filter = KeyFilter(connection)
        for _ in range(100):
            new, dropped = [rng.randbytes(8) for _ in range(200)], present[:-1500]
            writer.apply(stage(*entries(new), *(DroppedRow(it.keyspace, it.key) for it in entries(dropped))))
            key_filter.add(new)
            present = present[-1500:] + new
            assert not any(map(key_filter.is_absent, present))
            assert key_filter.may_hold(present + dropped) == {
                it for it in present + dropped if not key_filter.is_absent(it)
            }
            for _ in range(20):
                key_filter.record_miss()
        assert sum(key_filter.is_absent(rng.randbytes(9)) for _ in range(1000)) > 700


def test_false_positive_rate_is_low(tmp_path: Path, monkeypatch) -> None:
    """At eight filter bytes per key, about 1 in 350 absent keys passes. One hash would let 1 in 64 pass."""
    monkeypatch.setattr(bloom_filter, "KEY_FILTER_BYTES_MIN", 80_000)
    with closing(StoreWriter(tmp_path / "s")), closing(open_reader(tmp_path / "s")) as connection:
        key_filter = KeyFilter(connection)
        for _ in range(bloom_filter.STEP_MISSES):
            key_filter.record_miss()
        key_filter.add([b"there %d" % it for it in range(10_000)])
        assert len(key_filter.may_hold([b"not there %d" % it for it in range(50_000)])) < 50_000 / 150


@pytest.mark.parametrize("place", [STEP_KEYS - OVERLAP, STEP_KEYS - 1, STEP_KEYS])
def test_corrupt_key_does_not_hide_later_keys(tmp_path: Path, place: int) -> None:
    """Building the filter skips no keys if a scan step ends on a corrupt key that sorts after all others."""
    path, keys = tmp_path / "s", [b"key %04d0" % it for it in range(3 * STEP_KEYS)]
    with closing(StoreWriter(path)) as writer:
        writer.apply(stage(*entries(keys)))
        writer.wal.truncate()
    path.write_bytes(path.read_bytes().replace(keys[place], b"z" + keys[place][1:]))
    with closing(open_reader(path)) as connection:
        key_filter = KeyFilter(connection)
        for _ in range(200):
            key_filter.record_miss()
        query = "SELECT * FROM entry WHERE keyspace = ? AND key = ?"
        found = [key for key in keys if connection.execute(query, (0, key)).fetchone()]
        assert (len(found) > 2 * STEP_KEYS, any(map(key_filter.is_absent, found))) == (True, False)
