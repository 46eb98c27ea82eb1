"""Golden tests of the formats that bridges store in a cluster, which all later releases must read."""

import pytest

from peernode.bridges.files import path_versions
from peernode.bridges.sql_keep.shared import base_image, page_checksums, page_store
from peernode.bridges.sql_sync import row_versions
from peernode.bridges.versions import ItemVersion, unpack_version

pytestmark = pytest.mark.fast

HEAD = bytes.fromhex(
    "de0010a566656e636507a6777269746572a161aa706167655f6279746573cd1000a46d6f6465cd0180a5706167657302a574"
    "6f74616c09a6736368656d6101a869735f77686f6c65c3a5737461727400a3656e6401a96c6f675f62797465731eac73746f"
    "7265645f706167657302a561745f6d7305a6636c61696d7301ab66697273745f746f74616c08a6726569676e739193060008"
)
FILE = bytes.fromhex("95c4016391c4017005a16196a466696c65c40474657874cd01a4a4726f6f74a4726f6f7406")
EDIT = bytes.fromhex(
    "95c4087365636f6e642e2e92c40866697273742e2e2ec41e7365636f6e642e2e66697273742e2e2e0100e8b7be43000000000000000105a161c0"
)
ROW = bytes.fromhex("95c401639005a1619382a26964a16ba16e01a46c61737490")


def test_head_encoding_and_page_checksums_are_stable():
    """The head record and page checksums of `sql keep` are stable. Commits compare the head byte for byte."""
    head = page_checksums.FileHead(
        7, "a", 4096, 0o600, 2, 9, 1, True, 0, 1, 30, 2, 5, 1, 8, (page_checksums.FileSnapshot(6, 0, 8),)
    )
    assert page_store.packed_head(head) == HEAD
    assert (
        page_checksums.page_checksum(1, bytes(range(256)) * 2),
        page_checksums.page_checksum(2, b"page"),
    ) == (2407994049223607569, 14699210760640695423)


def test_the_chunks_of_a_base_image_are_stable():
    """The boundaries and the layout of the chunks are part of the stored format of `sql keep`."""
    assert base_image.chunk_ranges(300, 4096) == [range(1, 225), range(225, 301)]
    assert base_image.pack_chunk([b"ab", b"cd"], [1, 2]) == b"abcd" + (1).to_bytes(8) + (2).to_bytes(8)


def test_version_vector_encoding_is_stable():
    """An edit's version vector is encoded as the last element of its ancestor list.

    A version therefore keeps the five fields that older bridges read.
    """
    first = ItemVersion(b"first...", (), 4, "a", None)
    edit = ItemVersion(b"second..", (first.change,), 5, "a", None).as_edit_of("a", first)
    assert (edit.packed, unpack_version(EDIT)) == (EDIT, edit)


def test_versions_of_a_file_and_of_a_row_are_read():
    """Stored file versions, row versions and row keys decode to the expected values."""
    file, row = unpack_version(FILE), unpack_version(ROW)
    assert (
        ItemVersion(b"c", (b"p",), 5, "a", path_versions.PathState("file", b"text", 0o644, "root", "root", 6))
        == file
    )
    assert ItemVersion(b"c", (), 5, "a", row_versions.RowBody({"id": "k", "n": 1}, "last")) == row
    assert path_versions.is_valid_body(file.body) and row_versions.is_valid_body(row.body)
    assert row_versions.decode_store_key(b'["item","k",1,{"$hex":"ff"}]') == ("item", ("k", 1, b"\xff"))
