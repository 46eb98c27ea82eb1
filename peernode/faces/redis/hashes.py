"""Commands on hashes (see fields.py)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from .command import Command
from .database import HASH
from .numbers import LEAST, MOST, added, fraction, integer
from .picking import drawn, paired, scanned
from .reply import NOT_FLOAT, OK, ONE, SYNTAX, ZERO, Failure, array, bulk, number
from .requests import whole

if TYPE_CHECKING:
    from .session import Session


def all_of(session: Session, key: bytes) -> Mapping[bytes, bytes]:
    return session.face.collections.read(session, key, HASH)


def write(
    session: Session, key: bytes, changes: Mapping[bytes, bytes | None], ends_ms: int | None = 0
) -> int:
    return session.face.collections.write(session, key, HASH, changes, ends_ms)


def hset(session: Session, arguments: list[bytes]) -> bytes:
    return number(_set(session, arguments, "hset"))


def hmset(session: Session, arguments: list[bytes]) -> bytes:
    _set(session, arguments, "hmset")
    return OK


def _set(session: Session, arguments: list[bytes], name: str) -> int:
    if len(arguments) % 2:
        raise Failure(f"ERR wrong number of arguments for '{name}' command")
    changes = dict(zip(arguments[2::2], arguments[3::2], strict=True))
    return write(session, arguments[1], changes)


def hsetnx(session: Session, arguments: list[bytes]) -> bytes:
    _, key, name, value = arguments
    if name in all_of(session, key):
        return ZERO
    write(session, key, {name: value})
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
        write(session, arguments[1], unwanted)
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
    write(session, key, {name: b"%d" % (old + step)}, ends_ms=None)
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
    write(session, key, {name: total}, ends_ms=None)
    return bulk(total)


def hrandfield(session: Session, arguments: list[bytes]) -> bytes:
    count, with_values = integer(arguments[2]) if len(arguments) > 2 else 1, len(arguments) > 3
    if with_values and [word.upper() for word in arguments[3:]] != [b"WITHVALUES"]:
        raise Failure(SYNTAX)
    if with_values and count > MOST // 2:
        raise Failure("ERR value is out of range")
    fields = all_of(session, arguments[1])
    found = drawn(session, list(fields.items() if with_values else dict.fromkeys(fields, b"").items()), count)
    if len(arguments) == 2:
        return session.found(found[0][0] if found else None)
    if with_values:
        return paired(session, [(bulk(name), bulk(value)) for name, value in found])
    return array([bulk(name) for name, _ in found])


def hscan(session: Session, arguments: list[bytes]) -> bytes:
    return scanned(arguments, lambda: all_of(session, arguments[1]), may_omit=True)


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
