"""Keys and values as JSON Lines, the format that `kv export` writes and `kv import` reads.

    {"key": "greeting", "value": "hello"}
    {"key_b64": "/w==", "value_b64": "/wA=", "expires_in_ms": 2500}
    {"keyspace": "bank", "key": "alice", "value": "100"}
    {"keyspace": "default", "key": "session", "value": "7f", "expires_ms": 1767225600000}
    {"key": "ranking", "type": "zset", "part": 1, "members": [{"name": "anna", "value": "2.5"}]}

The last form is for a hash, set or sorted set that is too large for one value. It takes several lines, each of
which repeats the key's expiry time. A member may have its own `expires_ms`.

A value that names a blob takes one line for each chunk, and then one with the hash of the chunk list and the rest of
the value. Chunks without that last line are ignored. `"sibling": true` marks a further version of the same key.

    {"key": "photo", "blob_size": 2, "part": 1, "chunk_b64": "/9g="}
    {"key": "photo", "blob_size": 2, "blob": "...", "value": ""}

Bytes that are not valid UTF-8 are in base64. A value that is not a string is stored as its JSON text. Fields that
other commands print (version, modified, origin) are allowed and ignored. Any other field is an error, so that
misspellings are noticed. Backups also have lines without a key: see backup_file.py.

An export that has failed ends with the line {"export": "failed"}. A successful one has only keys.
"""

import binascii
import json
import re
import secrets
import signal
import time
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from math import isnan
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple, Protocol

from ...client import Item, NewItem
from ...client.blob_format import (
    BLOB_BYTES_MAX,
    BLOB_CHUNKS_MAX,
    BlobRef,
    Chunk,
    chunk_of,
    reference_of,
    split_value,
)
from ...client.limits import CHUNK_BYTES_MAX, TIME_MS_MAX, VALUE_BYTES_MAX
from ...system.atomic_files import replace_file, sync_directory
from ...text.json_bytes import as_json
from ..output import to_safe_json
from .directory import EXPORT_HAS_FAILED
from .text_decoding import NOT_UTF8, parse_document, to_json_text, unique_fields

LINE_BYTES_MAX = 4 << 20
"""The maximum length of a line: over twice the size of the largest value with every byte escaped in JSON."""
EXPIRED = "the key has expired"
EXPIRY_FIELDS = ("expires_in_ms", "expires_ms")
ITEM_FIELDS = {
    "key",
    "key_b64",
    "value",
    "value_b64",
    *EXPIRY_FIELDS,
    "version",
    "modified",
    "origin",
    "keyspace",
}
PART_FIELDS = ITEM_FIELDS - {"value", "value_b64"} | {"type", "part", "members"}
CHUNK_FIELDS = ITEM_FIELDS - {"value", "value_b64"} | {"blob_size", "part", "chunk_b64"}
BLOB_VALUE_FIELDS = ITEM_FIELDS | {"blob_size", "blob", "sibling"}
INCOMPLETE_BLOB = (
    "the lines before this one do not hold the key's blob: chunks are missing, changed or out of order"
)
MEMBER_FIELDS = {"name", "name_b64", "value", "value_b64", "expires_ms"}
COLLECTION_TYPES = ("hash", "set", "zset")
SHARDED = "sharded"
"""The policy of a sharded keyspace in a backup."""
FAILED_EXPORT = {"export": "failed"}
"""The last line of an export that has failed."""
METADATA_FIELDS = {"backup", "policy"}
"""The fields that mark a line without a key as a backup's header, trailer or keyspace definition."""
LINE_DECODER = json.JSONDecoder(object_pairs_hook=unique_fields)


class SupportsReadline(Protocol):
    """A binary stream that can be read line by line."""

    def readline(self, size: int, /) -> bytes: ...


class ExportedMember(NamedTuple):
    """A member of a collection. `value` is a field's value or a score, and `expires_ms` is 0 without a TTL."""

    name: bytes
    value: bytes = b""
    expires_ms: int = 0


class CollectionPart(NamedTuple):
    """Some members of a large collection. Parts are numbered from 1."""

    key: bytes
    type: str
    number: int
    members: list[ExportedMember]
    expires_in_ms: int | None


