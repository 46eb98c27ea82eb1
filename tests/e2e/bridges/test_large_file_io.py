"""Tests that the transfers of `peernode files` respect the rules and the limits of the local file system."""

import os
import subprocess
from contextlib import closing

import pytest

from peernode.bridges.files.disk.directory_io import SyncedDirectory, signature_of
from peernode.bridges.files.disk.staged_file import StagedFile
from peernode.bridges.files.large import transfers
from peernode.bridges.files.path_versions import FILE, LargeContent, PathState
from peernode.client.blobs import chunk_of, reference_of

from ..harness.full_disk import small_disk


@pytest.mark.parametrize("is_named", [False, True])
def test_program_can_run_as_soon_as_it_appears(tmp_path, monkeypatch, is_named):
    """A file is not open for writing when it gets its name, because execve(2) would fail with ETXTBSY."""
    if is_named:
        monkeypatch.delattr(os, "O_TMPFILE", raising=False)
    directory, data = SyncedDirectory(tmp_path, "n1"), b"#!/bin/sh\nexit 7\n".ljust(300_000)
    body = PathState(FILE, LargeContent(reference_of([chunk_of(data)]).packed), 0o755)
    with directory.open_nearest_parent(b"a") as parent, closing(StagedFile(parent)) as staged:
        staged.fill(len(data), [data])
        directory.write(b"a", body, PathState(), staged)
        assert subprocess.run([tmp_path / "a"], check=False).returncode == 7


def test_download_leaves_space_for_the_database(tmp_path):
    """The daemon often shares the disk, and its WAL alone can take more than a few MiB."""
    with (
        small_disk(tmp_path / "disk", 1024),
        SyncedDirectory(tmp_path / "disk", "n1").open_nearest_parent(b"a") as parent,
        closing(StagedFile(parent)) as staged,
        pytest.raises(OSError, match="No space left"),
    ):
        staged.fill(1000 << 20, [])


def test_write_after_a_read_changes_even_a_coarse_signature(tmp_path, monkeypatch):
    """The signature stands for the content that was read, also where timestamps have only whole seconds."""

    def coarse(status):
        return *signature_of(status)[:-2], *(it - it % 10**9 for it in signature_of(status)[-2:])

    monkeypatch.setattr(transfers, "signature_of", coarse)
    (path := tmp_path / "a").write_bytes(b"1")
    signature = coarse(path.stat())
    chunks = transfers.FileTransfer(b"a", SyncedDirectory(tmp_path, "n1"), signature)._read_unchanged()
    assert list(chunks) == [b"1"]
    path.write_bytes(b"2")
    assert coarse(path.stat()) != signature
