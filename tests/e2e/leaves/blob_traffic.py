"""Writes and reads blobs on a leaf, and measures the traffic."""

import re
from random import Random

from peernode.client import Client
from peernode.client.blobs import BlobRef, Blobs, split_value

from ...waiting import wait_until
from ..http.http_client import HttpClient

CHUNK_BYTES = 600_000
METERED = ("--network", "metered")


def content(seed: int, chunks: int = 3) -> bytes:
    return Random(seed).randbytes(chunks * CHUNK_BYTES)


def put_blob(node: Client, keyspace: str, key: str, data: bytes, **options: str) -> BlobRef:
    with Blobs(node, keyspace).upload(len(data)) as upload:
        for at in range(0, len(data), CHUNK_BYTES):
            upload.add(data[at : at + CHUNK_BYTES])
        ref = upload.finish()
        node.call("kv.put", key=key, value=ref.packed, keyspace=keyspace, **options)
    return ref


def read_blob(node: Client, keyspace: str, key: str) -> bytes:
    ref, _ = split_value(wait_until(lambda: node.get(key, keyspace=keyspace)).value)
    assert ref is not None
    return b"".join(Blobs(node, keyspace).read(ref))


def traffic(web: HttpClient) -> int:
    """Return the bytes of chunks that a daemon has sent and received."""
    lines = web.get("/metrics").body.decode().splitlines()
    return sum(
        int(float(it.split()[1])) for it in lines if re.match(r"peernode_chunk_(sent|received)_bytes", it)
    )
