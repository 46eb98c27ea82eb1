"""Commands on strings."""

from typing import NamedTuple

from peernode.protocol.limits import VALUE_BYTES_MAX

from ..resp.encoder import NOT_INTEGER, OK, ONE, SYNTAX_ERROR, ZERO, CommandError, array, bulk, number
from ..resp.numbers import INT64_MAX, INT64_MIN, add_floats, parse_int
from ..resp.parser import try_parse_int
from ..session import Command, RedisSession
from .expiry import parse_deadline_ms, put_with_deadline

COUNTER_MAGNITUDE_MAX = 10**18
"""From this magnitude on, an increment writes its result as a plain value, because the store's counter CRDT cannot
take over such a number.
"""
EXPIRY_OPTIONS = {b"EX": (1000, False), b"PX": (1, False), b"EXAT": (1000, True), b"PXAT": (1, True)}
"""For each expiry option of SET and GETEX: its unit in milliseconds, and whether it is an absolute time."""
TOO_LONG = "ERR string exceeds maximum allowed size (proto-max-bulk-len)"
OVERFLOW = "ERR increment or decrement would overflow"


class SetOptions(NamedTuple):
    """The parsed options of SET or GETEX.

    `flags` holds the options without a value, such as NX. `expiry` is EX, PX, EXAT or PXAT with its argument, or
    None.
    """

    flags: frozenset[bytes]
    expiry: tuple[bytes, bytes] | None

    def deadline_ms(self, session: RedisSession, command: str, key: bytes = b"") -> int:
        """Return the time at which the key expires, or 0 without an expiry option. See `parse_deadline_ms`."""
        if self.expiry is None:
            return 0
        option, text = self.expiry
        return parse_deadline_ms(session, command, text, *EXPIRY_OPTIONS[option], key)


def parse_set_options(
    arguments: list[bytes], allowed: tuple[bytes, ...], no_expiry_flag: bytes
) -> SetOptions:
    """Parse the options of SET or GETEX. Raises `CommandError` for unknown or conflicting options.

    `no_expiry_flag` is the flag that cannot be combined with an expiry option: KEEPTTL or PERSIST.
    """
    flags: set[bytes] = set()
    expiry: tuple[bytes, bytes] | None = None
    remaining = iter(arguments)
    for argument in remaining:
        option = argument.upper()
        if (
            option in EXPIRY_OPTIONS
            and (expiry is None or expiry[0] == option)
            and no_expiry_flag not in flags
        ):
            value = next(remaining, None)
            if value is None:
                raise CommandError(SYNTAX_ERROR)
            expiry = (option, value)
        elif (
            option in allowed
            and not (option == no_expiry_flag and expiry)
            and {option, *flags} & {b"NX", b"XX"} != {b"NX", b"XX"}
        ):
            flags.add(option)
        else:
            raise CommandError(SYNTAX_ERROR)
    return SetOptions(frozenset(flags), expiry)


def get(session: RedisSession, arguments: list[bytes]) -> bytes:
    value = session.database.get(arguments[1])
    return session.null if value is None else b"$%d\r\n%b\r\n" % (len(value), value)


def set_(session: RedisSession, arguments: list[bytes]) -> bytes:
    if len(arguments) == 3:
        session.database.put(arguments[1], arguments[2])
        return OK
    options = parse_set_options(arguments[3:], (b"NX", b"XX", b"GET", b"KEEPTTL"), b"KEEPTTL")
    expires_ms = options.deadline_ms(session, "set", arguments[1])
    return _set(session, arguments[1], arguments[2], options.flags, expires_ms)


def set_as_write(session: RedisSession, arguments: list[bytes]) -> tuple[bytes, int] | None:
    """Return the value and expiry time of a SET that has no option other than an expiry in the future."""
    if len(arguments) == 3:
        return arguments[2], 0
    if len(arguments) != 5 or (unit := EXPIRY_OPTIONS.get(arguments[3].upper())) is None:
        return None
    expires_ms = parse_deadline_ms(session, "set", arguments[4], *unit, arguments[1])
    return (arguments[2], expires_ms) if expires_ms > session.context.time_ms else None