class BlobKey(NamedTuple):
    """A key whose blobs have yet to be read. It has several `values`, the latest first, if they are in conflict."""

    key: bytes
    values: list[bytes]
    expires_in_ms: int | None


class BlobChunk(NamedTuple):
    """One chunk of the blob that a key names. Chunks are numbered from 1."""

    key: bytes
    number: int
    blob_size: int
    data: bytes
    expires_in_ms: int | None


class BlobValue(NamedTuple):
    """A value that names the blob whose chunks precede it, or a sibling of such a value."""

    key: bytes
    value: bytes
    expires_in_ms: int | None
    is_sibling: bool


FileItem = NewItem | CollectionPart | BlobChunk | BlobValue


class ParsedLine(NamedTuple):
    """One line of a JSON Lines file: its number, its size, and its item or the `reason` why it has none.

    `metadata` holds the fields of a backup's header, trailer or keyspace definition. `is_continuation` is true if
    another line counts for its key, as with a later part of a collection, a chunk or a sibling. `is_expired` is
    true if the line is valid, and has no item because its key, `expired_key`, has expired.
    """

    number: int
    size: int
    item: FileItem | None
    reason: str = ""
    keyspace: str | None = None
    metadata: dict[str, Any] | None = None
    is_continuation: bool = False
    is_expired: bool = False
    expired_key: bytes = b""


def wall_ms() -> float:
    """Return this machine's wall-clock time in Unix milliseconds."""
    return time.time() * 1000


def read_lines(file: SupportsReadline, time_ms: Callable[[], float] = wall_ms) -> Iterator[ParsedLine]:
    """Parse each non-blank line. An invalid line is yielded with a `reason` instead of an item."""
    number, blobs = 0, BlobVerifier()
    while text := file.readline(LINE_BYTES_MAX):
        number += 1
        size = len(text)
        if size == LINE_BYTES_MAX and not text.endswith(b"\n"):
            size += skip_line(file)
            yield ParsedLine(number, size, None, f"the line has {size} bytes; the limit is {LINE_BYTES_MAX}")
        elif text.strip():
            yield blobs.check(parse_line(number, text, time_ms))


class BlobVerifier:
    """Checks that each value that names a blob directly follows the chunks of that blob."""

    def __init__(self) -> None:
        self._owner: tuple[str | None, bytes] | None = None
        self._chunks: list[Chunk] = []

    def check(self, line: ParsedLine) -> ParsedLine:
        """Return the next line of the file, with a `reason` in place of its item if its blob is incomplete."""
        item = line.item
        owner = self._owner
        self._owner = None
        if isinstance(item, BlobChunk):
            if item.number == 1:
                owner, self._chunks = (line.keyspace, item.key), []
            if owner == (line.keyspace, item.key) and item.number == len(self._chunks) + 1:
                self._owner = owner
                self._chunks.append(chunk_of(item.data))
        elif isinstance(item, BlobValue):
            chunks = self._chunks if owner == (line.keyspace, item.key) else []
            if split_value(item.value)[0] not in (None, reference_of(chunks), reference_of([])):
                return line._replace(item=None, reason=INCOMPLETE_BLOB)
        return line


def skip_line(file: SupportsReadline) -> int:
    """Skip the rest of the current line, and return the number of bytes skipped."""
    size = 0
    while text := file.readline(LINE_BYTES_MAX):
        size += len(text)
        if text.endswith(b"\n"):
            break
    return size


