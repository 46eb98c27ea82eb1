"""A database of Redis: a keyspace of this node, read and written as if there were nobody else.

A read sees what the commands before it have written, though it may not be on the disk yet. So whoever is told of that
has to wait until it is: `Face.has_to_wait` says that an answer is of this kind. All commands of one read are decided
without a pause, which makes each of them, and each transaction, atomic on this node.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, NamedTuple

from peernode.protocol.effects import Entry
from peernode.protocol.errors import Refused
from peernode.protocol.inputs import Count, Overwrite
from peernode.protocol.keyspaces.names import DEFAULT_KEYSPACE, LWW
from peernode.protocol.limits import KEY_BYTES_MAX, STAGED_BYTES_MAX, VALUE_BYTES_MAX
from peernode.protocol.replica.messages import RENEWING_SINCE
from peernode.protocol.replica.store import damaged_row
from peernode.protocol.requests.writing import DISK_IS_BEHIND

from .budget import Stopped
from .reply import WRONG_TYPE, Failure

if TYPE_CHECKING:
    from .server import Face


class Kind(NamedTuple):
    """Of a value with fields: what TYPE says, how it begins, and since which version members know that."""

    name: str
    mark: bytes
    since: int


LOOKS_MAX = 400
"""Entries that one page looks at, whether they live or not: some 2 ms."""
COUNTED_BYTES_MAX = 1 << 20

MARK = 0xFF
"""No text begins so."""
HASH = Kind("hash", b"\xffhash\xa9\x1d\x83", 1)
SET = Kind("set", b"\xffsets\xa9\x1d\x83", 5)
SORTED_SET = Kind("zset", b"\xffzset\xa9\x1d\x83", 5)
KINDS = {kind.mark: kind.name for kind in (HASH, SET, SORTED_SET)}


class Database:
    """One keyspace, by name."""

    def __init__(self, face: Face, name: str) -> None:
        self._face, self.name = face, name
        self._node = face.api.node
        self._id, self._round = 0, -1
        self.may_be_emptied = name != DEFAULT_KEYSPACE
        """Whether it holds what Redis clients have written, and not the configuration of a cluster."""
        self._doubt: Refused | None = None
        """Why nobody may write here, though what is here can be read."""

    @property
    def id(self) -> int:
        """The keyspace that the name means now. Raises Failure."""
        if self._round != self._face.round:
            meant = self._node.resolve_here(self.name)
            if isinstance(meant, Refused):
                raise failure(meant)
            if meant.policy != LWW:
                text = f"the keyspace {self.name!r} is {meant.policy}; Redis clients can only use one that is lww"
                raise Failure(f"ERR {text}")
            doubt = self._node.resolve(self.name)
            self._doubt = doubt if isinstance(doubt, Refused) else None
            self._id, self._round = meant.id, self._face.round
        return self._id

    def find(self, key: bytes) -> Entry | None:
        """What stands under a key, of whatever kind. Raises Failure."""
        face = self._face
        face.budget.step(key)
        slot = (self._id if self._round == face.round else self.id), key
        found = self._node.latest(slot, face.time_ms)
        if isinstance(found, Refused):
            raise failure(found)
        if self._node.is_staged_at(slot):
            face.has_to_wait = True
        if face.counted_key is not None and face.counted_key is not key:
            face.counted_key = key
            if found is None:
                face.counts.misses += 1
            else:
                face.counts.hits += 1
        return found

    def plain_values(self, keys: list[bytes]) -> Iterable[bytes | None]:
        """Of the first of these keys; `find` knows of the others."""
        try:
            return self._node.plain_values(self.id, keys, self._face.time_ms)
        except Failure:
            return ()

    def string(self, key: bytes) -> Entry | None:
        """The same, where it has to be a string. Raises Failure."""
        found = self.find(key)
        if found is not None and found.value and found.value[0] == MARK and kind_of(found) != "string":
            raise Failure(WRONG_TYPE)
        return found

    def get(self, key: bytes) -> bytes | None:
        found = self.string(key)
        return found.value if found is not None else None

    def text(self, key: bytes) -> bytes | None:
        """The same; also nothing where something else than a string is."""
        found = self.find(key)
        return None if found is None or kind_of(found) != "string" else found.value

    def version(self, key: bytes) -> tuple[object, ...]:
        """Changes whenever somebody writes the key, or it ends."""
        found, newest = self.find(key), self._node.newest(self.id, key)
        counted = found.value if found is not None and found.is_counter else None
        return (newest.version if newest is not None else None, found is not None, counted)

    def change(self, key: bytes, value: bytes) -> None:
        """Write another value, and keep the end that the key has."""
        found = self.find(key)
        self.put(key, value, found.expires_ms if found is not None and found.is_timed else 0)

    def put(self, key: bytes, value: bytes, ends_ms: int = 0, *, since: int = 1) -> None:
        """Write a value that lives until `ends_ms`, 0: until it is deleted. Raises Failure.

        `since`: the version that all members have to speak for that.
        """
        self.check(key, value)
        if since > 1:
            self._may_write(since)
        self._write(key, value, ends_ms)

    def check(self, key: bytes, value: bytes) -> None:
        """Raises Failure if they are too large."""
        if not 0 < len(key) <= KEY_BYTES_MAX:
            text = f"a key of {len(key)} bytes; it has at least 1 and at most {KEY_BYTES_MAX} here"
            raise Failure(f"ERR {text}")
        if len(value) > VALUE_BYTES_MAX:
            raise Failure(self._face.too_large)

    def renew(self, found: Entry, ends_ms: int) -> None:
        """Let what was found live until then, 0: until it is deleted. It loses against a later delete elsewhere."""
        self._write(found.key, found.value, ends_ms, renews=True)

    def delete(self, key: bytes) -> bool:
        """Delete a key. Returns whether it was there."""
        found = self.find(key) is not None
        if found:
            self._write(key, None)
        return found

    def count(self, key: bytes, by: int) -> None:
        """Add to a whole number, so that what other nodes count meanwhile is not lost."""
        if (refusal := self._node.why_no_counts) is not None:
            raise self._write_failure(refusal)
        self._may_write(1)
        self._face.api.dispatch(Count(self._face.commit.hear, self.name, key, by))

    def size(self) -> tuple[int, int] | None:
        """How many keys there are, and how many of them have an end; None: a large store was not counted yet.

        A small one is counted now, without what has expired a moment ago. Raises Failure.
        """
        face, keyspace = self._face, self.id
        if (refusal := self._node.why_blank) is not None:
            raise failure(refusal)
        if face.api.runtime.store_bytes()[1] > COUNTED_BYTES_MAX:
            face.has_to_wait |= self._node.is_storing
            return self._node.size_of(keyspace)
        staged = [entry.key for entry in self._node.staged_in(keyspace)]
        keys, ends = face.api.runtime.count_keys(keyspace, face.time_ms, staged)
        found = [entry for key in staged if (entry := self.find(key)) is not None]
        face.has_to_wait |= bool(staged)
        return keys + len(found), ends + sum(entry.is_timed for entry in found)

    def page(self, prefix: bytes, after: bytes | None, limit: int) -> tuple[list[Entry], bytes | None]:
        """Some keys that begin with a prefix, in their order, and behind which key the next ones are; None: none are.

        There may be none in a page that has a next one.
        """
        page = self._node.scan(
            self.name, prefix, after, limit, self._face.api.runtime.burst.now(), LOOKS_MAX, renders=False
        )
        if isinstance(page, Refused):
            raise failure(page)
        if page.damaged:
            raise failure(damaged_row(page.damaged[0]))
        staged = {
            entry.key: entry
            for entry in self._node.staged_in(self.id)
            if entry.key.startswith(prefix) and (after is None or entry.key > after)
            if page.next is None or entry.key <= page.next
        }
        if not staged:
            return page.items, page.next
        self._face.has_to_wait = True
        items = {entry.key: entry for entry in page.items if entry.key not in staged}
        items |= {key: found for key in staged if (found := self.find(key)) is not None}
        return [items[key] for key in sorted(items)], page.next

    def _write(self, key: bytes, value: bytes | None, ends_ms: int = 0, *, renews: bool = False) -> None:
        self._may_write(RENEWING_SINCE if renews else 1)
        if not renews:
            self._face.collections.forget(self.id, key)
        write = Overwrite(self._face.commit.hear, self.name, key, value, ends_ms, renews)
        self._face.api.runtime.dispatch(write)

    def _may_write(self, since: int) -> None:
        refusal = (self.id and self._doubt) or self._node.why_no_writes(since)
        if refusal is not None:
            raise self._write_failure(refusal)
        self._face.budget.step()
        self._face.has_to_wait = True

    def _write_failure(self, refusal: Refused) -> Failure | Stopped:
        """A request that fills the write queue is stopped, so that it does not leave some of its writes behind."""
        if refusal is DISK_IS_BEHIND and self._face.budget.is_active:
            return Stopped(
                f"{refusal.message} ({STAGED_BYTES_MAX >> 20} MiB); try again, or write less at a time"
            )
        return failure(refusal)


def kind_of(entry: Entry) -> str:
    """What TYPE says."""
    return KINDS.get((entry.value or b"")[: len(HASH.mark)], "string")


CODES = {"unavailable": "LOADING", "storage_full": "MISCONF"}
"""The words of Redis for what a client may try again later, and for a disk that takes no writes."""


def failure(refusal: Refused) -> Failure:
    """A refusal of the node, as an error of Redis."""
    hint = f" ({refusal.hint})" if refusal.hint else ""
    code = CODES.get(refusal.code, "ERR") if refusal.retryable else "ERR"
    return Failure(f"{code} {refusal.message}{hint}")
