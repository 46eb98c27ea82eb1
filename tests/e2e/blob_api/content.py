"""Stores and loads whole blobs, as a program would."""

from collections.abc import Sequence
from pathlib import Path

from peernode.client import Client
from peernode.client.blobs import BlobRef, Blobs, chunk_of, split_value
from tests.e2e.harness.daemons import Daemon


def store(
    client: Client, keyspace: str, key: str, chunks: Sequence[bytes], rest: bytes = b"", **options: object
) -> BlobRef:
    with Blobs(client, keyspace).upload(sum(map(len, chunks))) as upload:
        for data in chunks:
            upload.add(data)
        ref = upload.finish()
        client.call("kv.put", key=key, value=ref.packed + rest, keyspace=keyspace, **options)
    return ref


def load(client: Client, keyspace: str, key: str) -> list[bytes]:
    return chunks_named_by(client, keyspace, client.call("kv.get", key=key, keyspace=keyspace)["value"])


def chunks_named_by(client: Client, keyspace: str, value: bytes) -> list[bytes]:
    ref, _ = split_value(value)
    assert ref is not None
    return list(Blobs(client, keyspace).read(ref))


def files_of(daemon: Daemon, data: bytes) -> list[Path]:
    """Return the files in which a daemon stores a chunk."""
    return list(daemon.directory.glob(f"chunks/*/{chunk_of(data).hash.hex()}"))
