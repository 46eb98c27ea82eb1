"""Hashes and references that a client has made up cost no lasting memory, and damage no blob."""

from os import urandom

import pytest

from peernode.client import PeernodeError
from peernode.client.blob_format import BLOB_CHUNKS_MAX, BlobRef, Chunk, pack_chunk_list
from peernode.client.blobs import Blobs
from peernode.protocol.features.blobs.catalog import KeyspaceBlobs
from peernode.protocol.limits import UNKNOWN_BLOBS_MAX

from ...bench.first_copy import memory_mib
from .content import load, store


@pytest.mark.long
def test_offers_of_absent_chunks_take_no_memory(daemons):
    """Open uploads keep nothing of the chunks that they have only named, in an offer or in a list that fails."""
    daemon = daemons("a").start()
    lists = [pack_chunk_list([Chunk(urandom(32), 1) for _ in range(BLOB_CHUNKS_MAX)]) for _ in range(2)]
    with daemon.connect() as client:
        sizes = []
        for _ in range(8):
            handle = client.call("blob.begin", size=1)["handle"]
            assert client.call("blob.offer", handle=handle, chunks=lists[0])["missing"] == lists[0]
            with pytest.raises(PeernodeError, match="lacks"):
                client.call("blob.seal", handle=handle, chunks=lists[1])
            sizes.append(memory_mib(daemon.pid, "VmRSS"))
    assert sizes[-1] - sizes[1] < 12


def test_foreign_hash_leaves_a_blob_complete(daemons):
    """A hash that is not in the blob is refused, also one that straddles two entries of its list."""
    with daemons("a").start().connect() as client:
        ref = store(client, "default", "photo", chunks := [b"one", b"two"])
        listed = client.call("blob.list", ref=ref.packed)["chunks"]
        for foreign in (urandom(32), listed[4:36]):
            with pytest.raises(PeernodeError, match="no chunk with this hash"):
                client.call("blob.get", ref=ref.packed, hash=foreign, size=3)
            client.put("copy", ref.packed)
        assert Blobs(client).state(ref).is_complete and load(client, "default", "copy") == chunks


@pytest.mark.fast
def test_few_references_without_a_blob_are_remembered():
    """Asking for many blobs that do not exist forgets the oldest of them, but none that is needed or stored."""
    space = KeyspaceBlobs(1)
    refs = [BlobRef(urandom(32), 1) for _ in range(3 * UNKNOWN_BLOBS_MAX)]
    for index, ref in enumerate(refs):
        space.unpin(blob := space.pin(ref, 0), 0)
        if index == 0:
            space.pin(ref, 0)
        elif index == 1:
            space.set_complete(blob)
    assert list(space.blobs) == [it.packed for it in (*refs[:2], *refs[-UNKNOWN_BLOBS_MAX:])]
