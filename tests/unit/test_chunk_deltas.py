"""Tests of the encoding of chunks as compressed differences."""

import zlib
from random import Random

import pytest

from peernode.protocol.core.blob_format import Chunk
from peernode.protocol.features.blobs.delta import (
    DEFLATED,
    PLAIN,
    STEP,
    Basis,
    Decoded,
    SimilarChunks,
    encode,
)
from peernode.protocol.limits import CHUNK_BYTES_MAX

NOISE = Random(1).randbytes(CHUNK_BYTES_MAX - 100)
TEXT = b"".join(b"%d %s ok\n" % (at, NOISE[at : at + 8].hex().encode()) for at in range(0, 240_000, 8))
PAGES = b"".join(
    b"\r\0\0" + NOISE[at : at + 900].hex().encode() + bytes(2293) for at in range(0, 200_000, 900)
)


@pytest.mark.parametrize("old", [NOISE, TEXT, PAGES], ids=["noise", "text", "pages"])
@pytest.mark.parametrize("at", [0, 400_000, CHUNK_BYTES_MAX])
def test_an_insertion_costs_a_few_pieces(old, at):
    """The checksums and the response are small, wherever a line is inserted."""
    new, basis = old[:at] + b"a new line\n" + old[at:], Basis([old])
    encoded = encode(new, basis.checksums, may_compress=True)
    assert basis.decode(encoded) == (new, True)
    assert len(basis.checksums) + len(encoded) < 20_000


def test_only_what_shrinks_and_may_be_compressed_is_compressed():
    """Everything else grows by a header of nine bytes."""
    assert len(encode(TEXT, b"", may_compress=True)) < len(TEXT) / 2
    assert len(encode(TEXT, b"", may_compress=False)) == len(TEXT) + 9
    assert len(encode(NOISE, b"", may_compress=True)) == len(NOISE) + 9


@pytest.mark.parametrize("unit", [b"", b"\0", b",a", b"a", NOISE[:1024] + b"\n"], ids=len)
def test_repetitive_chunks_of_the_largest_size_survive(unit):
    """The limits of the decoder admit whatever the encoder produces."""
    chunk = (unit * (CHUNK_BYTES_MAX // max(1, len(unit)) + 1))[:CHUNK_BYTES_MAX]
    for basis in (Basis(), Basis([chunk[:50_000]]), Basis([chunk] * 4)):
        assert basis.decode(encode(chunk, basis.checksums, may_compress=True)).data == chunk


def test_oversized_and_malformed_responses_are_refused():
    """Neither DEFLATE nor repeated pieces expand a response beyond one chunk."""
    basis, good = Basis([TEXT]), encode(TEXT[:5000], b"", may_compress=True)
    for encoded in (
        b"",
        good[:-1],
        good + b"x",
        b"\2" + STEP.pack(0, 0, 0),
        DEFLATED + zlib.compress(STEP.pack(0, 0, 1 << 23) + bytes(1 << 23), wbits=-15),
        PLAIN + STEP.pack(0, len(basis.checksums) // 4, 0) * 2,
        PLAIN + STEP.pack(0, 0, 0) * 100_000,
        PLAIN + STEP.pack(60_000, 1, 0),
        PLAIN + STEP.pack(0, 0, 2) + b"x",
    ):
        assert basis.decode(encoded) is None


def test_no_input_raises():
    """Any checksums can be answered, and any damaged response can be decoded."""
    random, basis = Random(2), Basis([TEXT[:30_000]])
    for _ in range(300):
        checksums = basis.checksums[: random.randrange(60)] + random.randbytes(random.randrange(9))
        encoded = bytearray(encode(TEXT[:20_000], checksums, may_compress=random.random() < 0.5))
        encoded[random.randrange(min(40, len(encoded)))] = random.randrange(256)
        decoded = basis.decode(bytes(encoded))
        assert decoded is None or len(decoded.data) <= CHUNK_BYTES_MAX


def test_bases_are_the_replaced_chunks_at_the_same_place():
    """Shared chunks do not count for the offset."""
    a, b, c, d, x, y = (Chunk(name.encode(), 10) for name in "abcdxy")
    similar = SimilarChunks([a, b, c, d], [x, a, c, y._replace(size=15)])
    assert [similar.bases_of(name) for name in (b"x", b"y", b"a")] == [[b"b"], [b"d"], []]


def test_unrelated_blobs_are_only_probed():
    """Few chunks cost checksums, until one of them finds a common piece."""
    old, new = ([Chunk(b"%d" % number, 10) for number in range(at, at + 100)] for at in (0, 100))
    similar, tried = SimilarChunks(old, new), []
    for index, chunk in enumerate(new):
        if similar.bases_of(chunk.hash):
            tried.append(index)
            similar.on_decoded(Decoded(b"", index >= 50))
    assert tried == [0, 1, 16, 32, 48, *range(64, 100)]
