"""Reads and writes hashes, sets and sorted sets that are too large for one value, a part at a time."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from ..client import Client, NoDaemon, NotFound, PeernodeError
from ..client.bulk import pause_s
from ..client.methods import Request, acks_wait_ms
from ..client.wire import Wire
from .folder import Skipped
from .lines import CollectionPart, Member
from .report import Report


def read_parts(node: Client, key: bytes, keyspace: str | None, report: Report) -> Iterator[CollectionPart]:
    """Yield the parts of a collection. If it is deleted or replaced meanwhile, that is reported."""
    number, cursor, kind = 0, None, None
    while True:
        try:
            page = node.call("kv.members", key=key, keyspace=keyspace, after=cursor, type=kind)
        except PeernodeError as error:
            if error.code not in ("not_found", "conflict"):
                raise
            if number or error.code == "conflict":
                reason = "it was deleted or replaced while it was read, so the file lacks some former members"
                report.skip(Skipped(key, reason, is_failure=False))
            return
        cursor, kind = page["next"], page["type"]
        if page["members"]:
            number += 1
            members = [Member(**member) for member in page["members"]]
            yield CollectionPart(key, kind, number, members, page.get("expires_in_ms"))
        if cursor is None:
            return


def write_parts(
    wire: Wire, parts: Iterable[CollectionPart], report: Report, keyspace: str | None, acks: int | None = None
) -> None:
    """Write the parts of one collection. Part 1 replaces whatever the key holds. Raises PeernodeError."""
    for part in parts:
        _write_part(wire, part, keyspace, acks, replace=part.number == 1)
        report.add_part(part, is_first=part.number == 1)


def write_missing_parts(
    wire: Wire,
    parts: Iterable[CollectionPart],
    report: Report,
    keyspace: str | None,
    time_ms: Callable[[], float],
) -> None:
    """Write a collection unless its key exists. Raises PeernodeError.

    A key that holds exactly the first parts is what an interrupted restore leaves, so it receives the other parts.
    """
    stored: Iterator[Member] | None = None
    is_first = True
    try:
        for part in parts:
            if stored is None:
                stored = _stored_members(wire, part, keyspace)
            now_ms = time_ms()
            expected = [member for member in part.members if not 0 < member.expires_ms <= now_ms]
            present = [member for _, member in zip(expected, stored, strict=False)]
            if present and present != expected:
                return
            if expected and not present:
                _write_part(wire, part, keyspace, None, replace=False)
                report.add_part(part, is_first=is_first)
                is_first = False
    except PeernodeError as error:
        if error.code != "conflict":  # the key holds a string, or a collection of another type
            raise


def _stored_members(wire: Wire, part: CollectionPart, keyspace: str | None) -> Iterator[Member]:
    """The members that the key of a part holds now, in the order in which a backup lists them."""
    params: dict[str, Any] = {"key": part.key, "keyspace": keyspace, "type": part.type}
    while True:
        try:
            page: dict[str, Any] = wire.result_of(Request("kv.members", params))
        except NotFound:
            return
        yield from (Member(**member) for member in page["members"])
        if page["next"] is None:
            return
        params = params | {"after": page["next"]}


def _write_part(
    wire: Wire, part: CollectionPart, keyspace: str | None, acks: int | None, *, replace: bool
) -> None:
    """Write one part, and retry while the daemon is overloaded."""
    params = {
        "key": part.key,
        "keyspace": keyspace,
        "type": part.type,
        "members": [member._asdict() for member in part.members],
        "replace": replace,
        "ttl_ms": part.expires_in_ms,
        "acks": acks,
        "acks_wait_ms": acks_wait_ms(wire.timeout_s, acks),
    }
    until_s = time.monotonic() + wire.timeout_s
    while True:
        try:
            wire.result_of(Request("kv.put_members", params))
        except NoDaemon:
            raise
        except PeernodeError as error:
            time.sleep(pause_s(error, until_s))
        else:
            return
