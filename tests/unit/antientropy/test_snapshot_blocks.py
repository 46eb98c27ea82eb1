"""The building and the validation of snapshot blocks."""

import msgspec
import pytest
from msgspec.structs import replace

from peernode.protocol.antientropy.snapshot.blocks import BlockBuilder, SnapshotBlock
from peernode.protocol.core.blob_format import REF_MAGIC
from peernode.protocol.core.rows import Entry
from peernode.protocol.errors import ProtocolViolation
from peernode.protocol.limits import SYNC_ROWS_MAX
from peernode.protocol.replica.store import CorruptRow
from peernode.protocol.types import NodeId

FIRST = Entry(5, b"a", 10, NodeId(bytes(32)), 1, 1, b"value")
SECOND = replace(FIRST, key=b"b", seq=2, value=b"")


def encode(*entries: Entry) -> bytes:
    builder = BlockBuilder(None, SYNC_ROWS_MAX)
    rows = ((it, 0xFFFFFFFF) for it in entries)
    while not builder.add(rows, 100):
        pass
    return builder.encode()


@pytest.mark.parametrize(
    "change",
    [{"value": None}, {"expires_ms": 9}, {"refreshes": 3, "source": b"s"}, {"value": REF_MAGIC + bytes(60)}],
)
def test_only_plain_rows_are_sent_in_columns(change):
    """A tombstone, an expiring or refreshed value and a blob reference arrive unchanged among the rows to merge."""
    other = replace(FIRST, key=b"c", seq=3, **change)
    block = SnapshotBlock.decode(encode(FIRST, SECOND, other), None)
    assert ([*block.plain_rows().entries()], [*block.other_entries()]) == ([FIRST, SECOND], [other])


@pytest.mark.parametrize("expires_ms", [0, 1 << 60])
def test_block_fits_into_a_bulk_response(expires_ms):
    """The size limit holds even if each row has its own origin and the largest numbers."""
    large = 1 << 60
    rows = [
        Entry(
            large,
            b"%05d" % it,
            large,
            FIRST.node,
            large + it,
            large,
            bytes(250 if expires_ms else 123),
            expires_ms,
            expires_ms,
        )
        for it in range(4200)
    ]
    assert len(encode(*rows)) < 1_000_000


@pytest.mark.parametrize(
    "change",
    [
        {"keys": [b"b", b"b"]},
        {"keys": [b"", b"b"]},
        {"keys": [b"a", b"c"]},
        {"seqs": [1]},
        {"hlcs": [1, -1]},
        {"values": [b"", None]},
        {"origin_indexes": [0, 1]},
        {"bucket_sums": [(1024, b"")]},
    ],
)
def test_invalid_columns_are_refused(change):
    """Columns that the store could not insert are refused before anything is staged."""
    block = SnapshotBlock.decode(encode(FIRST, SECOND), None)
    with pytest.raises(ProtocolViolation):
        SnapshotBlock.decode(
            msgspec.msgpack.encode(replace(block, plain=replace(block.plain, **change))), None
        )


def test_rows_must_ascend():
    """A receiver refuses a block that overlaps the previous one, and a donor refuses to read a disordered index."""
    with pytest.raises(ProtocolViolation):
        SnapshotBlock.decode(encode(FIRST, SECOND), (5, b"a"))
    with pytest.raises(CorruptRow):
        encode(SECOND, FIRST)
