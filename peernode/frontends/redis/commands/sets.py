"""Commands on sets. A member of a set has an empty value."""

from collections.abc import Callable, Mapping, Sequence
from itertools import chain, filterfalse

from peernode.protocol.collections.layout import CollectionKind, CollectionMember

from ..collections.collection import CollectionView, add_members, members_of_all, replace_collection
from ..collections.listing import bulk_array, parse_pop_count, random_names, scan_members
from ..resp.encoder import ONE, SYNTAX_ERROR, ZERO, CommandError, array, number
from ..resp.numbers import parse_int
from ..resp.parser import try_parse_int
from ..session import ALL_KEYS, SOURCE_KEYS, Command, RedisSession

Operands = list[Mapping[bytes, CollectionMember]]
Combine = Callable[[Operands], list[bytes]]


def set_at(session: RedisSession, key: bytes) -> CollectionView:
    return CollectionView(session.database, key, CollectionKind.SET)


def encode_set(session: RedisSession, names: Sequence[bytes]) -> bytes:
    return bulk_array(session, names, (b"*%d" if session.protocol == 2 else b"~%d") % len(names))


def sadd(session: RedisSession, arguments: list[bytes]) -> bytes:
    """Handle SADD.

    Existing members are written again, so that the add wins against an earlier removal on another node.
    """
    values = dict.fromkeys(arguments[2:], b"")
    return number(add_members(session.database, arguments[1], CollectionKind.SET, values))


def srem(session: RedisSession, arguments: list[bytes]) -> bytes:
    return number(set_at(session, arguments[1]).remove(arguments[2:]))


def scard(session: RedisSession, arguments: list[bytes]) -> bytes:
    return number(len(set_at(session, arguments[1]).members))


def smembers(session: RedisSession, arguments: list[bytes]) -> bytes:
    return encode_set(session, list(set_at(session, arguments[1]).members))


def sismember(session: RedisSession, arguments: list[bytes]) -> bytes:
    return ONE if arguments[2] in set_at(session, arguments[1]) else ZERO


def smismember(session: RedisSession, arguments: list[bytes]) -> bytes:
    members = set_at(session, arguments[1])
    return array([ONE if name in members else ZERO for name in arguments[2:]])


def smove(session: RedisSession, arguments: list[bytes]) -> bytes:
    source, name = set_at(session, arguments[1]), arguments[3]
    if not source.exists:
        return ZERO
    target = set_at(session, arguments[2])
    if name not in source:
        return ZERO
    if source.key != target.key:
        target.write({name: b""})  # even if it is a member already, as in SADD
        source.write({name: None})
    return ONE


def spop(session: RedisSession, arguments: list[bytes]) -> bytes:
    count = parse_pop_count(arguments)
    members = set_at(session, arguments[1])
    names = random_names(session, members, count)
    reply = (
        encode_set(session, names)
        if len(arguments) == 3
        else session.bulk_or_null(names[0] if names else None)
    )
    members.write(dict.fromkeys(names))
    return reply


def srandmember(session: RedisSession, arguments: list[bytes]) -> bytes:
    if len(arguments) > 3:
        raise CommandError(SYNTAX_ERROR)
    count = parse_int(arguments[2]) if len(arguments) == 3 else 1
    names = random_names(session, set_at(session, arguments[1]), count)
    return (
        bulk_array(session, names)
        if len(arguments) == 3
        else session.bulk_or_null(names[0] if names else None)
    )


def sscan(session: RedisSession, arguments: list[bytes]) -> bytes:
    return scan_members(session, arguments, CollectionKind.SET)


def union(sets: Operands) -> list[bytes]:
    return list(dict.fromkeys(chain.from_iterable(sets)))


def intersection(sets: Operands) -> list[bytes]:
    smallest = min(sets, key=len)
    names = list(smallest)
    for other in sets:
        names = list(filter(other.keys().__contains__, names))
    return names


def difference(sets: Operands) -> list[bytes]:
    return list(filterfalse(set(chain.from_iterable(sets[1:])).__contains__, sets[0]))


def load_operands(session: RedisSession, keys: list[bytes]) -> Operands:
    """Return the members of each set in a union, intersection or difference.

    Duplicates among the keys after the first are skipped, because they cost time and do not change the result.
    """
    by_key = members_of_all([set_at(session, key) for key in dict.fromkeys(keys)])
    return [by_key[key] for key in (keys[0], *dict.fromkeys(keys[1:]))]


def set_operation_commands(name: str, combine: Combine) -> tuple[Command, Command]:
    """Build the command definitions for SUNION, SINTER or SDIFF and its STORE variant."""

    def read(session: RedisSession, arguments: list[bytes]) -> bytes:
        return encode_set(session, combine(load_operands(session, arguments[1:])))

    def store(session: RedisSession, arguments: list[bytes]) -> bytes:
        names = combine(load_operands(session, arguments[2:]))
        replace_collection(
            session.database, arguments[1], CollectionKind.SET, [(name, b"", 0) for name in names]
        )
        return number(len(names))

    events = (f"s {name}store",)
    return (
        Command(name, -2, read, (1, -1, 1), indexed=ALL_KEYS),
        Command(f"{name}store", -3, store, (1, -1, 1), writes=True, events=events, indexed=SOURCE_KEYS),
    )


def sintercard(session: RedisSession, arguments: list[bytes]) -> bytes:
    count, rest = try_parse_int(arguments[1]), arguments[2:]
    if count is None or count < 1:
        raise CommandError("ERR numkeys should be greater than 0")
    if count > len(rest):
        raise CommandError("ERR Number of keys can't be greater than number of args")
    limit, options = 0, iter(rest[count:])
    for option in options:
        if option.upper() != b"LIMIT" or (text := next(options, None)) is None:
            raise CommandError(SYNTAX_ERROR)
        if (requested := try_parse_int(text)) is None or requested < 0:
            raise CommandError("ERR LIMIT can't be negative")
        limit = requested
    cardinality = len(intersection(load_operands(session, rest[:count])))
    return number(min(cardinality, limit or cardinality))


KEY = (1, 1, 1)

COMMANDS = (
    Command("sadd", -3, sadd, KEY, writes=True, events=("s sadd",)),
    Command("srem", -3, srem, KEY, writes=True, events=("s srem",)),
    Command("scard", 2, scard, KEY, indexed=ALL_KEYS),
    Command("smembers", 2, smembers, KEY, indexed=ALL_KEYS),
    Command("sismember", 3, sismember, KEY),
    Command("smismember", -3, smismember, KEY),
    Command("smove", 4, smove, (1, 2, 1), writes=True, events=("s srem", "s sadd")),
    Command("spop", -2, spop, KEY, writes=True, events=("s spop",), indexed=ALL_KEYS),
    Command("srandmember", -2, srandmember, KEY, indexed=ALL_KEYS),
    Command("sscan", -3, sscan, KEY),
    Command("sintercard", -3, sintercard, key_count_at=1, indexed=ALL_KEYS),
    *set_operation_commands("sunion", union),
    *set_operation_commands("sinter", intersection),
    *set_operation_commands("sdiff", difference),
)
