"""Commands on sets: a member is a field without a value (see fields.py)."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from itertools import filterfalse
from typing import TYPE_CHECKING

from .command import Command
from .database import SET
from .numbers import integer
from .picking import drawn, pop_count, scanned
from .reply import ONE, SYNTAX, ZERO, Failure, array, bulk, number
from .requests import whole

if TYPE_CHECKING:
    from .session import Session

Combine = Callable[[list[Collection[bytes]]], Iterable[bytes]]


def members(session: Session, key: bytes) -> Mapping[bytes, bytes]:
    return session.face.collections.read(session, key, SET)


def add(session: Session, key: bytes, names: Iterable[bytes]) -> int:
    """Also those that are there: so it wins against a removal elsewhere that was earlier."""
    return session.face.collections.write(session, key, SET, dict.fromkeys(names, b""))


def remove(session: Session, key: bytes, names: Iterable[bytes]) -> int:
    there = members(session, key)
    return -session.face.collections.write(session, key, SET, {name: None for name in names if name in there})


def as_set(session: Session, names: Iterable[bytes]) -> bytes:
    return (b"*" if session.protocol == 2 else b"~") + array([*map(bulk, names)])[1:]


def smembers(session: Session, arguments: list[bytes]) -> bytes:
    return as_set(session, members(session, arguments[1]))


def sismember(session: Session, arguments: list[bytes]) -> bytes:
    return ONE if arguments[2] in members(session, arguments[1]) else ZERO


def smismember(session: Session, arguments: list[bytes]) -> bytes:
    there = members(session, arguments[1])
    return array([ONE if name in there else ZERO for name in arguments[2:]])


def smove(session: Session, arguments: list[bytes]) -> bytes:
    _, source, target, name = arguments
    if not (there := members(session, source)):
        return ZERO
    is_new = name not in members(session, target)
    if name in there and source != target:
        add(session, target, [name] if is_new else [])
        remove(session, source, [name])
    return ONE if name in there else ZERO


def spop(session: Session, arguments: list[bytes]) -> bytes:
    count = pop_count(arguments)
    names = drawn(session, list(members(session, arguments[1])), count)
    remove(session, arguments[1], names)
    return as_set(session, names) if len(arguments) == 3 else session.found(names[0] if names else None)


def srandmember(session: Session, arguments: list[bytes]) -> bytes:
    if len(arguments) > 3:
        raise Failure(SYNTAX)
    count = integer(arguments[2]) if len(arguments) == 3 else 1
    names = drawn(session, list(members(session, arguments[1])), count)
    return array([*map(bulk, names)]) if len(arguments) == 3 else session.found(names[0] if names else None)


def sscan(session: Session, arguments: list[bytes]) -> bytes:
    return scanned(arguments, lambda: members(session, arguments[1]), with_values=False)


def union(sets: list[Collection[bytes]]) -> Iterable[bytes]:
    return dict.fromkeys(name for one in sets for name in one)


def intersection(sets: list[Collection[bytes]]) -> Iterable[bytes]:
    return [name for name in min(sets, key=len) if all(name in one for one in sets)]


def difference(sets: list[Collection[bytes]]) -> Iterable[bytes]:
    return [*filterfalse({*union(sets[1:])}.__contains__, sets[0])]


def operands(session: Session, keys: list[bytes]) -> list[Collection[bytes]]:
    """The sets to combine. Repeats after the first key do not change the result, and would only cost time."""
    return [members(session, key) for key in (keys[0], *dict.fromkeys(keys[1:]))]


def combining(name: str, combine: Combine) -> tuple[Command, Command]:
    """SUNION or one of its relatives, and the same with STORE."""

    def tell(session: Session, arguments: list[bytes]) -> bytes:
        return as_set(session, combine(operands(session, arguments[1:])))

    def store(session: Session, arguments: list[bytes]) -> bytes:
        names = combine(operands(session, arguments[2:]))
        return number(session.face.collections.replace(session, arguments[1], SET, dict.fromkeys(names, b"")))

    stored = Command(f"{name}store", -3, store, (1, -1, 1), writes=True, events=(f"s {name}store",))
    return Command(name, -2, tell, (1, -1, 1)), stored


def sintercard(session: Session, arguments: list[bytes]) -> bytes:
    count, given = whole(arguments[1]), arguments[2:]
    if count is None or count < 1:
        raise Failure("ERR numkeys should be greater than 0")
    if count > len(given):
        raise Failure("ERR Number of keys can't be greater than number of args")
    limit, options = 0, iter(given[count:])
    for word in options:
        if word.upper() != b"LIMIT" or (text := next(options, None)) is None:
            raise Failure(SYNTAX)
        if (told := whole(text)) is None or told < 0:
            raise Failure("ERR LIMIT can't be negative")
        limit = told
    found = len(list(intersection(operands(session, given[:count]))))
    return number(min(found, limit or found))


KEY = (1, 1, 1)

COMMANDS = (
    Command("sadd", -3, lambda at, it: number(add(at, it[1], it[2:])), KEY, writes=True, events=("s sadd",)),
    Command(
        "srem", -3, lambda at, it: number(remove(at, it[1], it[2:])), KEY, writes=True, events=("s srem",)
    ),
    Command("scard", 2, lambda at, it: number(len(members(at, it[1]))), KEY),
    Command("smembers", 2, smembers, KEY),
    Command("sismember", 3, sismember, KEY),
    Command("smismember", -3, smismember, KEY),
    Command("smove", 4, smove, (1, 2, 1), writes=True, events=("s srem", "s sadd")),
    Command("spop", -2, spop, KEY, writes=True, events=("s spop",)),
    Command("srandmember", -2, srandmember, KEY),
    Command("sscan", -3, sscan, KEY),
    Command("sintercard", -3, sintercard, key_count_at=1),
    *combining("sunion", union),
    *combining("sinter", intersection),
    *combining("sdiff", difference),
)
