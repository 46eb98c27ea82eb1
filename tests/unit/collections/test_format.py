"""Tests of the collection row format: exact bytes, limits and malformed entries."""

from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from peernode.protocol.collections import packed
from peernode.protocol.collections.layout import CollectionKind, owner_of
from peernode.protocol.core.rows import Entry
from peernode.protocol.errors import ProtocolViolation
from peernode.protocol.inputs import Input
from peernode.protocol.keyspaces.definitions import DEFAULT_ID, MEMBERS_KEYSPACE
from peernode.protocol.limits import COMMAND_ROWS_MAX, KEY_BYTES_MAX, VALUE_BYTES_MAX
from peernode.protocol.replica.entry import WireEntry, from_rows, to_rows

from ..fixtures.node import EPOCH_MS
from .rig import FULL_KEY, Site, add, expire, overwrite

GOLDEN = Path(__file__).with_name("entries-v6.json")
"""The entries that protocol version 6 writes for `golden_site`, with bytes in base64. Never change this file."""
DEADLINE_MS = EPOCH_MS + 900_000


def golden_site() -> Site:
    site = Site()
    site.run(
        add(b"user", b"admin", value=b"yes"),
        add(b"token", expires_ms=DEADLINE_MS - 1),
        expire(DEADLINE_MS),
        replace(add(b"red", value=b"", kind=CollectionKind.SET), key=b"set"),
        replace(add(b"anna", value=b"1.5", kind=CollectionKind.ZSET), key=b"zset"),
    )
    return site


def golden_entries() -> list[Entry]:
    return msgspec.json.decode(GOLDEN.read_bytes(), type=list[Entry])


def test_this_build_writes_the_golden_entries() -> None:
    """The written keys, values, timestamps and floors (cutoffs for deleted members) match the golden file."""
    assert list(golden_site().disk.entries.values()) == golden_entries()


def test_this_build_reads_the_golden_entries() -> None:
    """The golden entries decode to the expected members, order, key and field TTLs, and owning keys."""
    site = Site("reader")
    site.merge(golden_entries())
    site.commit()
    read, time_ms = site.collections, site.time_ms
    assert site.names() == [b"user", b"admin", b"token"]
    assert read.state(FULL_KEY, time_ms).deadline_ms == DEADLINE_MS
    assert read.member(FULL_KEY, b"token", time_ms).expires_ms == DEADLINE_MS - 1
    assert read.state((DEFAULT_ID, b"set"), time_ms).kind is CollectionKind.SET
    assert read.index((DEFAULT_ID, b"zset"), time_ms).ranked == [(1.5, b"anna")]
    owners = [owner_of(it) for it in golden_entries() if it.keyspace == MEMBERS_KEYSPACE]
    assert owners == [*[FULL_KEY] * 4, (DEFAULT_ID, b"set"), (DEFAULT_ID, b"zset")]


def test_the_largest_member_fits_into_a_message() -> None:
    """Only the rows of collections may exceed the size limit for values."""
    site = Site()
    site.run(replace(add(b"n", value=bytes(VALUE_BYTES_MAX - 1)), key=bytes(KEY_BYTES_MAX)))
    (entry,) = (it for it in site.disk.entries.values() if it.keyspace == MEMBERS_KEYSPACE)
    (row,) = msgspec.msgpack.decode(msgspec.msgpack.encode(to_rows([entry])), type=list[WireEntry])
    assert from_rows(entry.origin, [row]) == [entry]
    with pytest.raises(ProtocolViolation, match="a value of"):
        from_rows(entry.origin, [replace(row, keyspace=DEFAULT_ID)])


@pytest.mark.parametrize(
    ("write", "code"),
    [
        (add(b"", b"n", value=bytes(VALUE_BYTES_MAX)), "too_large"),
        (add(*(b"%d" % it for it in range(COMMAND_ROWS_MAX + 1))), "too_large"),
        (replace(add(b"n", value=b"nan", kind=CollectionKind.ZSET), replace=True), "invalid"),
        (add(b"n", expires_ms=1 << 60), "invalid"),
        (add(b"n", kind=CollectionKind.SET), "conflict"),
        (expire(-1), "invalid"),
    ],
    ids=["member", "rows", "score", "expiry", "kind", "deadline"],
)
def test_a_refused_write_stages_nothing(write: Input, code: str) -> None:
    """An invalid write leaves the disk unchanged, and `check_write` predicts its error."""
    site = Site()
    site.run(add(b"x"))
    before, error = dict(site.disk.entries), site.collections.check_write(write, site.time_ms)
    assert error.code == code
    assert site.run(write) == [error] and site.disk.entries == before


@pytest.mark.parametrize("cut", [slice(20), slice(-2), slice(-1)], ids=["head", "name", "score"])
def test_a_malformed_row_is_an_error(cut: slice) -> None:
    """A malformed row is not treated as an absent member, and does not crash a node with a loaded index."""
    site, other = Site("a"), Site("b")
    site.run(add(b"x", kind=CollectionKind.ZSET))
    site.names()
    other.run(add(b"y", kind=CollectionKind.ZSET))
    site.merge(
        [
            replace(it, value=it.value[cut])
            for it in other.disk.entries.values()
            if it.keyspace == MEMBERS_KEYSPACE
        ]
    )
    assert site.collections.index(FULL_KEY, site.time_ms).code == "internal"
    site.run(add(b"y", kind=CollectionKind.ZSET))
    assert sorted(site.names()) == [b"x", b"y"]


def test_a_malformed_packed_value_is_an_error() -> None:
    """A malformed packed value is not converted to rows, but can be replaced."""
    site = Site()
    site.run(overwrite(packed.MAGIC[CollectionKind.HASH] + b"\xc1"))
    assert site.collections.state(FULL_KEY, site.time_ms).code == site.run(add(b"x"))[0].code == "internal"
    site.run(replace(add(b"x"), replace=True))
    assert site.names() == [b"x"]
