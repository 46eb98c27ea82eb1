"""Commands on the TTL of a key. A deadline is stored as cluster time in milliseconds, and replicates with the key.

Changing a deadline is a TTL refresh, not a new write of the value, so it loses against any write or delete that is
newer than the value. A node that extends a login session, unaware that another node has deleted it, therefore does
not resurrect it.
"""

from peernode.protocol.expiry_encoding import TIME_MS_MAX

from ..resp.encoder import ONE, ZERO, CommandError, excerpt, number
from ..resp.numbers import INT64_MAX, INT64_MIN, parse_int
from ..session import Command, RedisSession

CONDITIONS = frozenset((b"NX", b"XX", b"GT", b"LT"))


def invalid_time_error(name: str) -> CommandError:
    return CommandError(f"ERR invalid expire time in '{name}' command")


def parse_deadline_ms(
    session: RedisSession, name: str, text: bytes, unit_ms: int, is_absolute: bool, key: bytes = b""
) -> int:
    """Convert the expiry argument of a write such as SET EX into an absolute time in milliseconds.

    `key` is the key that gets this expiry. Raises `CommandError` unless the argument is a positive integer within
    range.
    """
    value = parse_int(text) * unit_ms
    expires_ms = value if is_absolute else value + session.context.time_ms
    if value <= 0 or expires_ms > INT64_MAX:
        raise invalid_time_error(name)
    if is_absolute:
        session.context.api.node.fix_expiry(key, expires_ms)
    return min(expires_ms, TIME_MS_MAX)


def put_with_deadline(session: RedisSession, key: bytes, value: bytes, expires_ms: int) -> None:
    """Write a string with a deadline, or delete the key if the deadline has passed."""
    if 0 < expires_ms <= session.context.time_ms:
        session.database.check_storable(key, value)
        session.database.delete(key)
    else:
        session.database.put(key, value, expires_ms)


def expire_command(name: str, unit_ms: int, *, is_absolute: bool) -> Command:
    """Build the command definition for EXPIRE, PEXPIRE, EXPIREAT or PEXPIREAT."""

    def run(session: RedisSession, arguments: list[bytes]) -> bytes:
        conditions = parse_conditions(arguments[3:])
        value = parse_int(arguments[2]) * unit_ms
        expires_ms = value if is_absolute else value + session.context.time_ms
        if not INT64_MIN <= value <= INT64_MAX or expires_ms > INT64_MAX:
            raise invalid_time_error(name)
        if is_absolute:
            session.context.api.node.fix_expiry(arguments[1], expires_ms)
        state = session.database.state(arguments[1])
        if state is None or not conditions_hold(conditions, state.deadline_ms or None, expires_ms):
            return ZERO
        if expires_ms <= session.context.time_ms:
            session.database.delete(arguments[1])
        else:
            session.database.expire(arguments[1], state, min(expires_ms, TIME_MS_MAX))
        return ONE

    return Command(name, -3, run, (1, 1, 1), writes=True)


def parse_conditions(arguments: list[bytes]) -> set[bytes]:
    """Parse the EXPIRE options NX, XX, GT and LT. Raises `CommandError` for unknown or conflicting ones."""
    conditions = set()
    for argument in arguments:
        if argument.upper() not in CONDITIONS:
            raise CommandError(f"ERR Unsupported option {excerpt(argument)}")
        conditions.add(argument.upper())
    if b"NX" in conditions and len(conditions) > 1:
        raise CommandError("ERR NX and XX, GT or LT options at the same time are not compatible")
    if {b"GT", b"LT"} <= conditions:
        raise CommandError("ERR GT and LT options at the same time are not compatible")
    return conditions


def conditions_hold(conditions: set[bytes], old_ms: int | None, new_ms: int) -> bool:
    """Return whether the NX, XX, GT and LT `conditions` allow changing a deadline to `new_ms`.

    `old_ms` is the current deadline, or None if there is none.
    """
    if not conditions or old_ms is None:
        return not conditions & {b"XX", b"GT"}
    violated = {b"NX"} | ({b"GT"} if new_ms <= old_ms else set()) | ({b"LT"} if new_ms >= old_ms else set())
    return not conditions & violated


def persist(session: RedisSession, arguments: list[bytes]) -> bytes:
    state = session.database.state(arguments[1])
    if state is None or not state.deadline_ms:
        return ZERO
    session.database.expire(arguments[1], state, 0)
    return ONE


def ttl_command(name: str, unit_ms: int, *, is_absolute: bool) -> Command:
    """Build the command definition for TTL, PTTL, EXPIRETIME or PEXPIRETIME."""

    def run(session: RedisSession, arguments: list[bytes]) -> bytes:
        state = session.database.state(arguments[1])
        if state is None or not state.deadline_ms:
            return number(-2 if state is None else -1)
        remaining_ms = state.deadline_ms - (0 if is_absolute else session.context.time_ms)
        return number((remaining_ms + unit_ms // 2) // unit_ms)

    return Command(name, 2, run, (1, 1, 1))


COMMANDS = (
    expire_command("expire", 1000, is_absolute=False),
    expire_command("pexpire", 1, is_absolute=False),
    expire_command("expireat", 1000, is_absolute=True),
    expire_command("pexpireat", 1, is_absolute=True),
    Command("persist", 2, persist, (1, 1, 1), writes=True),
    ttl_command("ttl", 1000, is_absolute=False),
    ttl_command("pttl", 1, is_absolute=False),
    ttl_command("expiretime", 1000, is_absolute=True),
    ttl_command("pexpiretime", 1, is_absolute=True),
)