def parse_line(number: int, text: bytes, time_ms: Callable[[], float]) -> ParsedLine:
    try:
        fields = LINE_DECODER.decode(text.decode("utf-8-sig", "surrogatepass"))
        if (
            isinstance(fields, dict)
            and fields.keys().isdisjoint(("key", "key_b64"))
            and METADATA_FIELDS & fields.keys()
        ):
            return ParsedLine(number, len(text), None, metadata=fields)
        if fields == FAILED_EXPORT:
            return ParsedLine(number, len(text), None, EXPORT_HAS_FAILED)
        item = parse_item(with_string_value(fields, text), time_ms)
        reason = "" if item else EXPIRED
        is_continuation = fields.get("part", 1) > 1 or "chunk_b64" in fields or fields.get("sibling", False)
        return ParsedLine(
            number,
            len(text),
            item,
            reason,
            fields.get("keyspace"),
            is_continuation=is_continuation,
            is_expired=not item,
            expired_key=b"" if item else bytes_field(fields, "key"),
        )
    except json.JSONDecodeError as error:
        return ParsedLine(number, len(text), None, f"invalid JSON: {error.msg} at character {error.pos + 1}")
    except UnicodeDecodeError:
        return ParsedLine(number, len(text), None, NOT_UTF8)
    except RecursionError:
        return ParsedLine(number, len(text), None, "the JSON is nested too deeply")
    except ValueError as error:
        return ParsedLine(number, len(text), None, str(error))


def is_backup_metadata(fields: dict[str, Any]) -> bool:
    """Return whether a line without a key is a backup's header, trailer or keyspace definition."""
    match fields:
        case {"backup": int(), "cluster_id": _} | {"backup": "end"}:
            return True
    return is_definition(fields)


def is_definition(metadata: dict[str, Any]) -> bool:
    """Return whether a backup line is a valid keyspace definition: name, policy, and voters or placement."""
    voters = metadata.get("voters", [])
    texts = [metadata.get("keyspace"), metadata.get("policy"), *(voters if isinstance(voters, list) else [0])]
    return all(isinstance(text, str) for text in texts) and (
        metadata["policy"] != SHARDED or has_placement(metadata)
    )


def has_placement(metadata: dict[str, Any]) -> bool:
    match metadata:
        case {"shards": int(), "replicas": int(), "on": list(rules)}:
            return all(isinstance(rule, str) for rule in rules)
    return False


def with_string_value(fields: object, line: bytes) -> object:
    """Return `fields` with a non-string `value` replaced by its JSON text.

    `line` is parsed a second time to preserve the exact spelling of numbers.
    """
    if not isinstance(fields, dict) or isinstance(fields.get("value"), str | None):
        return fields
    verbatim: Any = parse_document(line.decode("utf-8-sig", "surrogatepass"))
    return fields | {"value": to_json_text(verbatim["value"])}


def parse_item(fields: object, time_ms: Callable[[], float]) -> FileItem | None:
    """Return the item that a decoded line describes, or None if expired. Raises ValueError if invalid."""
    if not isinstance(fields, dict):
        raise ValueError("the line is not a JSON object")
    allowed, parse = line_kind(fields)
    check_fields(fields, allowed)
    ttl_ms, expires_ms = (milliseconds_field(fields, name) for name in EXPIRY_FIELDS)
    if not isinstance(fields.get("keyspace", ""), str):
        raise ValueError("keyspace must be a string")
    if expires_ms is not None:
        ttl_ms = int(expires_ms - time_ms())
    key = bytes_field(fields, "key")
    item = parse(fields, key, ttl_ms)
    return None if expires_ms is not None and ttl_ms is not None and ttl_ms <= 0 else item


def line_kind(
    fields: dict[str, object],
) -> tuple[set[str], Callable[[dict[str, object], bytes, int | None], FileItem]]:
    """Return the fields that a line may have, and the function that parses it."""
    if "members" in fields:
        return PART_FIELDS, parse_part
    if "chunk_b64" in fields:
        return CHUNK_FIELDS, parse_chunk
    if "blob" in fields or "sibling" in fields:
        return BLOB_VALUE_FIELDS, parse_blob_value
    return ITEM_FIELDS, parse_value


def parse_value(fields: dict[str, object], key: bytes, ttl_ms: int | None) -> NewItem:
    return NewItem(key, bytes_field(fields, "value"), ttl_ms)


def parse_chunk(fields: dict[str, object], key: bytes, ttl_ms: int | None) -> BlobChunk:
    data = bytes_field(fields, "chunk")
    if not 0 < len(data) <= CHUNK_BYTES_MAX:
        raise ValueError(f"the chunk has {len(data)} bytes; it must have between 1 and {CHUNK_BYTES_MAX}")
    number = integer_field(fields, "part", 1, BLOB_CHUNKS_MAX)
    return BlobChunk(key, number, integer_field(fields, "blob_size", 1, BLOB_BYTES_MAX), data, ttl_ms)


