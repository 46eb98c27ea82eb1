"""Detects and opens the input of `kv import`: a directory, JSON Lines, or a file from another tool.

The format is taken from the file name if possible, and otherwise from the first lines. Ambiguous input is rejected.
JSON Lines and CSV are streamed; files in all other formats are read into memory.
"""

import os
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from hashlib import sha256
from pathlib import Path
from typing import BinaryIO, NamedTuple
lazy import sqlite3

from ...client import NewItem, PeernodeError
from ...text.pasted_input import NotUtf8Error
from .backup_file import INCOMPLETE_BACKUP, torn_keyspaces
from .csv_table import ROWS_ABOVE_MAX, TableRow, parse_header, read_table
from .directory import EXPORT_HAS_FAILED, FAILED_EXPORT_FILE, Skipped, read_directory, walk_paths
from .dotenv import ENV_BYTES_MAX, read_env
from .json_documents import JQ_CONVERSIONS, KEY_FIELDS, detect_kind, extract_items
from .jsonl import (
    FAILED_EXPORT,
    BlobVerifier,
    FileItem,
    ParsedLine,
    is_backup_metadata,
    is_definition,
    parse_line,
    read_lines,
    wall_ms,
)
from .text_decoding import DocumentTooLarge, TextInput, parse_json, to_json_text

FORMAT_DESCRIPTIONS = {
    "folder": "a directory",
    "jsonl": "JSON Lines",
    "json": "a JSON object of settings",
    "consul": "a Consul export",
    "etcd": "an etcd export",
    "env": "a .env file",
    "csv": "a CSV table",
    "items": "a JSON list of items",
}
FORMATS = ("jsonl", "json", "consul", "etcd", "env", "csv")
BY_SUFFIX = {".jsonl": "jsonl", ".ndjson": "jsonl", ".csv": "csv", ".tsv": "csv", ".env": "env"}
EXPORT_HINTS = {
    "consul": "create the file with: consul kv export",
    "etcd": 'create the file with: etcdctl get --prefix "" -w json',
}
TOO_DEEP = "the JSON is nested too deeply"
ARCHIVE_HINTS = {
    "PK": "if the file is a spreadsheet, save it as CSV; if it is an archive, unpack it first",
    "\x1f": "the file is compressed; run: gunzip -c FILE | peernode kv import -",
}
BACKUP_NOTE = (
    "this is a backup: unlike kv import, "
    "peernode restore verifies that it is complete and keeps existing keys"
)
UNKNOWN_FORMAT_HINT = (
    f"specify --format {'|'.join(FORMATS)}; to store the file as one value, run: peernode set KEY - < FILE"
)
SEEN_CACHE_KIB = 32 << 10
"""The memory for finding repeated keys. It holds most of a million, and the rest go to a temporary file."""
KEY_FIRST = re.compile(r'\s*\{\s*"key(?:_b64)?"\s*:')


class ImportRecord(NamedTuple):
    """One file, line or entry to import.

    `name` identifies the record in messages, and `step` is how far it advances the progress bar.
    """

    name: bytes
    step: int
    content: FileItem | Skipped
    keyspace: str | None = None


class ImportSource(NamedTuple):
    """An opened input of `kv import`.

    `notes` holds messages about the input as a whole, such as ignored columns. It is complete once `records` is
    exhausted.
    """

    kind: str
    records: Iterator[ImportRecord]
    notes: list[str]
    length: Callable[[], int | None] = lambda: None
    """Returns the total number of steps for the progress bar, or None if it is unknown."""
    definitions: list[ParsedLine] | None = None
    """The keyspace definitions that have been read so far, if the input is a backup."""
    keyspace: str | None = None
    """Where the keys belong, unless their records or the user name a keyspace."""


@contextmanager
def open_source(name: str, exclude: Sequence[bytes], kind: str | None) -> Iterator[ImportSource]:
    """Open a directory, a file, or standard input (`-`). `kind` is one of FORMATS, or None to detect it."""
    path = Path(name)
    if name == "-":
        yield open_file(name, sys.stdin.buffer, kind)
    elif path.is_dir():
        yield ImportSource(
            "folder",
            from_directory(path, exclude),
            [],
            lambda: sum(1 for _ in walk_paths(os.fsencode(path), exclude)),
        )
    else:
        with path.open("rb") as file:
            source = open_file(name, file, kind)
            is_read_by_rows = source.kind in ("jsonl", "csv")
            yield source._replace(length=lambda: path.stat().st_size if is_read_by_rows else None)