def _set(session: RedisSession, key: bytes, value: bytes, flags: frozenset[bytes], expires_ms: int) -> bytes:
    database = session.database
    old = database.string_entry(key) if b"GET" in flags else database.find(key) if flags else None
    reply = session.bulk_or_null(old.value if old else None) if b"GET" in flags else OK
    if (b"NX" in flags and old is not None) or (b"XX" in flags and old is None):
        return reply if b"GET" in flags else session.null
    if b"KEEPTTL" in flags and old is not None:
        expires_ms = old.expires_ms if old.has_expiry else 0
    put_with_deadline(session, key, value, expires_ms)
    if b"KEEPTTL" in flags:  # the entry alone would also suggest `expire`
        session.frontend.changes.record_event(database, key, "$ set", writer=session)
    return reply


def setnx(session: RedisSession, arguments: list[bytes]) -> bytes:
    if session.database.find(arguments[1]) is not None:
        return ZERO
    session.database.put(arguments[1], arguments[2])
    return ONE


def setex_command(name: str, unit_ms: int) -> Command:
    """Build the command definition for SETEX or PSETEX."""

    def as_write(session: RedisSession, arguments: list[bytes]) -> tuple[bytes, int]:
        return arguments[3], parse_deadline_ms(session, name, arguments[2], unit_ms, False)

    def run(session: RedisSession, arguments: list[bytes]) -> bytes:
        session.database.put(arguments[1], *as_write(session, arguments))
        return OK

    return Command(name, 4, run, (1, 1, 1), writes=True, as_write=as_write)


def getset(session: RedisSession, arguments: list[bytes]) -> bytes:
    old = session.database.get(arguments[1])
    session.database.put(arguments[1], arguments[2])
    return session.bulk_or_null(old)


def getdel(session: RedisSession, arguments: list[bytes]) -> bytes:
    old = session.database.get(arguments[1])
    if old is not None:
        session.database.delete(arguments[1])
    return session.bulk_or_null(old)


def getex(session: RedisSession, arguments: list[bytes]) -> bytes:
    options = parse_set_options(arguments[2:], (b"PERSIST",), b"PERSIST")
    entry = session.database.string_entry(arguments[1])
    if entry is None:
        return session.null
    if options.expiry is not None:
        expires_ms = options.deadline_ms(session, "getex", arguments[1])
        if expires_ms <= session.context.time_ms:
            session.database.delete(arguments[1])
        else:
            session.database.refresh_ttl(entry, expires_ms)
    elif options.flags and entry.has_expiry:
        session.database.refresh_ttl(entry, 0)
    return session.bulk_or_null(entry.value)


def mget(session: RedisSession, arguments: list[bytes]) -> bytes:
    return array([session.bulk_or_null(session.database.get_if_string(key)) for key in arguments[1:]])


def mset(session: RedisSession, arguments: list[bytes]) -> bytes:
    _put_all(session, arguments, "mset")
    return OK


def msetnx(session: RedisSession, arguments: list[bytes]) -> bytes:
    if len(arguments) % 2 and any(session.database.find(key) for key in arguments[1::2]):
        return ZERO
    _put_all(session, arguments, "msetnx")
    return ONE


def _put_all(session: RedisSession, arguments: list[bytes], name: str) -> None:
    if len(arguments) % 2 == 0:
        raise CommandError(f"ERR wrong number of arguments for '{name}' command")
    keys, values = arguments[1::2], arguments[2::2]
    for key, value in zip(keys, values, strict=True):
        session.database.check_storable(key, value)
    session.database.write_many(keys, values)


def strlen(session: RedisSession, arguments: list[bytes]) -> bytes:
    return number(len(session.database.get(arguments[1]) or b""))


def append(session: RedisSession, arguments: list[bytes]) -> bytes:
    entry = session.database.string_entry(arguments[1])
    value = ((entry.value if entry else None) or b"") + arguments[2]
    return _replace(session, arguments[1], value)


def getrange(session: RedisSession, arguments: list[bytes]) -> bytes:
    first, last = parse_int(arguments[2]), parse_int(arguments[3])
    value = session.database.get(arguments[1]) or b""
    if first < 0 and last < 0 and first > last:
        return bulk(b"")
    first = max(0, first + len(value) if first < 0 else first)
    last = max(0, last + len(value) if last < 0 else last)
    return bulk(value[first : last + 1])


