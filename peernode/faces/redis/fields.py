"""Hashes, sets and sorted sets: one entry of the store, in which each field has the time of its last write.

Of two nodes that write one at once, one write wins as with any key. The node whose write has lost then adds its
fields that the other one did not know, so that of each field the last write stays. It remembers its latest ones for
that. A field that was deleted is kept as such for a while, or it would come back.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping
from typing import TYPE_CHECKING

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

Field = tuple[int, bytes | None]
"""When it was written, and its value; None: it was deleted."""
Fields = dict[bytes, Field]

_decode, _encode = msgspec.msgpack.Decoder(Fields).decode, msgspec.msgpack.encode


class Collections:
    """What this node has written into them."""

    def __init__(self, face: Face) -> None:
        self._face = face
        self._written: OrderedDict[tuple[int, bytes], tuple[Kind, Fields]] = OrderedDict()
        self._last: tuple[bytes, Fields, dict[bytes, bytes]] = b"", {}, {}
        """The last value that was read or written, with all its fields and those that live: most commands do both,
        and several come for one key."""

    def read(self, session: Session, key: bytes, kind: Kind) -> Mapping[bytes, bytes]:
        """The fields that live. Raises Failure."""
        return self._read(session.database, key, kind)[1]

    def write(self, session: Session, key: bytes, kind: Kind, changes: Mapping[bytes, bytes | None]) -> int:
        """Set and delete fields. Returns how many there are more, or less. Raises Failure."""
        before, lived = self._read(session.database, key, kind)
        fields, lives, now_ms = dict(before), dict(lived), self._face.time_ms
        for name, value in changes.items():
            old = fields.get(name)
            if old is not None and None in (old[1], value):
                del fields[name]  # what comes back comes last, and so does what goes
            fields[name] = (max(now_ms, old[0] + 1) if old else now_ms, value)
            if value is None:
                lives.pop(name, None)
            else:
                lives[name] = value
        if changes:
            self._store(session.database, key, kind, fields, lives)
        return len(lives) - len(lived)

    def replace(self, session: Session, key: bytes, kind: Kind, fields: Mapping[bytes, bytes]) -> int:
        """Write these and no others, in place of whatever is there. Returns how many they are. Raises Failure."""
        database, now_ms = session.database, self._face.time_ms
        whole: Fields = {name: (now_ms, value) for name, value in fields.items()}
        if fields:
            database.put(key, encoded(whole, kind), since=kind.since)
        else:
            database.delete(key)
        self._written.pop((database.id, key), None)
        return len(fields)

    def _read(self, database: Database, key: bytes, kind: Kind) -> tuple[Fields, dict[bytes, bytes]]:
        found = database.find(key)
        if found is None or found.value is None:
            return {}, {}
        if kind_of(found) != kind.name:
            raise Failure(WRONG_TYPE)
        if found.value != self._last[0]:
            fields = decoded(found.value, kind)
            self._last = found.value, fields, living(fields)
        return self._last[1:]

    def _store(
        self, database: Database, key: bytes, kind: Kind, fields: Fields, lives: dict[bytes, bytes]
    ) -> None:
        slot = database.id, key
        if not lives:
            database.delete(key)
            self._written.pop(slot, None)
            return
        if len(fields) > len(lives):
            deleted = sorted((fields[name][0], name) for name in fields.keys() - lives.keys())
            since_ms, too_many = self._face.time_ms - DELETED_MS, len(deleted) - DELETED_MAX
            for _, name in (it for place, it in enumerate(deleted) if place < too_many or it[0] <= since_ms):
                del fields[name]
        value = encoded(fields, kind)
        database.change(key, value, since=kind.since)
        self._last = value, fields, lives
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
            theirs = decoded(entry.value, kind)
            both = merged(theirs, mine)
            if both != theirs:
                self._store(self._face.database(place), entry.key, kind, both, living(both))
            else:  # what they have replaced must not come back when they have forgotten that
                self._written[slot] = kind, {name: it for name, it in mine.items() if theirs[name] == it}
        except Failure as failure:  # too large together, or nobody may write now
            self._face.log.repeated("redis.hash_not_merged", why=str(failure))


def encoded(fields: Fields, kind: Kind) -> bytes:
    """Raises Failure."""
    if len(value := kind.mark + _encode(fields)) > VALUE_BYTES_MAX:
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


def living(fields: Fields) -> dict[bytes, bytes]:
    return {name: value for name, (_, value) in fields.items() if value is not None}


def merged(one: Fields, other: Fields) -> Fields:
    """The later one of each field."""
    both = dict(one)
    for name, field in other.items():
        if (known := both.get(name)) != field and (known is None or rank(field) > rank(known)):
            both[name] = field
    return both


def rank(field: Field) -> tuple[int, bool, bytes]:
    return field[0], field[1] is not None, field[1] or b""