def open_file(name: str, file: BinaryIO, explicit_kind: str | None) -> ImportSource:
    """Detect a file's format, unless it is given, and return a source for its records.

    Raises PeernodeError if the format cannot be detected or the file cannot be parsed.
    """
    try:
        opened = TextInput(file)
    except NotUtf8Error as error:
        raise PeernodeError(f"{name}: {error}", code="invalid") from None
    kind = explicit_kind or detect_format(name, opened.head)
    if not kind:
        text = f"cannot detect the format of {name} from its name or its first line"
        raise PeernodeError(
            "cannot detect the format of standard input from its first line" if name == "-" else text,
            code="invalid",
            hint=next(
                (hint for magic, hint in ARCHIVE_HINTS.items() if opened.head.startswith(magic)),
                UNKNOWN_FORMAT_HINT,
            ),
        )
    notes: list[str] = []
    if kind == "jsonl":
        definitions: list[ParsedLine] = []
        records = from_lines(f"{name}:", read_lines(opened.utf8_stream()), notes, definitions)
        return ImportSource(kind, until_error(name, records), notes, definitions=definitions)
    try:
        if kind == "csv":
            rows = read_table(opened.text_stream(), notes)
            return ImportSource(kind, until_error(name, without_repeats(from_table(name, rows))), notes)
        if kind == "env":
            return ImportSource(kind, from_items(read_env(opened.read_all(ENV_BYTES_MAX))), notes)
        document = opened.read_document()
        kind = detect_kind(document) if kind == "document" else kind
        if kind == "items" and isinstance(document, list):
            records = from_lines("entry ", parse_entries(document), notes, [])
            return ImportSource(kind, until_error(name, records), notes)
        items, notes = extract_items(document, kind)
        return ImportSource(kind, until_error(name, without_repeats(from_items(items))), notes)
    except RecursionError:
        raise PeernodeError(f"{name}: {TOO_DEEP}", code="invalid") from None
    except ValueError as error:
        is_large_json = isinstance(error, DocumentTooLarge) and kind != "env"
        hint = too_large_hint(opened.head) if is_large_json else EXPORT_HINTS.get(kind, "")
        raise PeernodeError(f"{name}: {error}", code="invalid", hint=hint) from None


def detect_format(name: str, head: str) -> str:
    """Detect a file's format from its name and first lines.

    Return one of FORMATS, "document" for any single JSON document, or "" if the format is unclear.
    """
    file = Path(name).name.lower()
    suffix = ".env" if file == ".env" or file.startswith(".env.") else Path(file).suffix
    lines = [line.strip() for line in re.split(r"[\r\n]+", head) if line.strip()] or [""]
    by_name = BY_SUFFIX.get(suffix)
    if by_name is not None and not (by_name == "jsonl" and lines[0].startswith("[")):
        return by_name
    if looks_like_jsonl(lines, suffix) or (lines == [""] and suffix != ".json"):
        return "jsonl"
    if lines[0][:1] in ("[", "{") or suffix == ".json":
        return "document"
    return "csv" if any(map(parse_header, lines[:ROWS_ABOVE_MAX])) else ""


def looks_like_jsonl(lines: list[str], suffix: str) -> bool:
    """Return whether the first lines of a file look like JSON Lines.

    A single line in a .json file does not count, because it could also be an object of settings.
    """
    try:
        first = parse_json(lines[0])
    except ValueError:
        # The first line was read only in part.
        return len(lines) == 1 and KEY_FIRST.match(lines[0]) is not None
    if not isinstance(first, dict):
        return False
    has_next = len(lines) > 1 and lines[1].lstrip().startswith("{")
    is_item = not first.keys().isdisjoint((*KEY_FIELDS, "value", "value_b64"))
    return (
        has_next or first == FAILED_EXPORT or (suffix != ".json" and (is_item or is_backup_metadata(first)))
    )


def too_large_hint(head: str) -> str:
    """Return a hint on converting a JSON document that is too large to import into JSON Lines."""
    kind = "consul" if head.lstrip().startswith("[") else "etcd"
    return (
        f"convert the file to JSON Lines; for {FORMAT_DESCRIPTIONS[kind]}: "
        f"{JQ_CONVERSIONS[kind]} FILE | peernode kv import -"
    )


