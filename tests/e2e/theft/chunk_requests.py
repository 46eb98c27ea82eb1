"""Asks a member for a chunk, as a stolen leaf would."""

import msgspec

from peernode.features.leaves.blob_channel import Answer, Ask, Message
from peernode.protocol.features.blobs.messages import GetDelta
from peernode.protocol.features.leaves.messages import encode

from .thief import BLOBS, Thief


def receive(thief: Thief) -> Ask | Answer:
    return msgspec.msgpack.decode(thief.receive(BLOBS), type=Message).content


def ask_for_chunk(thief: Thief, keyspace: int, ref: bytes, chunk_hash: bytes) -> Ask | Answer:
    thief.send(BLOBS, encode(Message(Ask(1, ref, GetDelta(keyspace, chunk_hash, b"", may_compress=False)))))
    return receive(thief)


def read_chunk(thief: Thief, keyspace: int, ref: bytes, chunk_hash: bytes) -> bytes:
    return ask_for_chunk(thief, keyspace, ref, chunk_hash).encoded
