"""Which Redis requests one member must decide: those whose write depends on stored data, or that return what it
replaces. A count in the reply, as from DEL or SADD, does not qualify.
"""

from collections.abc import Callable
from itertools import takewhile

from .session import Command

SCRIPT_COMMANDS = ("eval", "evalsha")
EXPIRY_CONDITIONS = (b"NX", b"XX", b"GT", b"LT")
ZADD_CONDITIONS = (*EXPIRY_CONDITIONS, b"INCR")


def _set_has_condition(arguments: list[bytes]) -> bool:
    return any(option.upper() in (b"NX", b"XX", b"GET", b"KEEPTTL") for option in arguments[3:])


def _expire_has_condition(arguments: list[bytes]) -> bool:
    return len(arguments) > 3 and arguments[3].upper() in EXPIRY_CONDITIONS


def _zadd_has_condition(arguments: list[bytes]) -> bool:
    options = takewhile((*ZADD_CONDITIONS, b"CH").__contains__, map(bytes.upper, arguments[2:]))
    return any(option in ZADD_CONDITIONS for option in options)


CONDITIONS: dict[str, Callable[[list[bytes]], bool]] = {
    **dict.fromkeys(
        (
            *("setnx", "msetnx", "getset", "getdel", "append", "setrange", "setbit"),
            *("incr", "decr", "incrby", "decrby", "incrbyfloat", "rename", "renamenx", "copy", "move"),
            *(
                "hsetnx",
                "hincrby",
                "hincrbyfloat",
                "smove",
                "spop",
                "sunionstore",
                "sinterstore",
                "sdiffstore",
            ),
            *(
                "zincrby",
                "zmpop",
                "zpopmin",
                "zpopmax",
                "zremrangebyrank",
                "zremrangebyscore",
                "zremrangebylex",
            ),
            *("zrangestore", "zunionstore", "zinterstore", "zdiffstore", "watch", *SCRIPT_COMMANDS),
        ),
        lambda _: True,
    ),
    **dict.fromkeys(("expire", "pexpire", "expireat", "pexpireat"), _expire_has_condition),
    **dict.fromkeys(("hexpire", "hpexpire", "hexpireat", "hpexpireat"), _expire_has_condition),
    "set": _set_has_condition,
    "zadd": _zadd_has_condition,
}
"""For each command that can be conditional, a function that returns whether a request is."""

MAY_BE_CONDITIONAL = frozenset((*CONDITIONS, "exec"))


def is_conditional(command: Command, arguments: list[bytes]) -> bool:
    return command.name in CONDITIONS and CONDITIONS[command.name](arguments)


class DependencyCheck:
    """Follows the commands of a transaction or script, to find out whether a write can depend on stored data."""

    def __init__(self) -> None:
        self._has_read = self._has_written = False

    def is_conditional_with(self, command: Command, arguments: list[bytes]) -> bool:
        """Add a command, and return whether the commands so far must be decided."""
        self._has_written |= command.writes
        self._has_read |= not command.writes and bool(
            command.keys[0] or command.key_count_at or command.name in ("keys", "scan", "dbsize", "randomkey")
        )
        return is_conditional(command, arguments) or (self._has_read and self._has_written)