# Record readers


def from_directory(path: Path, exclude: Sequence[bytes]) -> Iterator[ImportRecord]:
    for file in read_directory(path, exclude):
        if file.path == FAILED_EXPORT_FILE.encode():
            yield ImportRecord(file.path, 1, Skipped(file.path, EXPORT_HAS_FAILED, is_failure=True))
        else:
            yield ImportRecord(file.path, 1, file if isinstance(file, Skipped) else NewItem(*file))


def from_items(items: Iterator[NewItem | Skipped]) -> Iterator[ImportRecord]:
    for item in items:
        yield ImportRecord(item.key if isinstance(item, NewItem) else item.path, 1, item)


def parse_entries(entries: list[object]) -> Iterator[ParsedLine]:
    """Parse the entries of a JSON list as if they were JSON Lines."""
    blobs = BlobVerifier()
    for number, entry in enumerate(entries, 1):
        yield blobs.check(parse_line(number, to_json_text(entry).encode(errors="surrogatepass"), wall_ms))


def from_lines(
    label: str, lines: Iterator[ParsedLine], notes: list[str], definitions: list[ParsedLine]
) -> Iterator[ImportRecord]:
    """Yield a record for each line, which is named by `label` and its number, and collect a backup's definitions."""
    for line in lines:
        location = os.fsencode(f"{label}{line.number}")
        if line.metadata is None:
            content = line.item or Skipped(location, line.reason, is_failure=not line.is_expired)
            yield ImportRecord(location, line.size, content, line.keyspace)
        elif is_backup_metadata(line.metadata):
            notes += [] if BACKUP_NOTE in notes else [BACKUP_NOTE]
            notes += [INCOMPLETE_BACKUP] if line.metadata.get("partial") else []
            yield from (ImportRecord(location, 0, torn) for torn in torn_keyspaces(line.metadata))
            definitions += [line] * is_definition(line.metadata)
        else:
            reason = "the line has no key, and is not a valid line of a backup"
            yield ImportRecord(location, line.size, Skipped(location, reason, is_failure=True))


def from_table(name: str, rows: Iterator[TableRow]) -> Iterator[ImportRecord]:
    for number, size, content in rows:
        location = os.fsencode(f"{name}:{number}")
        yield ImportRecord(
            location, size, content._replace(path=location) if isinstance(content, Skipped) else content
        )


def without_repeats(records: Iterator[ImportRecord]) -> Iterator[ImportRecord]:
    """Yield `records`, with a failure in place of each one that would give an earlier key another value.

    A table may exceed the memory, so the digests of its rows are kept in a temporary database.
    """
    try:
        with closing(sqlite3.connect("")) as seen:
            seen.execute(f"PRAGMA cache_size = -{SEEN_CACHE_KIB}")
            seen.execute("CREATE TABLE seen (key PRIMARY KEY, value) WITHOUT ROWID")
            for record in records:
                if isinstance(item := record.content, NewItem):
                    row = sha256(item.key).digest()[:16], sha256(item.value).digest()[:16]
                    is_new = seen.execute("INSERT OR IGNORE INTO seen VALUES (?, ?)", row).rowcount
                    if not is_new and row not in seen.execute("SELECT * FROM seen WHERE key = ?", row[:1]):
                        reason = "an earlier entry has the same key, with another value"
                        record = record._replace(content=Skipped(record.name, reason, is_failure=True))
                yield record
    except sqlite3.OperationalError as error:
        raise ValueError(f"cannot write a temporary file: {error}; set TMPDIR to another directory") from None


def until_error(name: str, records: Iterator[ImportRecord]) -> Iterator[ImportRecord]:
    """Yield `records`, turning a parse error into a final failed record, so earlier ones are imported.

    A record without a key fails too. With --prefix, it would otherwise be stored under the bare prefix.
    """
    try:
        for record in records:
            if not isinstance(record.content, Skipped) and not record.content.key:
                empty = Skipped(record.name or os.fsencode(name), "the key is empty", is_failure=True)
                record = record._replace(content=empty)
            yield record
    except (ValueError, RecursionError) as error:
        reason = TOO_DEEP if isinstance(error, RecursionError) else str(error)
        yield ImportRecord(b"", 0, Skipped(os.fsencode(name), reason, is_failure=True))
