"""A thief who knows the hash of another site's blob can neither read it nor name it."""

from contextlib import suppress

import pytest

from peernode.client.blobs import BlobRef, Blobs
from peernode.features.leaves.blob_channel import Answer, Message
from peernode.protocol.core.blob_format import REF_MAGIC, chunk_of
from peernode.protocol.features.leaves.messages import Push, Row, Upload, decode_update, encode

from .chunk_requests import read_chunk, receive
from .conftest import POLICY_OF, SECRET, Scene
from .forgery import version_row
from .thief import BLOBS, CORE, Closed


def put_blob(scene: Scene, keyspace: str, key: str, data: bytes) -> BlobRef:
    with Blobs(scene.owner, keyspace).upload(len(data)) as upload:
        upload.add(data)
        ref = upload.finish()
        scene.owner.put(key, ref.packed, keyspace=keyspace)
    return ref


@pytest.mark.parametrize("name", ["sales", "both"])
def test_a_hash_gives_no_access(scene: Scene, name: str) -> None:
    """The member serves the chunks of granted blobs only, and takes no row whose blob the leaf cannot supply."""
    own, foreign = (
        put_blob(scene, name, "shop1/blob", b"granted"),
        put_blob(scene, name, "shop2/blob", SECRET),
    )
    thief = scene.thief().open()
    keyspace = thief.keyspaces[name]
    assert b"granted" in read_chunk(thief, keyspace, own.packed, chunk_of(b"granted").hash)

    key, row_with = (keyspace, b"shop1/taken"), {"hlc": thief.now, "value": foreign.packed}
    row = Row(*key, **row_with) if name == "sales" else version_row(key, POLICY_OF[name], name=0, **row_with)
    thief.send(CORE, encode(Push([Upload(1, 1, [row])], 1, 1, is_last=True)))
    thief.send(BLOBS, encode(Message(Answer(receive(thief).id, b"", "I do not have it"))))
    assert decode_update(thief.receive(CORE)).pushed.count == 0
    assert scene.owner.get(key[1], keyspace=name) is None

    for ref in (own.packed, foreign.packed):
        for chunk_hash in (foreign.hash, chunk_of(SECRET).hash):
            assert read_chunk(thief, keyspace, ref, chunk_hash) == b""
            assert read_chunk(thief, 0, ref, chunk_hash) == b""
    assert SECRET not in thief.received


def test_malformed_messages_close_only_their_link(scene: Scene) -> None:
    """These are references that name no blob, and a chunk that was not asked for."""
    size = len(put_blob(scene, "sales", "shop1/x", b"x").packed)
    for ref in (
        b"",
        bytes(size),
        b"\xff" * size,
        REF_MAGIC.ljust(size, b"\0"),
        REF_MAGIC.ljust(size, b"\xff"),
    ):
        thief = scene.thief().open()
        with suppress(Closed):
            assert read_chunk(thief, thief.keyspaces["sales"], ref, bytes(32)) == b""
    (thief := scene.thief().open()).send(BLOBS, encode(Message(Answer(99, b"not asked for"))))
    assert thief.await_close() == "protocol"
    assert scene.thief().open().push().count == 0
