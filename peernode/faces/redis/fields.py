"""Hashes, sets and sorted sets stored as one value, in which each field has the time of its last write.

When two nodes write a collection concurrently, one value wins, as for any key. The node that lost then adds the
fields that the winner did not have. For that it remembers what it wrote, until no concurrent write can arrive or
the key is deleted, replaced or expires. A deleted field is kept as a tombstone for a while.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple

import msgspec
import trio

from peernode.protocol.effects import Entry
from peernode.protocol.errors import DECODE_ERRORS
from peernode.protocol.limits import VALUE_BYTES_MAX
from peernode.protocol.types import NodeId

from .database import Database, Kind, kind_of
from .reply import WRONG_TYPE, Failure

if TYPE_CHECKING:
    from .server import Face
    from .session import Session

WRITTEN_MAX = 1000
"""Keys that this node has written, and of which it remembers the fields, until others know them."""
DELETED_MS = 10 * 60 * 1000
"""So long a deleted field is known as such: two nodes that were cut off from each other for longer may disagree."""
DELETED_MAX = 500
"""Of more the oldest are forgotten sooner: a rate limit deletes as many as it adds."""
FORGET_CHECK_S = 0.1
"""The interval at which remembered writes are compared with what heartbeats have reported."""

ENDS_SINCE = 5
"""The version of members that can read a field with an end."""


class Field(msgspec.Struct, array_like=True, frozen=True, gc=False):
    written_ms: int
    value: bytes | None
    """None: it was deleted."""
    ends_ms: int = 0
    """0: never."""

    @property
    def rank(self) -> tuple[int, bool, bytes, int]:
        return self.written_ms, self.value is not None, self.value or b"", self.ends_ms


Fields = dict[bytes, Field]

_decode, _encode = msgspec.msgpack.Decoder(Fields).decode, msgspec.msgpack.encode


class Held(NamedTuple):
    """The fields of one key, the values of those that live, and the ends of those that have one."""

    fields: Fields
    lives: dict[bytes, bytes]
    ends_ms: dict[bytes, int]

    @classmethod
    def of(cls, fields: Fields) -> Held:
        lives = {name: it.value for name, it in fields.items() if it.value is not None}
        return cls(fields, lives, {name: it.ends_ms for name, it in fields.items() if it.ends_ms})

    @property
    def last_end_ms(self) -> int:
        """When no field will be left; 0: never."""
        return max(self.ends_ms.values(), default=0) if len(self.ends_ms) == len(self.lives) else 0


NOTHING = Held({}, {}, {})


class Remembered(NamedTuple):
    """The fields that this node has written to a key, and the key's last known expiry time.

    `value` is what it wrote last. `entry` is that write, or the entry before it while the write is still queued.
    """

    kind: Kind
    fields: Fields
    value: bytes
    entry: Entry
    expires_ms: int

    def is_ended_by(self, current: Entry | None, now_ms: int, own_id: NodeId) -> bool:
        """Whether the key has been deleted, has expired, has another type, or was replaced on this node."""
        if current is None or not current.live_at(now_ms) or kind_of(current) != self.kind.name:
            return True
        if current.value == self.value:
            return False
        is_replaced = current.node == own_id and not current.renews and current.hlc > self.entry.hlc
        return is_replaced or 0 < self.expires_ms <= now_ms


class Collections:
    """What this node has written into them."""

    def __init__(self, face: Face, nursery: trio.Nursery) -> None:
        self._face, self._nursery = face, nursery
        self._own_id, self._is_forgetting = face.api.node.node_id, False
        self._written: OrderedDict[tuple[int, bytes], Remembered] = OrderedDict()
        self._last: tuple[bytes, Held] = b"", NOTHING
        """The last value that was read or written: most commands do both, and several come for one key."""

    def read(self, session: Session, key: bytes, kind: Kind) -> Mapping[bytes, bytes]:
        """The fields that live. Raises Failure."""
        return self.held(session.database, key, kind).lives

    def held(self, database: Database, key: bytes, kind: Kind) -> Held:
        """Raises Failure."""
        found, now_ms = database.find(key), self._face.time_ms
        if found is None or found.value is None:
            return NOTHING
        if kind_of(found) != kind.name:
            raise Failure(WRONG_TYPE)
        if found.value != self._last[0]:
            self._last = found.value, Held.of(decoded(found.value, kind))
        held = self._last[1]
        if held.ends_ms and min(held.ends_ms.values()) <= now_ms:
            self._last = found.value, Held.of(left_at(now_ms, held.fields))
        return self._last[1]

    def write(
        self,
        session: Session,
        key: bytes,
        kind: Kind,
        changes: Mapping[bytes, bytes | None],
        ends_ms: int | None = 0,
    ) -> int:
        """Set and delete fields. Returns how many there are more, or less. Raises Failure.

        `ends_ms`: of those that are set; 0: never; None: as before.
        """
        before, now_ms = self.held(session.database, key, kind), self._face.time_ms
        fields, lives, ends = after = Held(dict(before.fields), dict(before.lives), dict(before.ends_ms))
        for name, value in changes.items():
            old, old_end_ms = fields.get(name), ends.pop(name, 0)
            if old is not None and None in (old.value, value):
                del fields[name]  # what comes back comes last, and so does what goes
            written_ms = max(now_ms, old.written_ms + 1) if old else now_ms
            if value is None:
                fields[name] = Field(written_ms, None)
                lives.pop(name, None)
                continue
            field = fields[name] = Field(written_ms, value, old_end_ms if ends_ms is None else ends_ms)
            lives[name] = value
            if field.ends_ms:
                ends[name] = field.ends_ms
        if changes:
            self._store(session.database, key, kind, before, after)
        return len(lives) - len(before.lives)

    def replace(self, session: Session, key: bytes, kind: Kind, fields: Mapping[bytes, bytes]) -> int:
        """Write these and no others, in place of whatever is there. Returns how many they are. Raises Failure."""
        database, now_ms = session.database, self._face.time_ms
        self._face.budget.restore_on_stop(self._written, (database.id, key))
        whole = {name: Field(now_ms, value) for name, value in fields.items()}
        if fields:
            database.put(key, encoded(whole, kind), since=kind.since)
        else:
            database.delete(key)
        return len(fields)

    def forget(self, keyspace: int, key: bytes) -> None:
        """A client of this node deletes or overwrites a key, so its former fields must not be restored."""
        self._written.pop((keyspace, key), None)

    def _store(self, database: Database, key: bytes, kind: Kind, before: Held, after: Held) -> None:
        slot, fields, lives = (database.id, key), after.fields, after.lives
        self._face.budget.restore_on_stop(self._written, slot)
        if not lives:
            database.delete(key)
            return
        found, now_ms = database.find(key), self._face.time_ms
        known = self._written.get(slot)
        # The value that was read may be a concurrent one whose arrival `changed` has not seen yet.
        mine = (
            dict(fields)
            if known is None or known.is_ended_by(found, now_ms, self._own_id)
            else merged(known.fields, fields)
        )
        for kept in (fields, mine):
            drop_tombstones(kept, kind, now_ms)
        value = encoded(fields, kind)
        ends_ms = found.expires_ms if found is not None and found.is_timed else 0
        if ends_ms in (0, before.last_end_ms):  # it has no end of its own: it goes with its last field
            ends_ms = after.last_end_ms
        database.put(key, value, ends_ms, since=ENDS_SINCE if after.ends_ms else kind.since)
        self._last = value, after
        if (entry := self._face.api.node.newest(*slot)) is not None:
            self._written[slot] = Remembered(kind, mine, value, entry, ends_ms)
        if len(self._written) > WRITTEN_MAX:
            self._written.popitem(last=False)
        self._face.changed.look()
        if not self._is_forgetting:
            self._is_forgetting = True
            self._nursery.start_soon(self._forget_settled)

    async def _forget_settled(self) -> None:
        """Forget each write once all writes concurrent with it have arrived. Later writes have seen it."""
        while self._written:
            await trio.sleep(FORGET_CHECK_S)
            for slot, known in list(self._written.items()):
                if known.entry.value == known.value and self._face.api.node.is_stable(known.entry):
                    del self._written[slot]
                elif known.entry.value == known.value:
                    break  # the later writes are not stable either
        self._is_forgetting = False
        self._face.changed.look()

    @property
    def is_waiting(self) -> bool:
        """Whether others may write one without having seen what this node has written."""
        return bool(self._written)

    def changed(self, place: int, entry: Entry) -> None:
        """A key of this database has changed. Add what its writer did not know."""
        slot = entry.keyspace, entry.key
        known, now_ms = self._written.get(slot), self._face.time_ms
        if known is None:
            return
        if entry.rank >= known.entry.rank:
            if known.is_ended_by(entry, now_ms, self._own_id):
                del self._written[slot]
                return
            self._written[slot] = known = known._replace(
                entry=entry if entry.value == known.value else known.entry,
                expires_ms=entry.expires_ms if entry.is_timed else 0,
            )
        try:
            database, kind = self._face.database(place), known.kind
            if known.is_ended_by(database.find(entry.key), now_ms, self._own_id):  # by a staged write
                del self._written[slot]
                return
            if (theirs := self.held(database, entry.key, kind)).fields == known.fields:
                return
            mine = left_at(now_ms, known.fields)
            both = Held.of(merged(theirs.fields, mine))
            # Tombstones alone are no reason to write: the other node may have dropped them to make room.
            if (both.lives, both.ends_ms) != (theirs.lives, theirs.ends_ms):
                self._store(database, entry.key, kind, theirs, both)
            else:  # what they have replaced must not come back when they have forgotten that
                self._written[slot] = known._replace(
                    fields={name: it for name, it in mine.items() if both.fields[name] == it}
                )
        except Failure as failure:  # too large together, or nobody may write now
            self._face.log.repeated("redis.hash_not_merged", why=str(failure))


def drop_tombstones(fields: Fields, kind: Kind, now_ms: int) -> None:
    """Remove tombstones that are too old or too many, and then, oldest first, those that do not fit in the value."""
    deleted = sorted((it.written_ms, name) for name, it in fields.items() if it.value is None)
    excess_bytes = len(_packed(fields, kind)) - VALUE_BYTES_MAX if deleted else 0
    for place, (written_ms, name) in enumerate(deleted):
        if excess_bytes <= 0 and written_ms > now_ms - DELETED_MS and len(deleted) - place <= DELETED_MAX:
            break
        excess_bytes -= len(_encode(name)) + len(_encode((written_ms, None)))
        del fields[name]


def _packed(fields: Fields, kind: Kind) -> bytes:
    """Older members read only fields of two elements."""
    return kind.mark + _encode(
        {name: it if it.ends_ms else (it.written_ms, it.value) for name, it in fields.items()}
    )


def encoded(fields: Fields, kind: Kind) -> bytes:
    """The value that stores these fields. Raises Failure if it is too large."""
    if len(value := _packed(fields, kind)) > VALUE_BYTES_MAX:
        raise Failure(
            f"ERR a {kind.name} has at most {VALUE_BYTES_MAX} bytes here; spread it over several keys"
        )
    return value


def decoded(value: bytes, kind: Kind) -> Fields:
    """Raises Failure: somebody else may have written it."""
    try:
        return _decode(memoryview(value)[len(kind.mark) :])
    except DECODE_ERRORS:
        raise Failure("ERR the value of this key is damaged; delete it") from None


def left_at(time_ms: int, fields: Fields) -> Fields:
    """Those that have ended count as deleted."""
    return fields | {
        name: Field(it.written_ms, None) for name, it in fields.items() if 0 < it.ends_ms <= time_ms
    }


def merged(one: Fields, other: Fields) -> Fields:
    """The later one of each field."""
    both = dict(one)
    for name, field in other.items():
        if (known := both.get(name)) != field and (known is None or field.rank > known.rank):
            both[name] = field
    return both
