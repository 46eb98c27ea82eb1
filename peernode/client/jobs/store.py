"""Reads and writes the keys of one queue, with either client. Its reads are steps (calls/decorator.py)."""

from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import Any, NamedTuple, Protocol
from weakref import WeakKeyDictionary

import msgspec

from ...system.boot_clock import boot_time_s
from ..calls.decorator import Steps
from ..calls.requests import Level
from ..errors import Conflict, PeernodeError
from ..lock_timing import FIXED_TTL_S
from ..transaction import TransactionBuffer
from .layout import (
    DATA,
    DELAYED,
    FAILED,
    INLINE_BYTES_MAX,
    NAME_BYTES_MAX,
    READY,
    Entry,
    id_in,
    shortened,
    timed_key,
)

CLOCK_AGE_S_MAX = 60.0
"""How long a client counts on from the cluster time that it was told."""


class QueueClient(Protocol):
    """The methods of `Client` and `AsyncClient` that a queue uses. Steps cannot tell their results apart."""

    @property
    def timeout_s(self) -> float: ...
    @property
    def call(self) -> Callable[..., Any]: ...
    @property
    def get(self) -> Callable[..., Any]: ...
    @property
    def watch(self) -> Callable[..., Any]: ...
    @property
    def create_keyspace(self) -> Callable[..., Any]: ...
    @property
    def transaction(self) -> Callable[..., Any]: ...
    @property
    def transact(self) -> Callable[..., Any]: ...


class Row(NamedTuple):
    """A key of a queue, without the queue's name, and what this node's replica has under it."""

    key: bytes
    version: str
    value: bytes


class Page(NamedTuple):
    """Rows in the order of their keys. `next` is the key after which further ones may follow, or None."""

    rows: list[Row]
    next: bytes | None


@dataclass
class DaemonFacts:
    """What a client has learned from its daemon, for all queues of one keyspace."""

    has_keyspace: bool = False
    asked_s: float = -inf
    offset_s: float = 0.0
    """Cluster time minus the boot clock."""
    lease_s: float = FIXED_TTL_S
    """The default lease, which is that of a lock."""


FACTS: WeakKeyDictionary[object, dict[str, DaemonFacts]] = WeakKeyDictionary()


def require(condition: object, message: str, code: str = "invalid") -> None:
    if not condition:
        raise PeernodeError(message, code=code)


