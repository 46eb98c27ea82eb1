"""Converts JSON documents to keys: Consul and etcd exports, lists of items, and objects of settings.

The names of nested objects are joined with `/`, like the components of a path.
"""

from base64 import b64decode
from collections.abc import Iterator
from itertools import chain
from typing import Any

from ...client import NewItem
from ...client.limits import KEY_BYTES_MAX
from .directory import Skipped
from .text_decoding import to_json_text

JQ_CONVERSIONS = {
    "consul": "jq -c '.[] | {key, value_b64: .value}'",
    "etcd": "jq -c '.kvs[] | {key_b64: .key, value_b64: (.value // \"\")}'",
}
"""The jq commands that convert an export to JSON Lines, suggested if it is too large to parse in memory."""
ETCD_RANGE_FIELDS = {"header", "kvs", "more", "count"}
KEY_FIELDS = {"key", "key_b64"}
VALUE_FIELDS = {"value", "value_b64", "members"}

ParsedItems = Iterator[NewItem | Skipped]


def detect_kind(document: object) -> str:
    """Classify a JSON document as "etcd", "consul", "items" or "json". Raises ValueError if unclear."""
    match document:
        case (
            {"kvs": [{"key": _, "mod_revision": _}, *_]}
            | {"action": _, "node": {"key": _} | {"dir": True}}
            | {"header": {"cluster_id": _, "member_id": _}}
            | {"errorCode": _, "message": _, "index": _}
        ):
            return "etcd"
        case {"header": {"revision": _}, **rest} if rest.keys() <= ETCD_RANGE_FIELDS:
            return "etcd"
        case [dict() as first, *_]:
            return "consul" if "flags" in lowercase_keys(first) else "items"
        case []:
            return "items"
        case dict() if is_record(document, KEY_FIELDS):
            text = "the input is ambiguous: it could be one key-value record, or two settings named key and value"
            raise ValueError(f"{text}; specify --format jsonl or --format json")
        case dict() if path := find_records(document, KEY_FIELDS | {"name"}):
            text = f"the input is ambiguous: {'/'.join(path)[:100]!r} could be a list of key-value records"
            raise ValueError(
                f"{text}; extract them with jq, or specify --format json to store it as one value"
            )
        case dict():
            return "json"
    raise ValueError("the JSON is neither an object nor a list of objects")


def is_record(value: object, key_fields: set[str]) -> bool:
    """Return whether `value` is an object with a field for a key and one for a value."""
    names = map(str.lower, value) if isinstance(value, dict) else ()
    found = (key_fields | VALUE_FIELDS).intersection(names)
    return bool(found & key_fields and found & VALUE_FIELDS)


def find_records(document: dict[str, object], key_fields: set[str]) -> list[str]:
    """Return the path of a list of records, such as an API wraps in its response, or an empty list.

    In nested objects only `KEY_FIELDS` count, because settings often have lists of names and values.
    """
    for name, value in document.items():
        if isinstance(value, list) and any(is_record(row, key_fields) for row in value):
            return [name]
        if isinstance(value, dict) and (path := find_records(value, KEY_FIELDS)):
            return [name, *path]
    return []


def extract_items(document: object, kind: str) -> tuple[ParsedItems, list[str]]:
    """Return the items of a JSON document, and notes on data that is not imported, such as flags.

    Raises ValueError if the document is not a usable document of the given `kind`.
    """
    match kind, document:
        case "json", dict():
            return flatten_settings(document), []
        case "etcd", {"node": dict() as node}:
            return flatten_etcd_node(node), []
        case "etcd", {"kvs": [*rows], **rest}:
            return read_etcd_range(rows, has_more=bool(rest.get("more"))), []
        case "etcd", {"header": _, "count": count} if count != "0":
            raise ValueError("the export has no keys; export again without --count-only")
        case "etcd", {"header": _, **rest} if rest.keys() <= ETCD_RANGE_FIELDS:  # an empty range has no kvs
            return iter(()), []
        case "etcd", dict():
            raise ValueError("the input is not a list of keys from etcd, but an error or another response")
        case "consul", [*rows]:
            return read_consul_export(rows)
    raise ValueError(f"the input is not in the {kind} format")


# Exports


def read_etcd_range(rows: list[Any], *, has_more: bool) -> ParsedItems:
    """Return the items of a response of etcd's v3 API."""
    if rows and not any("value" in row for row in rows if isinstance(row, dict)):
        raise ValueError(
            "the export has no values, so importing it would overwrite keys with empty values; "
            "export again without --keys-only"
        )
    reason = "etcd has more keys than it contains; export again without --limit"
    rest = [Skipped(b"the export", reason, is_failure=True)] if has_more else []
    return chain(decode_rows(rows), rest)


