"""The formats in which clients name blobs and save them to files."""

from io import BytesIO

import pytest

from peernode.cli.formats.jsonl import INCOMPLETE_BLOB, BlobChunk, BlobValue, encode_item, read_lines
from peernode.client import blob_format as client
from peernode.protocol.core import blob_format as core

REF = client.reference_of([client.chunk_of(b"a"), client.chunk_of(b"bc")])
FIRST, SECOND = BlobChunk(b"k", 1, 3, b"a", None), BlobChunk(b"k", 2, 3, b"bc", None)
VALUE = BlobValue(b"k", REF.packed + b"rest", None, is_sibling=False)


def test_client_and_core_agree_on_the_formats() -> None:
    """Both compute the same reference, recognize the same values, and have the same limits."""
    assert core.reference_of([core.chunk_of(b"a"), core.chunk_of(b"bc")]).packed == REF.packed
    assert (client.BLOB_CHUNKS_MAX, client.BLOB_BYTES_MAX) == (core.BLOB_CHUNKS_MAX, core.BLOB_BYTES_MAX)
    for size in range(len(VALUE.value)):
        assert client.split_value(VALUE.value[:size])[0] == core.reference_in(VALUE.value[:size])


def test_lines_make_the_round_trip() -> None:
    """A blob may follow an abandoned attempt, and its key is counted once."""
    items = [FIRST, FIRST, SECOND, VALUE, BlobValue(b"k", b"small", None, is_sibling=True)]
    lines = list(read_lines(BytesIO(b"".join(map(encode_item, items)))))
    assert [it.item for it in lines] == items
    assert [it.item for it in lines if not it.is_continuation] == [VALUE]


@pytest.mark.parametrize(
    "chunks",
    [
        [],
        [FIRST],
        [SECOND],
        [SECOND, FIRST],
        [FIRST, SECOND._replace(data=b"xx")],
        [FIRST._replace(key=b"j"), SECOND],
    ],
)
def test_value_without_its_chunks_is_rejected(chunks: list[BlobChunk]) -> None:
    """Missing, reordered, changed and foreign chunks are noticed before the value is written."""
    *_, last = read_lines(BytesIO(b"".join(map(encode_item, [*chunks, VALUE]))))
    assert (last.item, last.reason) == (None, INCOMPLETE_BLOB)
