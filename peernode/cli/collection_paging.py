"""Reads and writes hashes, sets and sorted sets that are too large for one value, a part at a time."""

import sqlite3
import time
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import suppress
from itertools import chain, count, islice, starmap
from typing import Any

from ..client import Client, Conflict, NoDaemon, NotFound, PeernodeError
from ..client.bulk import BATCH_BYTES_MAX, BATCH_ITEMS_MAX, retry_delay_s
from ..client.calls.requests import RpcRequest, acks_wait_ms
from ..client.transport.channel import Channel
from .formats.directory import Skipped
from .formats.jsonl import CollectionPart, ExportedMember, member_problem
from .output import printable
from .transfer_summary import TransferSummary


class CollectionSpool:
    """The members of one collection, read page by page into a temporary file.

    Pages come in hash order, and the collection may be replaced between two of them. So nothing is passed on before
    the last page has arrived, and then a hash is sorted by insertion order and a set by name.
    """

    def __init__(self, key: bytes) -> None:
        self._key, self._type = key, ""
        self._expires_s: float | None = None
        self._file = sqlite3.connect("")  # a temporary database: https://sqlite.org/inmemorydb.html#temp_db
        self._file.execute("CREATE TABLE member (name, value, expires_ms, place)")

    def read(
        self, call: Callable[[dict[str, Any]], Any], keyspace: str | None, kind: str | None = None
    ) -> None:
        """Read all pages through `call`, which sends kv.members. Raises Conflict if the collection is replaced."""
        params: dict[str, Any] = {"key": self._key, "keyspace": keyspace, "type": kind}
        while True:
            requested_s = time.monotonic()
            page = call(params)
            rows = [
                (member["name"], member["value"], member.get("expires_ms", 0), member.get("order"))
                for member in page["members"]
            ]
            self._file.executemany("INSERT INTO member VALUES (?, ?, ?, ?)", rows)
            if page["next"] is None:
                break
            params = params | {"after": page["next"]}
        ttl_ms, self._type = page.get("expires_in_ms"), page["type"]
        self._expires_s = None if ttl_ms is None else requested_s + ttl_ms / 1000

    def members(self) -> Iterator[ExportedMember]:
        rows = self._file.execute("SELECT name, value, expires_ms FROM member ORDER BY place, name")
        return starmap(ExportedMember, rows)

    def parts(self, report: TransferSummary) -> Iterator[CollectionPart]:
        """Yield the members in parts that each fit into one request.

        Each part carries the key's TTL as of the time when the part is yielded. Members that could not be
        written again are left out, and reported.
        """
        members = self._writable_members(report)
        for number in count(1):
            if not (batch := next_batch(members)):
                return
            ttl_ms = None if self._expires_s is None else round((self._expires_s - time.monotonic()) * 1000)
            yield CollectionPart(self._key, self._type, number, batch, ttl_ms)

    def _writable_members(self, report: TransferSummary) -> Iterator[ExportedMember]:
        for member in self.members():
            if problem := member_problem(self._type, member):
                report.skip(Skipped(self._key, f"{problem}, so it was left out", is_failure=True))
            else:
                yield member

    def __enter__(self) -> CollectionSpool:
        return self

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        self._file.close()
        if isinstance(error, sqlite3.Error):
            text = f"cannot sort the members of {printable(self._key)} in a temporary file: {error}"
            raise PeernodeError(text, hint="set TMPDIR to a directory with more free space") from None


def read_parts(
    node: Client, key: bytes, keyspace: str | None, report: TransferSummary
) -> Generator[CollectionPart, None, bool]:
    """Yield the parts of a collection, or report that it is damaged.

    If the key is deleted or replaced meanwhile, this yields nothing and returns False.
    """
    with CollectionSpool(key) as snapshot:
        try:
            snapshot.read(lambda params: node.call("kv.members", **params), keyspace)
        except NotFound, Conflict:
            return False
        except PeernodeError as error:
            if error.code != "internal":
                raise
            report.skip(Skipped(key, "the key is damaged on the disk of this node", is_failure=True))
        else:
            yield from snapshot.parts(report)
    return True


def next_batch(members: Iterator[ExportedMember]) -> list[ExportedMember]:
    """Take as many members as fit into one request."""
    batch, size = [], 0
    for member in members:
        batch.append(member)
        size += len(member.name) + len(member.value)
        if len(batch) == BATCH_ITEMS_MAX or size >= BATCH_BYTES_MAX:
            break
    return batch


def write_parts(
    channel: Channel,
    parts: Iterable[CollectionPart],
    report: TransferSummary,
    keyspace: str | None,
    acks: int | None = None,
) -> None:
    """Write the parts of one collection. Part 1 replaces whatever the key holds. Raises PeernodeError."""
    for part in parts:
        _write_part(channel, part, keyspace, acks, replace=part.number == 1)
        report.add_part(part, is_first=part.number == 1)


def write_missing_parts(
    channel: Channel,
    parts: Iterable[CollectionPart],
    report: TransferSummary,
    keyspace: str | None,
    time_ms: Callable[[], float],
) -> None:
    """Write a collection unless its key exists. Raises PeernodeError.

    A key that holds exactly the first parts is what an interrupted restore leaves, so it receives the other parts.
    """
    parts = iter(parts)
    first, is_first = next(parts), True
    # A conflict means that the key holds a string, or a collection of another type.
    with CollectionSpool(first.key) as snapshot, suppress(Conflict):
        stored: Iterator[ExportedMember] = iter(())
        with suppress(NotFound):
            snapshot.read(lambda params: channel.call(RpcRequest("kv.members", params)), keyspace, first.type)
            stored = snapshot.members()
        for part in chain([first], parts):
            now_ms = time_ms()
            expected = [member for member in part.members if not 0 < member.expires_ms <= now_ms]
            present = list(islice(stored, len(expected)))
            if present and present != expected:
                return
            if expected and not present:
                _write_part(channel, part, keyspace, None, replace=False)
                report.add_part(part, is_first=is_first)
                is_first = False


def _write_part(
    channel: Channel, part: CollectionPart, keyspace: str | None, acks: int | None, *, replace: bool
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
        "acks_wait_ms": acks_wait_ms(channel.timeout_s, acks),
    }
    deadline_s = time.monotonic() + channel.timeout_s
    while True:
        try:
            channel.call(RpcRequest("kv.put_members", params))
        except NoDaemon:
            raise
        except PeernodeError as error:
            time.sleep(retry_delay_s(error, deadline_s))
        else:
            return
