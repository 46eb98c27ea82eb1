"""Tests of the files that store chunks."""

import errno
import os

import pytest

from peernode.features.blobs.chunk_files import ChunkFiles, CorruptChunk, NoSpace
from peernode.protocol.core.blob_format import chunk_of

DATA = b"content"
HASH = chunk_of(DATA).hash


def test_chunk_is_private_to_its_keyspace_and_owner(tmp_path):
    """A chunk is found only in its own keyspace, other users cannot open it, and foreign files are not listed."""
    files = ChunkFiles(tmp_path)
    files.write(7, HASH, DATA)
    files.sync_names(7)
    assert not any(path.stat().st_mode & 0o077 for path in tmp_path.rglob("*"))
    files.path(7, HASH).with_suffix(".bak").touch()
    assert (files.read(7, HASH), files.read(8, HASH)) == (DATA, None)
    assert (files.keyspaces(), list(files.hashes(7))) == ([7], [HASH])


@pytest.mark.parametrize("damaged", [b"", b"Content", DATA + b"\0"])
def test_corrupt_chunk_is_never_returned(tmp_path, damaged):
    """A truncated, altered or extended file raises an error until the chunk is written again."""
    files = ChunkFiles(tmp_path)
    files.write(7, HASH, DATA)
    files.path(7, HASH).write_bytes(damaged)
    with pytest.raises(CorruptChunk):
        files.read(7, HASH)
    files.write(7, HASH, DATA)
    assert files.read(7, HASH) == DATA


@pytest.mark.parametrize(("code", "raised"), [(errno.ENOSPC, NoSpace), (errno.EIO, OSError)])
def test_failed_sync_leaves_no_file(tmp_path, monkeypatch, code, raised):
    """A chunk whose sync has failed is discarded, because its content may exist only in the page cache."""

    def fail(_):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(raised):
        ChunkFiles(tmp_path).write(7, HASH, DATA)
    assert not any(path.is_file() for path in tmp_path.rglob("*"))


def test_a_paced_write_syncs_each_part_before_the_chunk_has_its_name(tmp_path, monkeypatch):
    """No sync has more than `sync_bytes` to write, and the last one covers the whole chunk."""
    files, data, syncs = ChunkFiles(tmp_path), bytes(range(10)), []
    monkeypatch.setattr(os, "fsync", lambda file: syncs.append((os.fstat(file).st_size, files.size(7, HASH))))
    files.write(7, HASH, data, sync_bytes=4)
    assert syncs == [(4, None), (8, None), (10, None)]
    assert files.read(7, HASH, verify=False) == data
