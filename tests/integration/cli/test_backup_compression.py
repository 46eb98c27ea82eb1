"""Tests of the compression of a backup, which takes most of its CPU time."""

import gzip

from peernode.cli.formats.backup_file import open_target

EXTRA_FLAGS_OFFSET, FASTEST_ALGORITHM = 8, 4
"""See XFL in RFC 1952, section 2.3.1."""


def test_a_backup_is_ordinary_gzip_of_the_fastest_level(tmp_path) -> None:
    """The default level takes several times as long for a store of databases."""
    with open_target(str(path := tmp_path / "all.jsonl.gz")) as file:
        file.write(b"a line\n" * 100)
    assert gzip.decompress(path.read_bytes()) == b"a line\n" * 100
    assert path.read_bytes()[EXTRA_FLAGS_OFFSET] == FASTEST_ALGORITHM