class QueueStore:
    """The keys of one queue. Its methods take and return keys without the queue's name."""

    def __init__(self, node: QueueClient, name: str, keyspace: str) -> None:
        self.node, self.keyspace = node, keyspace
        self.prefix = name.encode(errors="surrogateescape") + b"/"
        is_valid = name and "/" not in name and len(self.prefix) <= NAME_BYTES_MAX + 1
        require(is_valid, f"a queue's name has 1 to {NAME_BYTES_MAX} bytes and no slash, unlike {name!r}")
        is_reserved = keyspace == "default" or keyspace.partition("/")[0] == "redis"
        require(
            not is_reserved, f"a queue would make {keyspace!r} coordinated, but other clients use it as lww"
        )
        self.facts = FACTS.setdefault(node, {}).setdefault(keyspace, DaemonFacts())

    def prepare(self, *, creates: bool = False) -> Steps[None]:
        """Learn the cluster time, which `now_us` needs. Create the keyspace if it is `jobs`, or with `creates`."""
        facts = self.facts
        if not facts.has_keyspace and (creates or self.keyspace == "jobs"):
            yield self.node.create_keyspace(self.keyspace, "coordinated")
            facts.has_keyspace = True
        if boot_time_s() > facts.asked_s + CLOCK_AGE_S_MAX:
            info = yield self.node.call("api.info")
            facts.offset_s = info["time_ms"] / 1000 - boot_time_s()
            facts.lease_s = FIXED_TTL_S + 2 * info["outage_ms"] / 1000
            facts.asked_s = boot_time_s()

    def now_us(self, delay_s: float = 0.0) -> int:
        return int((boot_time_s() + self.facts.offset_s + delay_s) * 1e6)

    # Reads

    def page(self, prefix: bytes, limit: int, after: bytes | None = None) -> Steps[Page]:
        """Return the first rows after a key. The page is empty only if there are none."""
        params = {"prefix": self.prefix + prefix, "keyspace": self.keyspace, "limit": limit}
        cursor, start = after and self.prefix + after, len(self.prefix)
        while True:
            # A damaged row delays only its own job, until another member has repaired it.
            response = yield self.node.call("kv.scan", after=cursor, skip_damaged=True, **params)
            rows = [Row(item["key"][start:], item["version"], item["value"]) for item in response["items"]]
            if (cursor := response["next"]) is None or rows:
                return Page(rows, cursor and cursor[start:])

    def visit(self, prefix: bytes, on_page: Callable[[list[Row]], object]) -> Steps[None]:
        """Call `on_page` with all rows under a prefix, until it returns a true value."""
        page = Page([], b"")
        while page.next is not None:
            page = yield from self.page(prefix, 1000, page.next or None)
            if on_page(page.rows):
                return

    def get(self, key: bytes, *, is_local: bool = False) -> Steps[Row | None]:
        level: Level = "local" if is_local else "quorum"
        item = yield self.node.get(self.prefix + key, keyspace=self.keyspace, level=level)
        return item and Row(key, item.version, item.value)

    def read(self, transaction: Any, key: bytes) -> Steps[bytes | None]:
        """Read a key in a transaction of either client."""
        value: bytes | None = yield transaction.get(self.prefix + key, keyspace=self.keyspace)
        return value

    # Writes

    def write(self, transaction: TransactionBuffer, key: bytes, value: bytes | msgspec.Struct) -> None:
        encoded = value if isinstance(value, bytes) else msgspec.msgpack.encode(value)
        transaction.put(self.prefix + key, encoded, keyspace=self.keyspace)

    def delete(self, transaction: TransactionBuffer, key: bytes) -> None:
        transaction.delete(self.prefix + key, keyspace=self.keyspace)

    def expect(self, transaction: TransactionBuffer, key: bytes, version: str | None) -> None:
        transaction.expect(self.prefix + key, version=version, absent=version is None, keyspace=self.keyspace)

    def remove(self, transaction: TransactionBuffer, row: Row) -> None:
        """Delete a row, on the condition that it has not changed."""
        self.expect(transaction, row.key, row.version)
        self.delete(transaction, row.key)

    def new_entry(self, transaction: TransactionBuffer, job_id: bytes, data: bytes) -> Entry:
        if len(data) <= INLINE_BYTES_MAX:
            return Entry(data)
        self.write(transaction, DATA + job_id, data)
        return Entry(None)

    def schedule(self, transaction: TransactionBuffer, job_id: bytes, entry: Entry, delay_s: float) -> None:
        key = timed_key(DELAYED if delay_s > 0 else READY, self.now_us(max(delay_s, 0)), job_id)
        self.write(transaction, key, entry)

    def fail(self, transaction: TransactionBuffer, key: bytes, entry: Entry, error: str) -> None:
        """Put the job that has waited under `key` into the failed list."""
        self.write(transaction, FAILED + id_in(key), msgspec.structs.replace(entry, error=shortened(error)))

    def set_aside(self, transaction: TransactionBuffer, row: Row) -> None:
        """Turn a malformed row into a failed job, whose data is the row's value."""
        self.remove(transaction, row)
        entry = self.new_entry(transaction, id_in(row.key), row.value)
        self.fail(transaction, row.key, entry, f"the key {self.prefix + row.key!r} was malformed")

    def find_gone(self, conflict: Conflict, rows: list[Row]) -> list[Row]:
        """Return those of some rows that a conflict reports as changed."""
        actual = {seen["key"]: seen.get("version") for seen in conflict.seen}
        return [row for row in rows if actual.get(self.prefix + row.key, row.version) != row.version]