def parse_blob_value(fields: dict[str, object], key: bytes, ttl_ms: int | None) -> BlobValue:
    value, is_sibling = bytes_field(fields, "value"), fields.get("sibling", False)
    if not isinstance(is_sibling, bool):
        raise ValueError("sibling must be true or false")
    if "blob" in fields:
        digest = fields["blob"]
        if not (isinstance(digest, str) and re.fullmatch("[0-9a-f]{64}", digest)):
            raise ValueError("blob must be a BLAKE3 hash in hexadecimal")
        value = (
            BlobRef(bytes.fromhex(digest), integer_field(fields, "blob_size", 0, BLOB_BYTES_MAX)).packed
            + value
        )
    return BlobValue(key, value, ttl_ms, is_sibling)


def integer_field(fields: dict[str, object], name: str, minimum: int, maximum: int) -> int:
    number = fields.get(name)
    if type(number) is not int or not minimum <= number <= maximum:
        raise ValueError(f"{name} is {number!r}, not a whole number between {minimum} and {maximum}")
    return number


def check_fields(fields: dict[str, object], allowed: set[str]) -> None:
    if unknown := sorted(fields.keys() - allowed):
        raise ValueError(f"unknown field {unknown[0]!r}")


def parse_part(fields: dict[str, object], key: bytes, ttl_ms: int | None) -> CollectionPart:
    """Return the collection part that a decoded line describes. Raises ValueError if it is invalid."""
    kind = fields.get("type")
    number = fields.get("part", 1)
    members = fields["members"]
    if not isinstance(kind, str) or kind not in COLLECTION_TYPES:
        raise ValueError(f"type is {kind!r}, not one of {', '.join(COLLECTION_TYPES)}")
    if type(number) is not int or number < 1:
        raise ValueError(f"part is {number!r}, not a positive whole number")
    if not isinstance(members, list) or not members:
        raise ValueError("members must be a list that is not empty")
    part = CollectionPart(key, kind, number, [parse_member(member) for member in members], ttl_ms)
    for member in part.members:
        if problem := member_problem(kind, member):
            raise ValueError(problem)
    return part


def parse_member(fields: object) -> ExportedMember:
    if not isinstance(fields, dict):
        raise ValueError("a member is not a JSON object")
    check_fields(fields, MEMBER_FIELDS)
    value = b"" if fields.keys().isdisjoint(("value", "value_b64")) else bytes_field(fields, "value")
    return ExportedMember(bytes_field(fields, "name"), value, milliseconds_field(fields, "expires_ms") or 0)


def as_new_item(item: FileItem) -> NewItem:
    """Return a `NewItem` to check against the limits: `item` itself, or a collection part's key and TTL."""
    if isinstance(item, NewItem):
        return item
    return NewItem(item.key, item.value if isinstance(item, BlobValue) else b"", item.expires_in_ms)


def member_problem(kind: str, member: ExportedMember) -> str:
    """Return why a daemon would refuse a member of a collection of this type, or ""."""
    if (size := len(member.name) + len(member.value)) > VALUE_BYTES_MAX:
        return f"a member and its value have {size} bytes; the limit is {VALUE_BYTES_MAX}"
    if not 0 <= member.expires_ms <= (TIME_MS_MAX if kind == "hash" else 0):
        return f"a member of a {kind} cannot expire at {member.expires_ms}"
    if kind == "set" and member.value:
        return "a member of a set has a value"
    try:
        is_valid = kind != "zset" or not isnan(float(member.value))
    except ValueError:
        is_valid = False
    return "" if is_valid else "the score of a member is not a number"


def milliseconds_field(fields: dict[str, object], name: str) -> int | None:
    value = fields.get(name)
    if isinstance(value, float) and value.is_integer():  # some tools write all numbers as floats
        value = int(value)
    if value is None or (isinstance(value, int) and not isinstance(value, bool)):
        return value
    raise ValueError(f"{name} is {value!r}, not a number of milliseconds")


