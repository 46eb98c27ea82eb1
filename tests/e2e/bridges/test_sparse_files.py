"""Tests of how `peernode files` writes sparse files."""

import os
from contextlib import closing

from peernode.bridges.files.disk.staged_file import StagedFile


def test_chunks_of_zeros_take_no_space(tmp_path):
    """A received file has holes for its chunks of zeros, also at its end, and the same content."""
    zeros = bytes(1 << 20)
    chunks = [zeros, b"\0data\0", *[zeros] * 4, b"more", *[zeros] * 4]
    directory = os.open(tmp_path, os.O_RDONLY)
    with closing(StagedFile(directory)) as staged:
        staged.fill(sum(map(len, chunks)), chunks)
        staged.link(directory, b"image")
    os.close(directory)
    is_equal = (tmp_path / "image").read_bytes() == b"".join(chunks)
    assert is_equal
    assert (tmp_path / "image").stat().st_blocks * 512 < len(zeros)
