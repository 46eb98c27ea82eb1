"""Tests of the backup file format, including the detection of truncation and corruption."""

import io
import signal
import subprocess
import sys
from pathlib import Path
from typing import cast

import pytest

from peernode.cli.formats.backup_file import BackupWriter, has_valid_checksum, read_backup
from peernode.cli.formats.jsonl import CollectionPart, ExportedMember, encode_item
from peernode.client import Item, NewItem, PeernodeError
from peernode.responses import Status

from ...waiting import DEADLINE_S


def complete_backup() -> bytes:
    file = io.BytesIO()
    archive = BackupWriter(file, cast("Status", {"cluster_id": "c", "node": "a", "name": "a"}), 1000)
    for number in range(2):
        archive.add_line(encode_item(Item(b"k%d" % number, b"\xffv", "1"), "default"))
    archive.finish(2)
    return file.getvalue()


def items_in(content: bytes) -> list[NewItem | CollectionPart | None]:
    return [line.item for line in read_backup("x", io.BytesIO(content), lambda: 1000)]


def test_complete_backup_is_read() -> None:
    """Reading a complete backup yields exactly the keys that were written to it."""
    assert items_in(complete_backup()) == [NewItem(b"k0", b"\xffv"), NewItem(b"k1", b"\xffv")]


FORMAT_2 = b"""\
{"backup": 2, "cluster_id": "c", "node": "a", "made_ms": 1000}
{"keyspace": "redis", "key": "h", "type": "hash", "part": 1, \
"members": [{"name": "a", "value": "1"}], "expires_ms": 1500}
{"keyspace": "redis", "key": "h", "type": "hash", "part": 2, \
"members": [{"name_b64": "/w==", "expires_ms": 1200}], "expires_ms": 1500}
{"keyspace": "redis", "key": "k", "value": "v"}
{"backup": "end", "keys": 2, "sha256": "496ca465f60ec5b08b44591142c74f713ebde20907bc76d00a6c7b320785f869"}
"""


def test_format_2_is_read():
    """The parts of a collection count as one key, and carry the TTLs of the key and of its fields."""
    assert items_in(FORMAT_2) == [
        CollectionPart(b"h", "hash", 1, [ExportedMember(b"a", b"1")], 500),
        CollectionPart(b"h", "hash", 2, [ExportedMember(b"\xff", b"", 1200)], 500),
        NewItem(b"k", b"v"),
    ]


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ('"type": "list", "members": [{"name": "a"}]', "type is 'list'"),
        ('"type": "set", "part": "1", "members": [{"name": "a"}]', "part is '1'"),
        ('"type": "set", "members": []', "members must be"),
        ('"type": "set", "members": ["a"]', "not a JSON object"),
        ('"type": "zset", "members": [{"name": "a", "score": "1"}]', "unknown field 'score'"),
        ('"type": "set", "value": "v", "members": [{"name": "a"}]', "unknown field 'value'"),
    ],
)
def test_an_invalid_part_is_refused(fields, reason):
    """An invalid collection line in a backup raises an error that names the line and the field."""
    with pytest.raises(PeernodeError, match=f"^x:1: .*{reason}"):
        items_in(f'{{"key": "k", {fields}}}'.encode())


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("end", ["\r\n", "\r", " \n", "\n\n"])
def test_reencoded_backup_is_valid(encoding: str, end: str) -> None:
    """A backup stays valid after an editor has changed its line endings or added a byte order mark."""
    saved = complete_backup().decode().replace("\n", end).encode(encoding)
    assert has_valid_checksum(io.BytesIO(saved))
    assert items_in(saved) == items_in(complete_backup())


def test_backup_in_utf16_is_refused() -> None:
    """The error says how to convert a backup that PowerShell has saved."""
    with pytest.raises(ValueError, match="iconv -f UTF-16 -t UTF-8"):
        items_in(complete_backup().decode().encode("utf-16"))


def test_truncation_at_any_offset_is_detected() -> None:
    """A truncated backup is rejected, even at a line boundary. Only the final newline may be missing."""
    content = complete_backup()
    for size in range(len(content) - 1):
        with pytest.raises(PeernodeError, match=r"^x:[1-4]: "):
            items_in(content[:size])
    assert len(items_in(content[:-1])) == 2


def test_changed_byte_is_detected() -> None:
    """A flipped bit anywhere in a backup is detected, even if the line is still valid JSON."""
    content = complete_backup()
    for offset in range(len(content) - 1):
        changed = bytearray(content)
        changed[offset] ^= 1
        with pytest.raises(PeernodeError, match=r"^x"):
            items_in(bytes(changed))


def test_restored_key_keeps_its_expiry_time() -> None:
    """A backup stores absolute expiry times, unlike an export, which stores the remaining TTL."""
    line = encode_item(Item(b"k", b"v", "1", expires_in_ms=500), "default", requested_ms=1000)
    archives = [
        list(read_backup("x", io.BytesIO(line), lambda now=now: now)) for now in (1100, 1499, 1500, 9999)
    ]

    assert [line.item and line.item.ttl_ms for (line,) in archives] == [400, 1, None, None]


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP, signal.SIGINT])
def test_signal_leaves_no_partial_file(tmp_path: Path, number: signal.Signals) -> None:
    """A process that is terminated while writing leaves neither the output file nor a temporary file."""
    program = f"""
import select
from pathlib import Path
from peernode.cli.formats.jsonl import atomic_write
with atomic_write(Path({str(tmp_path / "x")!r})) as file:
    file.write(b"half")
    print("open", flush=True)
    while True:  # signal.pause() would miss a signal that arrives just before it blocks
        select.select([], [], [], 0.05)
"""
    with subprocess.Popen(
        [sys.executable, "-c", program], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"open\n"
        process.send_signal(number)
        process.wait(DEADLINE_S)

    assert list(tmp_path.iterdir()) == []
