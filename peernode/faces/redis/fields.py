"""Hashes, sets and sorted sets: one entry of the store, in which each field has the time of its last write.

Of two nodes that write one at once, one write wins as with any key. The node whose write has lost then adds its
fields that the other one did not know, so that of each field the last write stays. It remembers its latest ones for
that. A field that was deleted is kept as such for a while, or it would come back.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from peernode.protocol.effects import Entry
from peernode.protocol.errors import DECODE_ERRORS
from peernode.protocol.limits import VALUE_BYTES_MAX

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


class Collections:
    """What this node has written into them."""

    def __init__(self, face: Face) -> None:
        self._face = face
        self._written: OrderedDict[tuple[int, bytes], tuple[Kind, Fields]] = OrderedDict()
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
        whole = {name: Field(now_ms, value) for name, value in fields.items()}
        if fields:
            database.put(key, encoded(whole, kind), since=kind.since)
        else:
            database.delete(key)
        self._written.pop((database.id, key), None)
        return len(fields)

    def _store(self, database: Database, key: bytes, kind: Kind, before: Held, after: Held) -> None:
        slot, fields, lives = (database.id, key), after.fields, after.lives
        if not lives:
            database.delete(key)
            self._written.pop(slot, None)
            return
        if len(fields) > len(lives):
            deleted = sorted((fields[name].written_ms, name) for name in fields.keys() - lives.keys())
            since_ms, too_many = self._face.time_ms - DELETED_MS, len(deleted) - DELETED_MAX
            for _, name in (it for place, it in enumerate(deleted) if place < too_many or it[0] <= since_ms):
                del fields[name]
        value, found = encoded(fields, kind), database.find(key)
        ends_ms = found.expires_ms if found is not None and found.is_timed else 0
        if ends_ms in (0, before.last_end_ms):  # it has no end of its own: it goes with its last field
            ends_ms = after.last_end_ms
        database.put(key, value, ends_ms, since=ENDS_SINCE if after.ends_ms else kind.since)
        self._last = value, after
        self._written.pop(slot, None)
        self._written[slot] = kind, fields
        if len(self._written) > WRITTEN_MAX:
            self._written.popitem(last=False)
        self._face.changed.look()

    @property
    def is_waiting(self) -> bool:
        """Whether others may write one without having seen what this node has written."""
        return bool(self._written)

    def changed(self, place: int, entry: Entry) -> None:
        """A key of this database has changed. Add what its writer did not know."""
        slot = entry.keyspace, entry.key
        if slot not in self._written or entry.node == self._face.api.node.node_id:
            return
        kind, mine = self._written[slot]
        if entry.value is None or kind_of(entry) != kind.name:
            del self._written[slot]
            return
        try:
            now_ms = self._face.time_ms
            theirs, mine = left_at(now_ms, decoded(entry.value, kind)), left_at(now_ms, mine)
            both = merged(theirs, mine)
            if both != theirs:
                self._store(self._face.database(place), entry.key, kind, Held.of(theirs), Held.of(both))
            else:  # what they have replaced must not come back when they have forgotten that
                self._written[slot] = kind, {name: it for name, it in mine.items() if theirs[name] == it}
        except Failure as failure:  # too large together, or nobody may write now
            self._face.log.repeated("redis.hash_not_merged", why=str(failure))


def encoded(fields: Fields, kind: Kind) -> bytes:
    """Older members read only fields of two elements. Raises Failure."""
    written = {name: it if it.ends_ms else (it.written_ms, it.value) for name, it in fields.items()}
    if len(value := kind.mark + _encode(written)) > VALUE_BYTES_MAX:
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
