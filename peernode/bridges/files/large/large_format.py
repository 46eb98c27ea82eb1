"""How a large file is divided into chunks, and how its version is encoded as a value.

A file is identified by the reference of its blob, so every bridge must choose the same chunk boundaries: the
constants in this module are part of the format. The boundaries depend on the content, so an insertion changes only
nearby chunks. A rolling hash would be too slow in Python, so they are found by searching for an anchor.

A value that names a blob starts with its reference. The reference doubles as the start of a MessagePack array,
so the value also decodes as a version with a long change id, whose body is a link to an absolute path.
"""

import os
import stat
from collections.abc import Iterator
from zlib import crc32

from ....client import Client
from ....client.blobs import REF_BYTES, split_value
from ....limits import BRIDGED_BYTES_MAX
from ...version_store import VersionStore
from ...versions import ID_BYTES, ItemVersion, unpack_version
from ..path_versions import DIRECTORY, FILE, LINK, LargeContent, body_of, is_valid_body

SMALLEST_CHUNK_BYTES, LARGEST_CHUNK_BYTES = 512 << 10, 960 << 10
ANCHOR = b"\x9e\xb7"
"""Marks a boundary. In compressed data, it occurs every 64 KiB on average. Most text lacks it."""
SEPARATORS, SEPARATORS_EXAMINED = (b"\n", b",", b" "), 4096
CONTEXT_BYTES, CONTEXT_MODULUS = 64, 1021
"""Without an anchor, a chunk ends at a separator if the modulus divides the CRC of the preceding bytes."""

HEADER_BYTES = 3
"""The length of the MessagePack headers of the array and of its first element, with which a reference starts."""
LONG_ID_BYTES = REF_BYTES - HEADER_BYTES + ID_BYTES
LINK_PREFIX = b"/peernode-large-file/"
STICKY_NS = -1
"""The stored time of a directory with the sticky bit. A stored mode has nine bits, and nothing uses that time."""


def read_chunks(file: int, offset: int = 0) -> Iterator[bytes]:
    """Yield the chunks of an open file from `offset`, which must be a chunk boundary."""
    while window := os.pread(file, LARGEST_CHUNK_BYTES, offset):
        while (size := len(window)) < LARGEST_CHUNK_BYTES and (
            rest := os.pread(file, LARGEST_CHUNK_BYTES - size, offset + size)
        ):
            window += rest
        # Reading the remainder again costs less than joining it to the next read.
        window = window[: chunk_end(window)]
        offset += len(window)
        yield window


def chunk_end(window: bytes) -> int:
    """Return the length of the first chunk, given the next `LARGEST_CHUNK_BYTES` of a file, or all that remain."""
    if len(window) < LARGEST_CHUNK_BYTES:
        return len(window)
    # The last one, since each chunk has a fixed cost.
    if (at := window.rfind(ANCHOR, SMALLEST_CHUNK_BYTES)) >= 0:
        return at
    for separator in SEPARATORS:
        at = SMALLEST_CHUNK_BYTES
        for _ in range(SEPARATORS_EXAMINED):
            if (at := window.find(separator, at + 1)) < 0:
                break
            if crc32(window[at - CONTEXT_BYTES : at]) % CONTEXT_MODULUS == 0:
                return at
    return len(window)


def file_version_store(node: Client, keyspace: str, prefix: bytes = b"") -> VersionStore:
    """Return a store that reads and writes the versions of both small and large files."""
    return VersionStore(node, keyspace, is_valid_body, pack_file_version, unpack_file_version, prefix)


def pack_file_version(version: ItemVersion) -> bytes:
    """Encode a version. The value of a large file starts with the reference of its content."""
    body = body_of(version)
    if body.mode & stat.S_ISVTX:
        return version._replace(
            body=body._replace(mode=body.mode ^ stat.S_ISVTX, modified_ns=STICKY_NS)
        ).packed
    if not body.large_content:
        return version.packed
    # The target includes the reference, because a bridge drops a conflicting version with equal content.
    link = body._replace(kind=LINK, content=LINK_PREFIX + body.content)
    value = version._replace(change=body.content[HEADER_BYTES:] + version.change, body=link).packed
    assert value.startswith(body.content)
    return value


def pack_without_owner(version: ItemVersion) -> bytes:
    """Encode a version without its user and group, because members accept no owner from a leaf."""
    return pack_file_version(version._replace(body=body_of(version)._replace(user="", group="")))


def unpack_file_version(value: bytes) -> ItemVersion | None:
    """Decode a stored value. Return None if it is not a valid version of a path."""
    version = unpack_version(value)
    if version is None or not is_valid_body(version.body):
        return None
    past = tuple(change[-ID_BYTES:] if len(change) == LONG_ID_BYTES else change for change in version.past)
    reference, _ = split_value(value)
    if (body := body_of(version)).kind == DIRECTORY and body.modified_ns == STICKY_NS:
        body = body._replace(mode=body.mode | stat.S_ISVTX, modified_ns=0)
    if reference is None:
        return version._replace(past=past, body=body)
    if reference.size <= BRIDGED_BYTES_MAX:  # the written file would not be recognized as this version
        return None
    body = body._replace(kind=FILE, content=LargeContent(reference.packed))
    return version._replace(change=version.change[-ID_BYTES:], past=past, body=body)