def read_consul_export(rows: list[Any]) -> tuple[ParsedItems, list[str]]:
    """Return the items and notes of a Consul export. Among rows with flags, one without is of another format."""
    rows = [lowercase_keys(row) if isinstance(row, dict) else {} for row in rows]
    flags = [row["flags"] for row in rows if "flags" in row]
    flagged = sum(flag not in (None, "0") for flag in flags)
    notes = [f"Consul flags are not imported; keys that had flags: {flagged}"] if flagged else []
    return decode_rows(rows, required=("value", "flags") if flags else ("value",), has_plain_keys=True), notes


def lowercase_keys(row: dict[str, Any]) -> dict[str, Any]:
    """Convert a row's field names to lower case. Consul's HTTP API capitalizes them; its CLI does not."""
    return {name.lower(): field for name, field in row.items()}


def decode_rows(
    rows: list[Any], *, required: tuple[str, ...] = (), has_plain_keys: bool = False
) -> ParsedItems:
    """Yield an item for each row of an etcd or Consul export.

    Values are in base64, and so are keys unless `has_plain_keys` is set. A missing value is treated as empty, unless
    it is among the `required` fields. A key with a lease is skipped, because the export does not say when that ends.
    """
    for number, row in enumerate(rows, 1):
        location = b"entry %d" % number
        if missing := [name for name in required if name not in row]:
            yield Skipped(location, f"it has no {missing[0]}, so it is not from this export", is_failure=True)
            continue
        try:
            key = string_bytes(row["key"])
            key = key if has_plain_keys else b64decode(key, validate=True)
            value = b"" if row.get("value") is None else string_bytes(row["value"])
            if row.get("lease", "0") == "0":
                yield NewItem(key, b64decode(value, validate=True))
            else:
                yield Skipped(
                    key, "it has a lease, and would never expire here; let its owner register it again"
                )
        except KeyError, TypeError, ValueError:
            yield Skipped(
                location, "the key is missing, or the key or value is not valid base64", is_failure=True
            )


def flatten_etcd_node(node: object, ttl_ms: int | None = None) -> ParsedItems:
    """Yield an item for each key in a tree of etcd's v2 API, whose keys and values are plain text.

    A key expires with the directories above it, whose shortest TTL is `ttl_ms`.
    """
    if isinstance(node, dict) and node.get("ttl") is not None:
        own_ms = int(to_json_text(node["ttl"])) * 1000
        ttl_ms = own_ms if ttl_ms is None else min(own_ms, ttl_ms)
    match node:
        case {"dir": True, "nodes": [*children]}:
            for child in children:
                yield from flatten_etcd_node(child, ttl_ms)
        case {"dir": True, "key": str(key)}:
            reason = "the directory is empty, or was listed without recursive=true"
            yield Skipped(key.encode(errors="replace"), reason, is_failure=True)
        case {"dir": True}:  # the root of an empty store
            pass
        case {"key": str(key), "value": str(value)}:
            yield text_item(key, value, ttl_ms)
        case _:
            yield Skipped(
                to_json_text(node).encode(errors="replace"), "it has no key or no value", is_failure=True
            )


def string_bytes(value: object) -> bytes:
    """Encode a JSON string. Raises ValueError for any other value, such as a number that looks like base64."""
    if type(value) is not str:
        raise ValueError("not a string")
    return value.encode()


# Settings


def flatten_settings(document: dict[str, object], prefix: str = "") -> ParsedItems:
    """Yield an item for each leaf of a nested JSON object, with the leaf's path as the key.

    Strings and numbers are stored verbatim, and lists as JSON.
    """
    for name, value in document.items():
        path = prefix + name
        if value is None or value == {}:
            yield Skipped(path.encode(errors="surrogatepass"), "it has no value")
        elif not isinstance(value, dict):
            yield text_item(path, value if isinstance(value, str) else to_json_text(value))
        elif len(path) < KEY_BYTES_MAX:
            yield from flatten_settings(value, f"{path}/")
        else:
            reason = (
                f"its name is too long or it is nested too deeply: the key limit is {KEY_BYTES_MAX} bytes"
            )
            yield Skipped(path.encode(errors="replace"), reason, is_failure=True)


def text_item(key: str, value: str, ttl_ms: int | None = None) -> NewItem | Skipped:
    try:
        return NewItem(key.encode(), value.encode(), ttl_ms)
    except UnicodeEncodeError:
        return Skipped(key.encode(errors="replace"), "invalid Unicode: unpaired surrogate", is_failure=True)
