"""Refuses a leaf's writes that would make a `files` or `sql sync` process (a bridge) act beyond the leaf's grants.

A stored value does not say who wrote it, and outlasts the writer's grants. A bridge therefore cannot tell whether the
write was allowed, so the members refuse such values on upload. The formats are those of peernode/bridges/. Only the
fields that matter are decoded, so that every value that a bridge would accept is recognized and checked.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Literal

from msgspec import Raw
from msgspec.msgpack import Decoder

from ...errors import DECODE_ERRORS

IGNORE_FILE = b".peernodeignore"
MOVED_TO = b"moved to "
SENDER_PREFIXES = b"image/", b"log/"
"""The key prefixes under which `sql keep --send-only` stores the full copies of a database, and their logs."""

_version_decoder = Decoder(tuple[Raw, Raw, Raw, Raw, Raw])
_file_decoder = Decoder(tuple[Literal["file", "link", "folder"], Raw, Raw, str, str, Raw])
_body_decoder = Decoder(tuple[Raw, Raw, Raw, Raw, list[object]])
_row_decoder = Decoder(tuple[Raw, str, list[bytes]])


def bridge_objection(key: bytes, value: bytes, may_write: Callable[[bytes], bool]) -> str:
    """Return why a leaf must not write this value, which a sync process (bridge) would act on, or else "".

    `may_write` tells whether the leaf may write another key of the same keyspace.
    """
    if IGNORE_FILE in key.lower().split(b"/"):
        return "only a member may change an ignore file, because it decides which files are sent"
    try:
        *_, body = _version_decoder.decode(value)
    except RecursionError:  # a bridge's decoder may go deeper
        return "the value is nested too deeply"
    except DECODE_ERRORS:
        return ""
    with suppress(*DECODE_ERRORS):
        _, _, _, user, group, _ = _file_decoder.decode(body)
        return "a leaf may not name the owner of a file; upgrade `peernode files`" if user or group else ""
    with suppress(*DECODE_ERRORS):
        *_, notes = _row_decoder.decode(body)
        new_key = next((note.removeprefix(MOVED_TO) for note in notes if note.startswith(MOVED_TO)), None)
        if new_key is not None and not may_write(new_key):
            return "the row's new primary key is outside the grants of this leaf"
    return ""


def is_bridge_write(key: bytes, value: bytes) -> bool:
    """Return whether a value is a synced file or table row, or a part of a database that `sql keep` sends."""
    return key.startswith(SENDER_PREFIXES) or _body_of(value) is not None


def is_bridge_delete(value: bytes) -> bool:
    """Return whether a value is the record with which `files` or `sql sync` deletes a file or table row."""
    return (body := _body_of(value)) is not None and not any(body[:1])


def _body_of(value: bytes) -> list[object] | None:
    try:
        return _body_decoder.decode(value)[-1]
    except (*DECODE_ERRORS, RecursionError):
        return None
