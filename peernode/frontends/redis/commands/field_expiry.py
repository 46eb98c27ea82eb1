"""The expiry of single fields of a hash: HEXPIRE and related commands. Each replies with one number per field."""

from ..resp.encoder import CommandError, array, number
from ..resp.numbers import parse_int
from ..resp.parser import try_parse_int
from ..session import Command, RedisSession
from .expiry import CONDITIONS, conditions_hold, invalid_time_error
from .hashes import hash_at

EXPIRES_MS_MAX = 2**46 - 1
"""The latest deadline that Redis accepts for a field."""
MISSING = -2
NO_TTL = -1
UNCHANGED = 0
CHANGED = 1
DELETED = 2


def parse_field_names(
    arguments: list[bytes], count_error: str = "Number of fields must be a positive integer"
) -> list[bytes]:
    """Return the field names in arguments such as `FIELDS 2 a b`. Raises `CommandError` if malformed."""
    if arguments[0].upper() != b"FIELDS":
        raise CommandError("ERR Mandatory argument FIELDS is missing or not at the right position")
    if (count := try_parse_int(arguments[1]) or 0) < 1:
        raise CommandError(f"ERR {count_error}")
    if count != len(arguments) - 2:
        raise CommandError("ERR The `numfields` parameter must match the number of arguments")
    return arguments[2:]


def hexpire_command(name: str, unit_ms: int, *, is_absolute: bool) -> Command:
    """Build the command definition for HEXPIRE, HPEXPIRE, HEXPIREAT or HPEXPIREAT."""

    def run(session: RedisSession, arguments: list[bytes]) -> bytes:
        fields, now_ms = hash_at(session, arguments[1]), session.context.time_ms
        if (value := parse_int(arguments[2])) < 0:
            raise CommandError("ERR invalid expire time, must be >= 0")
        if (expires_ms := value * unit_ms + (0 if is_absolute else now_ms)) > EXPIRES_MS_MAX:
            raise invalid_time_error(name)
        if is_absolute:
            session.context.api.node.fix_expiry(arguments[1], expires_ms)
        conditions = {arguments[3].upper()} & set(CONDITIONS)
        is_expired, results = expires_ms <= now_ms, []
        changes: dict[bytes, bytes | None] = {}
        for field in parse_field_names(
            arguments[3 + len(conditions) :], "Parameter `numFields` should be greater than 0"
        ):
            if (old := fields.member(field)) is None or (is_expired and field in changes):
                results.append(MISSING)
            elif conditions_hold(
                conditions, expires_ms if field in changes else old.expires_ms or None, expires_ms
            ):
                changes[field] = None if is_expired else old.value
                results.append(DELETED if is_expired else CHANGED)
            else:
                results.append(UNCHANGED)
        fields.write(changes, 0 if is_expired else expires_ms, is_refresh=not is_expired)
        if is_expired and changes:
            session.frontend.changes.record_event(session.database, fields.key, "h hdel")
        return array(list(map(number, results)))

    return Command(name, -6, run, (1, 1, 1), writes=True, events=("h hexpire",))


def hpersist(session: RedisSession, arguments: list[bytes]) -> bytes:
    fields, results = hash_at(session, arguments[1]), []
    changes: dict[bytes, bytes] = {}
    for field in parse_field_names(arguments[2:]):
        old = fields.member(field)
        if old is not None and old.expires_ms and field not in changes:
            changes[field] = old.value
            results.append(CHANGED)
        else:
            results.append(MISSING if old is None else NO_TTL)
    fields.write(changes, is_refresh=True)
    return array(list(map(number, results)))


def httl_command(name: str, unit_ms: int, *, is_absolute: bool) -> Command:
    """Build the command definition for HTTL, HPTTL, HEXPIRETIME or HPEXPIRETIME."""

    def run(session: RedisSession, arguments: list[bytes]) -> bytes:
        fields = hash_at(session, arguments[1])
        since_ms = 0 if is_absolute else session.context.time_ms

        def deadline_of(name: bytes) -> int:
            if (field := fields.member(name)) is None:
                return MISSING
            return (field.expires_ms - since_ms + unit_ms - 1) // unit_ms if field.expires_ms else NO_TTL

        return array([number(deadline_of(field)) for field in parse_field_names(arguments[2:])])

    return Command(name, -5, run, (1, 1, 1))


COMMANDS = (
    hexpire_command("hexpire", 1000, is_absolute=False),
    hexpire_command("hpexpire", 1, is_absolute=False),
    hexpire_command("hexpireat", 1000, is_absolute=True),
    hexpire_command("hpexpireat", 1, is_absolute=True),
    Command("hpersist", -5, hpersist, (1, 1, 1), writes=True, events=("h hpersist",)),
    httl_command("httl", 1000, is_absolute=False),
    httl_command("hpttl", 1, is_absolute=False),
    httl_command("hexpiretime", 1000, is_absolute=True),
    httl_command("hpexpiretime", 1, is_absolute=True),
)
