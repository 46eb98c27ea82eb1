"""Commands on hashes. The expiry of single fields is in field_expiry.py."""

from peernode.protocol.collections.layout import CollectionKind

from ..collections.collection import CollectionView, add_members
from ..collections.listing import bulk_array, iter_with_budget, member_pairs, random_names, scan_members
from ..resp.encoder import OK, ONE, SYNTAX_ERROR, ZERO, CommandError, array, bulk, number
from ..resp.numbers import INT64_MAX, INT64_MIN, add_floats, parse_int, parse_long_double
from ..resp.parser import try_parse_int
from ..session import ALL_KEYS, Command, RedisSession


def hash_at(session: RedisSession, key: bytes) -> CollectionView:
    return CollectionView(session.database, key, CollectionKind.HASH)


def hset(session: RedisSession, arguments: list[bytes]) -> bytes:
    return number(_set(session, arguments, "hset"))


def hmset(session: RedisSession, arguments: list[bytes]) -> bytes:
    _set(session, arguments, "hmset")
    return OK


def _set(session: RedisSession, arguments: list[bytes], name: str) -> int:
    if len(arguments) % 2:
        raise CommandError(f"ERR wrong number of arguments for '{name}' command")
    values = {arguments[at]: arguments[at + 1] for at in range(2, len(arguments), 2)}
    return add_members(session.database, arguments[1], CollectionKind.HASH, values)


def hsetnx(session: RedisSession, arguments: list[bytes]) -> bytes:
    _, key, name, value = arguments
    if name in (fields := hash_at(session, key)):
        return ZERO
    fields.write({name: value})
    return ONE


def hget(session: RedisSession, arguments: list[bytes]) -> bytes:
    return session.bulk_or_null(hash_at(session, arguments[1]).value(arguments[2]))


def hmget(session: RedisSession, arguments: list[bytes]) -> bytes:
    fields = hash_at(session, arguments[1])
    return array([session.bulk_or_null(fields.value(name)) for name in arguments[2:]])


def hdel(session: RedisSession, arguments: list[bytes]) -> bytes:
    return number(hash_at(session, arguments[1]).remove(arguments[2:]))


def hgetall(session: RedisSession, arguments: list[bytes]) -> bytes:
    fields = hash_at(session, arguments[1]).members
    header = b"*%d" % (2 * len(fields)) if session.protocol == 2 else b"%%%d" % len(fields)
    return bulk_array(
        session, [part for member in fields.values() for part in (member.name, member.value)], header
    )


def hkeys(session: RedisSession, arguments: list[bytes]) -> bytes:
    return bulk_array(session, hash_at(session, arguments[1]).members)


def hvals(session: RedisSession, arguments: list[bytes]) -> bytes:
    return bulk_array(session, [member.value for member in hash_at(session, arguments[1]).members.values()])


def hlen(session: RedisSession, arguments: list[bytes]) -> bytes:
    return number(len(hash_at(session, arguments[1]).members))


def hexists(session: RedisSession, arguments: list[bytes]) -> bytes:
    return ONE if arguments[2] in hash_at(session, arguments[1]) else ZERO


def hstrlen(session: RedisSession, arguments: list[bytes]) -> bytes:
    return number(len(hash_at(session, arguments[1]).value(arguments[2]) or b""))


def hincrby(session: RedisSession, arguments: list[bytes]) -> bytes:
    _, key, name, increment = arguments
    step, fields = parse_int(increment), hash_at(session, key)
    field = fields.member(name)
    if (old := try_parse_int(field.value) if field else 0) is None:
        raise CommandError("ERR hash value is not an integer")
    if not INT64_MIN <= old + step <= INT64_MAX:
        raise CommandError("ERR increment or decrement would overflow")
    fields.write({name: b"%d" % (old + step)}, field.expires_ms if field else 0)
    return number(old + step)


def hincrbyfloat(session: RedisSession, arguments: list[bytes]) -> bytes:
    _, key, name, increment = arguments
    if parse_long_double(increment) is None:
        raise CommandError("ERR value is NaN or Infinity")
    fields = hash_at(session, key)
    field = fields.member(name)
    total = add_floats(field.value if field else b"0", increment, "ERR hash value is not a float")
    fields.write({name: total}, field.expires_ms if field else 0)
    return bulk(total)


def hrandfield(session: RedisSession, arguments: list[bytes]) -> bytes:
    count, with_values = parse_int(arguments[2]) if len(arguments) > 2 else 1, len(arguments) > 3
    if with_values and [word.upper() for word in arguments[3:]] != [b"WITHVALUES"]:
        raise CommandError(SYNTAX_ERROR)
    if with_values and count > INT64_MAX // 2:
        raise CommandError("ERR value is out of range")
    fields = hash_at(session, arguments[1])
    names = random_names(session, fields, count)
    if len(arguments) == 2:
        return session.bulk_or_null(names[0] if names else None)
    if with_values:
        members = fields.members
        values = [members[name].value for name in iter_with_budget(session, names)]
        return member_pairs(session, names, values, bulk)
    return bulk_array(session, names)


def hscan(session: RedisSession, arguments: list[bytes]) -> bytes:
    return scan_members(session, arguments, CollectionKind.HASH)


COMMANDS = (
    Command("hset", -4, hset, (1, 1, 1), writes=True, events=("h hset",)),
    Command("hmset", -4, hmset, (1, 1, 1), writes=True, events=("h hset",)),
    Command("hsetnx", 4, hsetnx, (1, 1, 1), writes=True, events=("h hset",)),
    Command("hget", 3, hget, (1, 1, 1)),
    Command("hmget", -3, hmget, (1, 1, 1)),
    Command("hdel", -3, hdel, (1, 1, 1), writes=True, events=("h hdel",)),
    Command("hgetall", 2, hgetall, (1, 1, 1), indexed=ALL_KEYS),
    Command("hkeys", 2, hkeys, (1, 1, 1), indexed=ALL_KEYS),
    Command("hvals", 2, hvals, (1, 1, 1), indexed=ALL_KEYS),
    Command("hlen", 2, hlen, (1, 1, 1), indexed=ALL_KEYS),
    Command("hexists", 3, hexists, (1, 1, 1)),
    Command("hstrlen", 3, hstrlen, (1, 1, 1)),
    Command("hincrby", 4, hincrby, (1, 1, 1), writes=True, events=("h hincrby",)),
    Command("hincrbyfloat", 4, hincrbyfloat, (1, 1, 1), writes=True, events=("h hincrbyfloat",)),
    Command("hrandfield", -2, hrandfield, (1, 1, 1), indexed=ALL_KEYS),
    Command("hscan", -3, hscan, (1, 1, 1)),
)
