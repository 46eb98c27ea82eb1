"""Tests the chunk boundaries, the encoding and the replacement of large files."""

from contextlib import closing
from random import Random

import click
import pytest

from peernode.bridges.files.disk.directory_io import SyncedDirectory
from peernode.bridges.files.disk.staged_file import StagedFile
from peernode.bridges.files.large import large_format
from peernode.bridges.files.path_versions import FILE, LINK, LargeContent, PathState, body_of, may_escape
from peernode.bridges.versions import ItemVersion, unpack_version
from peernode.cli.commands.files import FileSize
from peernode.client.blobs import BLOB_CHUNKS_MAX, CHUNK_BYTES_MAX, chunk_of, reference_of, split_value
from peernode.limits import SYNCED_FILE_BYTES_MAX

SAMPLES = {
    "binary": lambda size: Random(1).randbytes(size),
    "lines": lambda size: Random(1).randbytes(size // 2).hex("\n", 30).encode(),
    "one line": lambda size: Random(1).randbytes(size // 2).hex(",", 12).encode(),
    "zeros": bytes,
}


def chunks_of(path, data):
    path.write_bytes(data)
    with path.open("rb") as file:
        chunks = list(large_format.read_chunks(file.fileno()))
    assert chunk_of(b"".join(chunks)) == chunk_of(data)
    return chunks


def content_of(data):
    return LargeContent(reference_of([chunk_of(data)]).packed)


@pytest.mark.parametrize("sample", SAMPLES)
def test_small_change_makes_few_new_chunks(tmp_path, sample):
    """An overwrite, an insertion, a removal and an append each change at most two chunks."""
    data, at = SAMPLES[sample](5_000_000), 700_000
    before = set(chunks_of(tmp_path / "a", data))
    for changed in (
        data[:at] + b"edit" + data[at + 4 :],
        b"edit" + data,
        data[:at] + data[at + 99 :],
        data + b"edit",
    ):
        assert len(set(chunks_of(tmp_path / "a", changed)) - before) <= 2


def test_chunk_boundaries_never_change(tmp_path):
    """The boundaries are part of the format, and let the largest permitted file fit in a blob."""
    sizes = [len(chunks_of(tmp_path / "a", sample(1_000_000))[0]) for sample in SAMPLES.values()]
    assert sizes == [931314, 543916, 527466, 983040]
    assert large_format.LARGEST_CHUNK_BYTES <= CHUNK_BYTES_MAX
    assert large_format.SMALLEST_CHUNK_BYTES * BLOB_CHUNKS_MAX >= SYNCED_FILE_BYTES_MAX


def test_value_names_the_blob_and_is_a_refused_link_to_older_bridges():
    """The plain decoder preserves a large version, and a small file that contains a reference stays small."""
    content = content_of(bytes(300_000))
    version = ItemVersion(b"12345678", (b"87654321",), 5, "a", PathState(FILE, content, 0o644))
    value = large_format.pack_file_version(version)
    assert split_value(value)[0] == content.reference and large_format.unpack_file_version(value) == version
    old = unpack_version(value)
    assert old.packed == value and body_of(old).kind == LINK and may_escape(b"a", body_of(old).content)

    small = ItemVersion(b"abcdefgh", (old.change,), 6, "b", PathState(FILE, bytes(content)))
    assert large_format.pack_file_version(small) == small.packed
    decoded = large_format.unpack_file_version(small.packed)
    assert decoded.past == (version.change,) and not body_of(decoded).large_content


def test_edit_just_before_the_replacement_becomes_a_conflict_copy(tmp_path):
    """A large file is discarded only if it is unchanged since it was read or written."""
    directory = SyncedDirectory(tmp_path, "n1")

    def replace(letter, before):
        data = letter * 300_000
        with directory.open_nearest_parent(b"a") as parent, closing(StagedFile(parent)) as staged:
            staged.fill(len(data), [data])
            return directory.write(b"a", PathState(FILE, content_of(data), 0o644), before, staged)

    summary = replace(b"2", replace(b"1", PathState()))
    (tmp_path / "a").write_bytes(b"e" * 300_000)
    replace(b"3", summary)
    assert {it.name: it.read_bytes()[:1] for it in tmp_path.iterdir()} == {"a": b"3", "a.conflict-n1": b"e"}


def test_sizes_are_parsed_as_people_type_them():
    """`--max-file-size` accepts binary and decimal units, and rejects what is ambiguous or out of range."""
    sizes = {"300000": 300_000, "1M": 1 << 20, " 1.5 GiB ": 3 << 29, "'10mb'": 10**7, "2Ki": 2048, "5 B": 5}
    assert {text: FileSize().convert(text, None, None) for text in sizes} == sizes
    for text in ("", "0", "-1", "1,5G", "1TB", "large"):
        with pytest.raises(click.BadParameter, match="; use "):
            FileSize().convert(text, None, None)
