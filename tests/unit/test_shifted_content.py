"""Tests that content which has shifted within a large file is found in its earlier version."""

from random import Random

import pytest

from peernode.bridges.files.large.large_format import LARGEST_CHUNK_BYTES, chunk_end
from peernode.protocol.core.blob_format import chunk_of
from peernode.protocol.features.blobs.delta import Basis, SimilarChunks, encode

MB = 1_000_000
KINDS = {
    "lines": lambda noise: noise.hex("\n", 30).encode(),
    "long lines": lambda noise: noise.hex("\n", 2000).encode(),
    "one line": lambda noise: noise.hex(",", 12).encode(),
    "utf-16": lambda noise: noise[: len(noise) // 2].hex("\n", 30).encode("utf-16-le"),
    "binary": lambda noise: noise + noise[::-1],
}
CHANGES = {
    "small cut": lambda old, _: old[300_000:],
    "large cut": lambda old, _: old[3 * MB :],
    "cut in the middle": lambda old, _: old[:MB] + old[3 * MB :],
    "insertion": lambda old, new: new + old,
}


def chunks_of(data):
    chunks = {}
    while data:
        end = chunk_end(data[:LARGEST_CHUNK_BYTES])
        chunks[chunk_of(data[:end])], data = data[:end], data[end:]
    return chunks


def cost(old, new):
    """Return the uncompressed bytes that fetching `new` takes in both directions."""
    old, new = chunks_of(old), chunks_of(new)
    similar, stored, total = SimilarChunks([*old], [*new]), {it.hash: old[it] for it in old}, 0
    for chunk in (it for it in new if it not in old):
        basis = Basis(map(stored.get, similar.bases_of(chunk.hash)))
        encoded = encode(new[chunk], basis.checksums, may_compress=False)
        total += len(basis.checksums) + len(encoded)
        if basis.checksums:
            similar.on_decoded(basis.decode(encoded))
        if similar.should_locate(chunk.hash, len(encoded)):
            for old_hash, offset in similar.take_unindexed():
                similar.index(stored[old_hash], offset)
            similar.locate(chunk.hash, new[chunk])
    return total


@pytest.mark.slow
@pytest.mark.long(except_for=["small cut-lines"])
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("change", CHANGES)
def test_a_shift_costs_about_one_chunk(kind, change):
    """Every chunk is edited as well, so that the result does not depend on boundaries that happen to agree."""
    old, inserted = KINDS[kind](Random(1).randbytes(4 * MB)), KINDS[kind](Random(2).randbytes(MB))
    new = CHANGES[change](old, inserted)
    new = b"edit".join(new[at : at + 500_000] for at in range(0, len(new), 500_000))
    assert cost(old, new) < max(0, len(new) - len(old)) + 1.5 * LARGEST_CHUNK_BYTES
