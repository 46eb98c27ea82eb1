"""The file format of `peernode backup`: JSON Lines with a header, and a trailer that proves completeness.

    {"backup": 3, "cluster_id": "167a0551d745118321e6b82917611534", "node": "a", "made_ms": 1767222000000}
    {"keyspace": "bank", "policy": "coordinated", "voters": ["a", "b", "c"]}
    {"keyspace": "people", "policy": "sharded", "shards": 16, "replicas": 3, "on": ["zone=eu"]}
    {"keyspace": "default", "key": "greeting", "value": "hello"}
    {"backup": "end", "keys": 1, "sha256": "..."}

Key lines are as in jsonl.py, with absolute expiry times. The checksum covers all bytes before the last line. Format
3 is written. Format 2 lacks the lines of blobs, and format 1 also those of large collections.

Input without a header and trailer, such as lines selected from a backup or the output of `kv export`, is read
without a completeness check.

If a key has conflicting versions, a backup has only the latest. For a file of `peernode files` or a row of
`sql sync`, it has the winning version, or all versions if one is a large file. Blobs take a third more space unless
the file is compressed, and the node frees no space of deleted blobs during a backup.
"""

import gzip
import json
import os
import sys
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from hashlib import sha256
from io import BufferedWriter
from pathlib import Path
from shlex import quote
from typing import Any, BinaryIO

from ...client import PeernodeError
from ...client.bulk import limit_error
from ...responses import Keyspace, StoreInfo
from ..output import to_safe_json
from .directory import Skipped
from .jsonl import (
    LINE_BYTES_MAX,
    SHARDED,
    ParsedLine,
    as_new_item,
    atomic_write,
    is_definition,
    read_lines,
)
from .text_decoding import TextInput

FORMATS = (1, 2, 3)
GZIP_MAGIC = b"\x1f\x8b"
GZIP_LEVEL = 1
"""The gzip level of backups. The default takes several times as long for database pages, and saves little."""
GZIP_ERRORS = (EOFError, zlib.error, gzip.BadGzipFile)
INCOMPLETE_BACKUP = "the backup is incomplete: some data was unavailable or damaged when it was made"


# Writing


@contextmanager
def open_target(name: str) -> Iterator[BinaryIO]:
    """Open a backup's destination for writing; `-` is standard output.

    A regular file appears atomically once it is complete, and is compressed if its name ends in .gz.
    """
    path = Path(name)
    if name == "-":
        yield sys.stdout.buffer
    elif path.is_dir():
        hint = f"peernode backup {quote(str(path / 'all.jsonl'))}"
        raise PeernodeError(f"{name} is a directory, not a file", code="invalid", hint=hint)
    elif path.exists() and not path.is_file():  # a pipe or a device, which must not be replaced
        with path.open("wb") as file:
            yield file
    else:
        with atomic_write(path.resolve()) as file:
            if path.suffix.lower() == ".gz":
                with BufferedWriter(gzip.GzipFile("", "wb", GZIP_LEVEL, file)) as compressed:
                    yield compressed
            else:
                yield file


class BackupWriter:
    """Writes a backup file: the header, the lines added, and a trailer with the key count and checksum."""

    def __init__(self, file: BinaryIO, status: StoreInfo, created_ms: float) -> None:
        self._file, self._digest = file, sha256()
        metadata = {"cluster_id": status["cluster_id"], "node": status["name"], "made_ms": int(created_ms)}
        self.add_line(encode_line({"backup": FORMATS[-1], **metadata}))

    def add_keyspace(self, definition: Keyspace) -> None:
        """Write a keyspace definition. Its voters are included only if the operator chose them explicitly."""
        fields: dict[str, object] = {"keyspace": definition["name"], "policy": definition["policy"]}
        if placement := definition.get("placement"):
            fields["policy"] = SHARDED
            fields |= {
                "shards": placement["shards"],
                "replicas": placement["replicas"],
                "on": placement["on"],
            }
        elif definition["voters"] and not definition.get("picked", True):
            fields["voters"] = [voter["name"] for voter in definition["voters"]]
        self.add_line(encode_line(fields))

    def add_line(self, content: bytes) -> None:
        self._digest.update(content)
        self._file.write(content)

    def finish(
        self, keys: int, *, has_users: bool = False, is_partial: bool = False, torn: Sequence[str] = ()
    ) -> None:
        """Write the trailer. It records whether users or data were left out, so that a restore can say so.

        `torn` names the keyspaces that may have only a part of a transaction.
        """
        flags = {"had_users": has_users, "partial": is_partial, "torn": torn}
        left_out = {name: value for name, value in flags.items() if value}
        self._file.write(
            encode_line({"backup": "end", "keys": keys, **left_out, "sha256": self._digest.hexdigest()})
        )
        self._file.flush()


