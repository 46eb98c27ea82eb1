"""Hashes: one entry of the store, in which each field has the time of its last write.

Of two nodes that write one hash at once, one write wins as with any key. The node whose write has lost then adds its
fields that the other one did not know, so that of each field the last write stays. It remembers its latest hashes for
that. A field that was deleted is kept as such for a while, or it would come back.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from peernode.protocol.effects import Entry
from peernode.protocol.errors import DECODE_ERRORS

from .command import Command
from .database import HASH, kind_of
from .globs import compiled
from .numbers import LEAST, MOST, added, fraction, integer
from .reply import NOT_FLOAT, NOTHING, OK, ONE, SYNTAX, WRONG_TYPE, ZERO, Failure, array, bulk, number
from .requests import whole

if TYPE_CHECKING:
    from .server import Face
    from .session import Session

WRITTEN_MAX = 1000
"""Hashes that this node has written, and of which it remembers the fields, until others know them."""
RANDOM_MAX = 100_000
"""Fields of one answer to HRANDFIELD, where one may come several times."""
DELETED_MS = 10 * 60 * 1000
"""So long a deleted field is known as such: two nodes that were cut off from each other for longer may disagree."""


class Field(NamedTuple):
    """`value` None: it was deleted. Of two the larger one counts."""

    at_ms: int
    value: bytes | None

    @property
    def rank(self) -> tuple[int, bool, bytes]:
        return (self.at_ms, self.value is not None, self.value or b"")


Fields = dict[bytes, Field]
_fields = msgspec.msgpack.Decoder(dict[bytes, tuple[int, bytes | None]])


def decoded(value: bytes) -> Fields:
    """Raises Failure: somebody else may have written it."""
    try:
        return {name: Field(*field) for name, field in _fields.decode(value.removeprefix(HASH)).items()}
    except DECODE_ERRORS:
        raise Failure("ERR the value of this key is damaged; delete it") from None


def merged(one: Fields, other: Fields) -> Fields:
    """The later one of each field."""
    both = dict(one)
    for name, field in other.items():
        if name not in both or field.rank > both[name].rank:
            both[name] = field
    return both


class Hashes:
    """What this node has written into hashes."""

    def __init__(self, face: Face) -> None:
        self._face = face
        self._written: OrderedDict[tuple[int, bytes], Fields] = OrderedDict()

    def read(self, session: Session, key: bytes) -> Fields:
        """All fields, also those that were deleted. Raises Failure."""
        found = session.database.find(key)
        if found is None:
            return {}
        if kind_of(found) != "hash":
            raise Failure(WRONG_TYPE)
        return decoded(found.value or b"")

    def write(self, session: Session, key: bytes, changes: Mapping[bytes, bytes | None]) -> int:
        """Set and delete fields. Returns how many there are more, or less. Raises Failure."""
        fields, now_ms = self.read(session, key), self._face.time_ms
        count = len(living(fields))
        for name, value in changes.items():
            old = fields.get(name)
            if old is not None and old.value is None:
                del fields[name]  # what comes back comes last
            fields[name] = Field(max(now_ms, old.at_ms + 1) if old else now_ms, value)
        self._store(session.database.id, session.database_number, key, fields)
        return len(living(fields)) - count

    def _store(self, keyspace: int, place: int, key: bytes, fields: Fields) -> None:
        database = self._face.database(place)
        if not living(fields):
            self._written.pop((keyspace, key), None)
            database.delete(key)
            return
        since_ms = self._face.time_ms - DELETED_MS
        kept = {name: it for name, it in fields.items() if it.value is not None or it.at_ms > since_ms}
        database.change(key, HASH + msgspec.msgpack.encode(kept))
        self._written.pop((keyspace, key), None)
        self._written[keyspace, key] = kept
        if len(self._written) > WRITTEN_MAX:
            self._written.popitem(last=False)
        self._face.changed.look()

    @property
    def is_waiting(self) -> bool:
        """Whether others may write a hash without having seen what this node has written."""
        return bool(self._written)

    def changed(self, place: int, entry: Entry) -> None:
        """A key of this database has changed. Add what its writer did not know."""
        mine = self._written.get((entry.keyspace, entry.key))
        if mine is None or entry.node == self._face.api.node.node_id:
            return
        if entry.value is None or kind_of(entry) != "hash":
            del self._written[entry.keyspace, entry.key]
            return
        try:
            theirs = decoded(entry.value)
            both = merged(theirs, mine)
            if both != theirs:
                self._store(entry.keyspace, place, entry.key, both)
        except Failure as failure:  # too large together, or nobody may write now
            self._face.log.repeated("redis.hash_not_merged", why=str(failure))


def living(fields: Fields) -> dict[bytes, bytes]:
    return {name: field.value for name, field in fields.items() if field.value is not None}


# Commands


def all_of(session: Session, key: bytes) -> dict[bytes, bytes]:
    return living(session.face.hashes.read(session, key))


def hset(session: Session, arguments: list[bytes]) -> bytes:
    return number(_set(session, arguments, "hset"))


def hmset(session: Session, arguments: list[bytes]) -> bytes:
    _set(session, arguments, "hmset")
    return OK


def _set(session: Session, arguments: list[bytes], name: str) -> int:
    if len(arguments) % 2:
        raise Failure(f"ERR wrong number of arguments for '{name}' command")
    changes = dict(zip(arguments[2::2], arguments[3::2], strict=True))
    return session.face.hashes.write(session, arguments[1], changes)


def hsetnx(session: Session, arguments: list[bytes]) -> bytes:
    _, key, name, value = arguments
    if name in all_of(session, key):
        return ZERO
    session.face.hashes.write(session, key, {name: value})
    return ONE


def hget(session: Session, arguments: list[bytes]) -> bytes:
    return session.found(all_of(session, arguments[1]).get(arguments[2]))


def hmget(session: Session, arguments: list[bytes]) -> bytes:
    fields = all_of(session, arguments[1])
    return array([session.found(fields.get(name)) for name in arguments[2:]])


def hdel(session: Session, arguments: list[bytes]) -> bytes:
    there = all_of(session, arguments[1])
    unwanted = {name: None for name in arguments[2:] if name in there}
    if unwanted:
        session.face.hashes.write(session, arguments[1], unwanted)
    return number(len(unwanted))


def hgetall(session: Session, arguments: list[bytes]) -> bytes:
    return session.mapping({bulk(name): bulk(value) for name, value in all_of(session, arguments[1]).items()})


def hkeys(session: Session, arguments: list[bytes]) -> bytes:
    return array(list(map(bulk, all_of(session, arguments[1]))))


def hvals(session: Session, arguments: list[bytes]) -> bytes:
    return array(list(map(bulk, all_of(session, arguments[1]).values())))


def hlen(session: Session, arguments: list[bytes]) -> bytes:
    return number(len(all_of(session, arguments[1])))


def hexists(session: Session, arguments: list[bytes]) -> bytes:
    return ONE if arguments[2] in all_of(session, arguments[1]) else ZERO


def hstrlen(session: Session, arguments: list[bytes]) -> bytes:
    return number(len(all_of(session, arguments[1]).get(arguments[2], b"")))


def hincrby(session: Session, arguments: list[bytes]) -> bytes:
    _, key, name, by = arguments
    step = integer(by)
    old = whole(all_of(session, key).get(name, b"0"))
    if old is None:
        raise Failure("ERR hash value is not an integer")
    if not LEAST <= old + step <= MOST:
        raise Failure("ERR increment or decrement would overflow")
    session.face.hashes.write(session, key, {name: b"%d" % (old + step)})
    return number(old + step)


def hincrbyfloat(session: Session, arguments: list[bytes]) -> bytes:
    _, key, name, by = arguments
    if fraction(by) is None:
        raise Failure("ERR value is NaN or Infinity")
    try:
        total = added(all_of(session, key).get(name, b"0"), by)
    except Failure as failure:
        raise Failure(
            "ERR hash value is not a float" if str(failure) == NOT_FLOAT else str(failure)
        ) from None
    session.face.hashes.write(session, key, {name: total})
    return bulk(total)


def hrandfield(session: Session, arguments: list[bytes]) -> bytes:
    fields, chance = list(all_of(session, arguments[1]).items()), session.face.chance
    if len(arguments) == 2:
        return bulk(chance.choice(fields)[0]) if fields else session.null
    count = integer(arguments[2])
    if len(arguments) > 3 and [word.upper() for word in arguments[3:]] != [b"WITHVALUES"]:
        raise Failure(SYNTAX)
    if count < -RANDOM_MAX or (len(arguments) > 3 and count > MOST // 2):
        raise Failure("ERR value is out of range")
    if not fields or not count:
        return NOTHING
    drawn = chance.choices(fields, k=-count) if count < 0 else chance.sample(fields, min(count, len(fields)))
    if len(arguments) == 3:
        return array([bulk(name) for name, _ in drawn])
    pairs = [(bulk(name), bulk(value)) for name, value in drawn]
    return array(
        [part for pair in pairs for part in pair] if session.protocol == 2 else list(map(array, pairs))
    )


def hscan(session: Session, arguments: list[bytes]) -> bytes:
    """All at once, as Redis answers for small hashes."""
    if whole(arguments[2]) is None:
        raise Failure("ERR invalid cursor")
    fields = all_of(session, arguments[1])
    if not fields:
        return array([bulk(b"0"), NOTHING])
    pattern, options = b"*", iter(arguments[3:])
    for word in map(bytes.upper, options):
        value = next(options, None)
        if value is None or word not in (b"MATCH", b"COUNT") or (word == b"COUNT" and integer(value) < 1):
            raise Failure(SYNTAX)
        if word == b"MATCH":
            pattern = value
    matches = compiled(pattern).fullmatch
    found = [part for name, value in fields.items() if matches(name) for part in (bulk(name), bulk(value))]
    return array([bulk(b"0"), array(found)])


COMMANDS = (
    Command("hset", -4, hset, (1, 1, 1), writes=True),
    Command("hmset", -4, hmset, (1, 1, 1), writes=True),
    Command("hsetnx", 4, hsetnx, (1, 1, 1), writes=True),
    Command("hget", 3, hget, (1, 1, 1)),
    Command("hmget", -3, hmget, (1, 1, 1)),
    Command("hdel", -3, hdel, (1, 1, 1), writes=True, events=("h hdel",)),
    Command("hgetall", 2, hgetall, (1, 1, 1)),
    Command("hkeys", 2, hkeys, (1, 1, 1)),
    Command("hvals", 2, hvals, (1, 1, 1)),
    Command("hlen", 2, hlen, (1, 1, 1)),
    Command("hexists", 3, hexists, (1, 1, 1)),
    Command("hstrlen", 3, hstrlen, (1, 1, 1)),
    Command("hincrby", 4, hincrby, (1, 1, 1), writes=True, events=("h hincrby",)),
    Command("hincrbyfloat", 4, hincrbyfloat, (1, 1, 1), writes=True, events=("h hincrbyfloat",)),
    Command("hrandfield", -2, hrandfield, (1, 1, 1)),
    Command("hscan", -3, hscan, (1, 1, 1)),
)