def setrange(session: RedisSession, arguments: list[bytes]) -> bytes:
    offset, patch = parse_int(arguments[2]), arguments[3]
    if offset < 0:
        raise CommandError("ERR offset is out of range")
    value = session.database.get(arguments[1]) or b""
    if not patch:
        return number(len(value))
    if offset + len(patch) > VALUE_BYTES_MAX:
        raise CommandError(TOO_LONG)
    return _replace(
        session, arguments[1], value[:offset].ljust(offset, b"\0") + patch + value[offset + len(patch) :]
    )


def _replace(session: RedisSession, key: bytes, value: bytes) -> bytes:
    """Overwrite a string, keeping its TTL, and return the new length as an integer reply."""
    if len(value) > VALUE_BYTES_MAX:
        raise CommandError(TOO_LONG)
    session.database.put_keeping_ttl(key, value)
    return number(len(value))


def incr(session: RedisSession, arguments: list[bytes]) -> bytes:
    return _increment(session, arguments[1], 1)


def decr(session: RedisSession, arguments: list[bytes]) -> bytes:
    return _increment(session, arguments[1], -1)


def incrby(session: RedisSession, arguments: list[bytes]) -> bytes:
    return _increment(session, arguments[1], parse_int(arguments[2]))


def decrby(session: RedisSession, arguments: list[bytes]) -> bytes:
    delta = parse_int(arguments[2])
    if delta == INT64_MIN:
        raise CommandError("ERR decrement would overflow")
    return _increment(session, arguments[1], -delta)


def _increment(session: RedisSession, key: bytes, delta: int) -> bytes:
    database = session.database
    if (total := database.try_increment(key, delta, COUNTER_MAGNITUDE_MAX)) is not None:
        return number(total)
    entry = database.string_entry(key)
    old = try_parse_int(entry.value or b"") if entry is not None else 0
    if old is None:
        raise CommandError(NOT_INTEGER)
    total = old + delta
    if not INT64_MIN <= total <= INT64_MAX:
        raise CommandError(OVERFLOW)
    if max(abs(old), abs(delta), abs(total)) < COUNTER_MAGNITUDE_MAX:
        database.increment(key, delta)
    else:
        database.put_keeping_ttl(key, b"%d" % total)
    return number(total)


def incrbyfloat(session: RedisSession, arguments: list[bytes]) -> bytes:
    old = session.database.get(arguments[1])
    total = add_floats(b"0" if old is None else old, arguments[2])
    session.database.put_keeping_ttl(arguments[1], total)
    return bulk(total)


COMMANDS = (
    Command("get", 2, get, (1, 1, 1)),
    Command("set", -3, set_, (1, 1, 1), writes=True, as_write=set_as_write),
    Command("setnx", 3, setnx, (1, 1, 1), writes=True),
    setex_command("setex", 1000),
    setex_command("psetex", 1),
    Command("getset", 3, getset, (1, 1, 1), writes=True),
    Command("getdel", 2, getdel, (1, 1, 1), writes=True),
    Command("getex", -2, getex, (1, 1, 1), writes=True),
    Command("mget", -2, mget, (1, -1, 1)),
    Command("mset", -3, mset, (1, -1, 2), writes=True),
    Command("msetnx", -3, msetnx, (1, -1, 2), writes=True),
    Command("strlen", 2, strlen, (1, 1, 1)),
    Command("append", 3, append, (1, 1, 1), writes=True, events=("$ append",)),
    Command("getrange", 4, getrange, (1, 1, 1)),
    Command("substr", 4, getrange, (1, 1, 1)),
    Command("setrange", 4, setrange, (1, 1, 1), writes=True, events=("$ setrange",)),
    Command("incr", 2, incr, (1, 1, 1), writes=True, events=("$ incrby",)),
    Command("decr", 2, decr, (1, 1, 1), writes=True, events=("$ incrby",)),
    Command("incrby", 3, incrby, (1, 1, 1), writes=True, events=("$ incrby",)),
    Command("decrby", 3, decrby, (1, 1, 1), writes=True, events=("$ incrby",)),
    Command("incrbyfloat", 3, incrbyfloat, (1, 1, 1), writes=True, events=("$ incrbyfloat",)),
)