def encode_line(fields: dict[str, Any]) -> bytes:
    return to_safe_json(fields).encode() + b"\n"


# Reading


@contextmanager
def open_backup(name: str) -> Iterator[tuple[BinaryIO, Callable[[], object] | None]]:
    """Open a backup, and yield its decompressed stream and a rewind function (None for a pipe)."""
    if name == "-":
        yield decompressed(sys.stdin.buffer)
    elif Path(name).is_dir():
        raise PeernodeError(
            f"{name} is a directory, not a backup file",
            code="invalid",
            hint=f"peernode kv import {quote(name)}",
        )
    else:
        with Path(name).open("rb") as file:
            yield decompressed(file)


def decompressed(file: BinaryIO) -> tuple[BinaryIO, Callable[[], object] | None]:
    start = file.tell() if file.seekable() else None
    is_gzip = file.peek(len(GZIP_MAGIC))[: len(GZIP_MAGIC)] == GZIP_MAGIC  # type: ignore[attr-defined]  # both are buffered
    stream: BinaryIO = gzip.GzipFile(fileobj=file) if is_gzip else file  # type: ignore[assignment]
    return stream, None if start is None else lambda: stream.seek(0 if is_gzip else start)


class ForeignFile(Exception):
    """The first line of a file shows that it is not JSON Lines."""


class ChecksumReader:
    """Reads lines and computes the checksum of all but the last non-empty line, the backup's trailer.

    Lines are normalized to their original form before hashing, because editors, git and mail may change line
    endings, surrounding whitespace and the encoding without changing any key.

    Raises `ForeignFile` at the first line of a file such as a disk image, whose end may be gigabytes away.
    """

    def __init__(self, file: BinaryIO) -> None:
        self._file = TextInput(file).utf8_stream()
        self._digest = sha256()
        self.last_line = b""

    def readline(self, size: int, /) -> bytes:
        text = self._file.readline(size)
        if stripped := text.strip():
            if not self.last_line and (len(text) == size or not stripped.startswith(b"{")):
                raise ForeignFile
            self._digest.update(self.last_line)
            self.last_line = stripped + b"\n" * text.endswith(b"\n")
        return text

    def checksum(self) -> str:
        return self._digest.hexdigest()


def has_valid_checksum(file: BinaryIO) -> bool:
    """Return whether the last line of a backup contains the checksum of all other lines.

    This is much faster than parsing the file, which is needed only to locate an error.
    """
    try:
        reader = ChecksumReader(file)
        while reader.readline(LINE_BYTES_MAX):
            pass
    except (*GZIP_ERRORS, ForeignFile):
        return False
    return reader.checksum().encode() in reader.last_line


