"""Tests of entries: version order, wire encoding and hashing."""

from itertools import combinations, permutations

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from peernode.protocol.core.rows import Entry
from peernode.protocol.replica.entry import (
    from_rows,
    hashes_of,
    outranks,
    refreshes_in,
    row_bytes,
    to_rows,
    version_text,
)
from peernode.protocol.types import NodeId

from ..fixtures.messages import counters, timestamps
from ..fixtures.replica import item_hash

node_ids = st.binary(min_size=32, max_size=32).map(NodeId)
entries = st.builds(
    Entry,
    counters,
    st.binary(max_size=6),
    timestamps,
    node_ids,
    counters,
    counters,
    st.none() | st.binary(max_size=6),
    counters,
    timestamps,
)
A, B = NodeId(b"a" * 32), NodeId(b"b" * 32)
BASE = Entry(1, b"k", 5, A, 6, 7, b"v", 8)


def test_versions_are_ordered_by_timestamp_node_lineage_and_seq() -> None:
    """Versions compare lexicographically: a field matters only if all earlier fields are equal."""
    ascending = [(1, A, 1, 1), (1, A, 1, 2), (1, A, 2, 1), (1, B, 1, 1), (2, A, 1, 1)]
    for order in permutations(ascending):
        ordered = sorted((Entry(1, b"k", *version, b"") for version in order), key=lambda e: e.version)
        assert [entry.version for entry in ordered] == ascending


def test_ttl_refresh_outranks_its_write_but_no_later_write() -> None:
    """A login session that one node deleted stays deleted even if another node later refreshes its TTL."""
    written = Entry(1, b"k", 10, B, 1, 1, b"v", 100)
    refreshed = Entry(1, b"k", 50, A, 1, 1, b"v", 200, refreshes=10)
    again = Entry(1, b"k", 60, A, 1, 2, b"v", 150, refreshes=10)
    deleted = Entry(1, b"k", 11, A, 1, 3, None)
    ascending = [written, refreshed, again, deleted]
    for one, other in combinations(ascending, 2):
        assert outranks(other, one) and not outranks(one, other)


@given(entries, entries)
def test_equal_version_texts_mean_the_same_write(one: Entry, other: Entry) -> None:
    """Version strings are opaque to clients and serve only as write conditions, so only equality matters."""
    other = msgspec.structs.replace(other, node=one.node)
    assert (version_text(one) == version_text(other)) == (one.version == other.version)
    assert version_text(one).isascii() and " " not in version_text(one)


@given(entries)
def test_entry_wire_round_trip(entry: Entry) -> None:
    """An entry is restored from its wire row and origin, and the row never exceeds the `row_bytes` estimate."""
    (row,) = to_rows([entry])
    assert list(from_rows(entry.origin, [row], refreshes_in([entry]))) == [entry]
    assert len(msgspec.msgpack.encode(row)) <= row_bytes(entry)


CHANGES = {"keyspace": 2, "key": b"l", "hlc": 6, "node": B, "lineage": 7, "seq": 8, "value": b"w"}


@pytest.mark.parametrize("field", CHANGES)
def test_every_field_of_a_version_enters_the_digest(field: str) -> None:
    """Two nodes with equal digests hold the same versions with the same values."""
    assert item_hash(msgspec.structs.replace(BASE, **{field: CHANGES[field]})) != item_hash(BASE)


def test_hash_separates_key_from_value() -> None:
    """Moving a byte from the value to the key changes an entry's hash."""
    moved = msgspec.structs.replace(BASE, key=b"kv", value=b"")
    assert item_hash(moved) != item_hash(BASE)


def test_an_entry_lives_until_its_expiry() -> None:
    """An entry is dead from its expiry millisecond on. Without expiry it stays live. A tombstone is never live."""
    assert [BASE.is_live_at(ms) for ms in (0, 7, 8, 9)] == [True, True, False, False]
    assert msgspec.structs.replace(BASE, expires_ms=0).is_live_at(2**62)
    assert not msgspec.structs.replace(BASE, value=None).is_live_at(0)


def test_hashes_are_the_same_in_every_build() -> None:
    """Nodes compare digests with each other, so the entry hash must never change."""
    assert item_hash(BASE) == 0xC609CD98E4BBA5AE2A59F17262ECE4CC


HASH_WITHOUT_VALUE = 0x00174DCC1F4E1B569E616273DC50E981
HASH_WITH_VALUE = 0x81E5A59FC0C8ED0FBBDED81AF93F8C33


@pytest.mark.parametrize(
    ("value", "expires_ms", "hashes"),
    [
        (b"v", 0, (HASH_WITH_VALUE, HASH_WITH_VALUE)),
        (b"v", 5, (HASH_WITH_VALUE, HASH_WITHOUT_VALUE ^ 10)),
        (b"", 0, (HASH_WITHOUT_VALUE, HASH_WITHOUT_VALUE)),
        (None, 0, (HASH_WITHOUT_VALUE, HASH_WITHOUT_VALUE ^ 1)),
        (None, 5, (HASH_WITHOUT_VALUE, HASH_WITHOUT_VALUE ^ 10)),
    ],
)
def test_row_hashes_are_those_of_the_releases(value: bytes | None, expires_ms: int, hashes: tuple) -> None:
    """The row hash omits the value of an entry with a TTL, and distinguishes a delete from an empty value."""
    assert hashes_of(Entry(1, b"k", 2, NodeId(bytes(32)), 3, 4, value, expires_ms)) == hashes