def bytes_field(fields: dict[str, object], name: str) -> bytes:
    text, in_base64 = fields.get(name), fields.get(f"{name}_b64")
    match text, in_base64:
        case str(), None:
            return encoded(name, text)
        case None, str():
            try:
                return b64decode(in_base64, validate=True)
            except binascii.Error as error:
                raise ValueError(f"{name}_b64 is not valid base64: {error}") from None
    raise ValueError(f"exactly one of {name} and {name}_b64 is required, and it must be a string")


def encoded(name: str, text: str) -> bytes:
    try:
        return text.encode()
    except UnicodeEncodeError:
        raise ValueError(
            f"{name} contains an unpaired surrogate, which UTF-8 cannot encode; use {name}_b64"
        ) from None


def encode_item(
    item: Item | CollectionPart | BlobChunk | BlobValue,
    keyspace: str | None = None,
    requested_ms: float | None = None,
) -> bytes:
    """Encode an item as one JSON line, including `keyspace` if it is given.

    `requested_ms` is the time at which the item was read. If it is given, the line has an absolute expiry time
    instead of a TTL.
    """
    if item.expires_in_ms is None:
        expiry = {}
    elif requested_ms is None:
        expiry = {"expires_in_ms": max(1, item.expires_in_ms)}
    else:
        expiry = {"expires_ms": int(requested_ms + item.expires_in_ms)}
    keyspace_field = {} if keyspace is None else {"keyspace": keyspace}
    content: Mapping[str, object]
    if isinstance(item, CollectionPart):
        content = {"type": item.type, "part": item.number, "members": list(map(member_json, item.members))}
    elif isinstance(item, BlobChunk):
        content = {"blob_size": item.blob_size, "part": item.number}
    elif isinstance(item, BlobValue):
        content = blob_value_json(item)
    else:
        content = as_json("value", item.value)
    fields = {**keyspace_field, **as_json("key", item.key), **content, **expiry}
    # Base64 needs no escapes, and searching it for them would be slow.
    if isinstance(item, BlobChunk):
        tail = b', "chunk_b64": "%s"}\n' % b64encode(item.data)
    elif next(reversed(fields)) == "value_b64":
        tail = f', "value_b64": "{fields.pop("value_b64")}"}}\n'.encode()
    else:
        tail = b"}\n"
    return to_safe_json(fields).encode()[:-1] + tail


def blob_value_json(item: BlobValue) -> dict[str, object]:
    ref, rest = split_value(item.value)
    blob = {} if ref is None else {"blob_size": ref.size, "blob": ref.hash.hex()}
    sibling = {"sibling": item.is_sibling} if item.is_sibling or ref is None else {}
    return {**blob, **sibling, **as_json("value", rest)}


def member_json(member: ExportedMember) -> dict[str, object]:
    value = as_json("value", member.value) if member.value else {}
    expiry = {"expires_ms": member.expires_ms} if member.expires_ms else {}
    return {**as_json("name", member.name), **value, **expiry}


@contextmanager
def atomic_write(path: Path) -> Iterator[BinaryIO]:
    """Write a private file atomically: it appears under `path` only once it is complete and synced to disk.

    During the write, SIGTERM and SIGHUP raise KeyboardInterrupt like Ctrl-C, so that the temporary file is removed.
    """
    temporary = path.with_name(f".peernode-{secrets.token_hex(8)}.tmp")
    previous_handlers = {signum: signal.getsignal(signum) for signum in (signal.SIGTERM, signal.SIGHUP)}
    for signum, handler in previous_handlers.items():
        if handler is signal.SIG_DFL:  # ignored signals stay ignored (nohup)
            signal.signal(signum, signal.default_int_handler)
    try:
        with replace_file(path, temporary, is_exclusive=True) as file:
            yield file
        with suppress(OSError):  # the file system may not support this, or the directory may be unreadable
            sync_directory(path.parent)
    finally:
        for signum, handler in previous_handlers.items():
            signal.signal(signum, handler)