def read_backup(
    name: str,
    file: BinaryIO,
    time_ms: Callable[[], float],
    trailer: dict[str, Any] | None = None,
    skip: Callable[[Skipped], object] | None = None,
) -> Iterator[ParsedLine]:
    """Yield the key and keyspace lines of a backup. Raises PeernodeError at the first invalid line.

    The fields of the first and the last line are added to `trailer`. With `skip`, an invalid key line is passed to it
    instead, unless the line suggests that the file has another format or is truncated.
    """
    line_number = keys = 0
    is_backup = has_trailer = has_skipped = False
    try:
        reader = ChecksumReader(file)
        for record in read_lines(reader, time_ms):
            line_number, metadata = record.number, record.metadata or {}
            if has_trailer:
                raise corruption_error(name, line_number, "unexpected data after the end of the backup")
            if trailer is not None and "backup" in metadata:
                trailer |= metadata
            if metadata.get("backup") == "end":
                has_trailer = True
                check_trailer(name, line_number, metadata, None if has_skipped else keys, reader.checksum())
            elif "backup" in metadata:
                is_backup = True
                check_header(name, line_number, metadata)
            elif reason := rejection_reason(record):
                is_truncated = is_backup and not reader.last_line.endswith(b"\n")
                is_key_line = record.metadata is None and (line_number > 1 or record.item is not None)
                if skip is not None and is_key_line and not is_truncated:
                    has_skipped = True
                    skip(Skipped(os.fsencode(f"{name}:{line_number}"), reason, is_failure=True))
                    continue
                raise corruption_error(
                    name,
                    line_number,
                    "the backup is truncated at this line" if is_truncated else reason,
                    is_known_format=line_number > 1,
                )
            else:
                keys += record.metadata is None and not record.is_continuation
                yield record
    except ForeignFile:
        raise corruption_error(
            name,
            1,
            "invalid JSON: the file does not begin with a line that holds an object",
            is_known_format=False,
        ) from None
    except GZIP_ERRORS:
        raise corruption_error(
            name, line_number + 1, "the compressed file is truncated or damaged at this line"
        ) from None
    if line_number == 0:
        raise corruption_error(name, 1, "the file is empty")
    if is_backup and not has_trailer:
        raise corruption_error(name, line_number + 1, "the backup is truncated: its last line is missing")


def verify(name: str, file: BinaryIO, rewind: Callable[[], object], time_ms: Callable[[], float]) -> None:
    """Raise PeernodeError if a file is damaged, naming the first invalid line. The file is rewound afterwards."""
    header: dict[str, Any] = {}
    next(
        read_backup(name, file, time_ms, header, skip=lambda _: None), None
    )  # refuses another format at once
    rewind()
    if not has_valid_checksum(file):
        rewind()
        for _ in read_backup(name, file, time_ms, skip=None if header else lambda _: None):
            pass
    rewind()


def torn_keyspaces(trailer: dict[str, Any], only: str | None = None) -> Iterator[Skipped]:
    """Yield a failure for each keyspace, or `only` for one, that a backup could not save as of one moment."""
    for name in torn if isinstance(torn := trailer.get("torn"), list) else ():
        if only in (None, name):
            reason = "the backup has failed, and may have only a part of a transaction"
            yield Skipped(f"keyspace {name}".encode(errors="replace"), reason, is_failure=True)


def rejection_reason(record: ParsedLine) -> str:
    """Return the reason why a backup line is invalid, or "" if it is valid."""
    if record.metadata is not None:
        return (
            ""
            if is_definition(record.metadata)
            else "invalid keyspace definition: check its name, policy and voters"
        )
    if record.item is None:
        return "" if record.is_expired else record.reason
    error = limit_error(as_new_item(record.item))
    return "" if error is None else error.message


def check_header(name: str, line_number: int, metadata: dict[str, Any]) -> None:
    if line_number > 1:
        raise corruption_error(
            name, line_number, "another backup begins at this line; a file can hold only one backup"
        )
    if metadata["backup"] not in FORMATS:
        text = (
            f"{name} has backup format {json.dumps(metadata['backup'])}, "
            "but this version of peernode reads only formats 1 to 3"
        )
        raise PeernodeError(
            text, code="invalid", hint="restore the backup with the version of peernode that created it"
        )


def check_trailer(
    name: str, line_number: int, metadata: dict[str, Any], keys: int | None, digest: str
) -> None:
    if keys is not None and metadata.get("keys") != keys:
        raise corruption_error(
            name,
            line_number,
            f"the file contains {keys} keys, but the backup was written with {metadata.get('keys')}",
        )
    if metadata.get("sha256") != digest:
        raise corruption_error(
            name, line_number, "checksum mismatch: an earlier line was changed after the backup was written"
        )


def corruption_error(
    name: str, line_number: int, reason: str, *, is_known_format: bool = True
) -> PeernodeError:
    hint = (
        "use another backup, or import the readable keys, "
        f"which overwrites existing ones: peernode kv import {quote(name)}"
    )
    if not is_known_format:
        hint = (
            "restore reads only the output of backup and kv export; "
            f"for other files, run: peernode kv import {quote(name)}"
        )
    return PeernodeError(f"{name}:{line_number}: {reason}", code="invalid", hint=hint)
