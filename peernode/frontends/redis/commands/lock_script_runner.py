"""Runs a script that accesses a cluster lock against an in-memory copy of the lock's key.

locks.py then proposes the resulting state to the voters, the nodes that decide on the lock by consensus. If the
lock has changed in the meantime, the script runs again (optimistic concurrency control). The scripts of any lock
library therefore work, however they are written.
"""

from ..resp.encoder import OK, ONE, ZERO, CommandError, bulk, error, number, simple
from ..resp.numbers import parse_int
from ..session import RedisSession
from .scripts import ScriptInvocation, resolve_script_command
from .strings import parse_set_options

UNSUPPORTED_ON_LOCK = (
    "ERR this key is a lock (--redis-locks): it supports only SET key token NX PX ms, GET, EXISTS, TTL, "
    "PTTL and DEL, on one key at a time and outside of MULTI; its holder can also extend it from a script"
)
UNITS_MS = {"expire": 1000, "pexpire": 1, "setex": 1000, "psetex": 1}


class ScratchLock:
    """An in-memory copy of one lock, on which a script's commands operate.

    `token` is the holder's token, or None if the lock is free. `remaining_ms` is the TTL, or 0 if none was set.
    `is_changed` is true once the script has modified the copy.
    """

    def __init__(
        self, session: RedisSession, invocation: ScriptInvocation, token: bytes | None, remaining_ms: int
    ) -> None:
        self._session, self._invocation = session, invocation
        self.token = token
        self.remaining_ms = remaining_ms
        self.is_changed = False

    def call(self, arguments: list[bytes], protocol: int) -> bytes:
        """Execute one command of a script on the copy of the lock, and return the encoded reply or error."""
        try:
            command = resolve_script_command(self._session, self._invocation, arguments)
            if command.name == "time" and command.run is not None:
                return bytes(command.run(self._session, arguments))  # type: ignore[arg-type]
            if command.keys_in(arguments) != self._invocation.keys:
                raise CommandError(UNSUPPORTED_ON_LOCK)
            reply = self._execute(command.name, arguments[2:])
        except CommandError as failure:
            return error(str(failure))
        return reply or (b"$-1\r\n" if protocol == 2 else b"_\r\n")

    def _execute(self, name: str, arguments: list[bytes]) -> bytes | None:
        is_held = self.token is not None
        match name:
            case "get":
                return None if self.token is None else bulk(self.token)
            case "exists":
                return ONE if is_held else ZERO
            case "type":
                return simple("string" if is_held else "none")
            case "pttl" | "ttl":
                remaining = self.remaining_ms if name == "pttl" else (self.remaining_ms + 500) // 1000
                return number(-2 if not is_held else remaining if self.remaining_ms else -1)
            case "del" | "unlink":
                self._update(None, 0)
                return ONE if is_held else ZERO
            case "expire" | "pexpire" if len(arguments) == 1:
                ttl_ms = parse_int(arguments[0]) * UNITS_MS[name]
                self._update(self.token if ttl_ms > 0 else None, ttl_ms)
                return ONE if is_held else ZERO
            case "setnx":
                self._update(*((self.token, self.remaining_ms) if is_held else (arguments[0], 0)))
                return ZERO if is_held else ONE
            case "setex" | "psetex":
                return self._set(arguments[1], [b"PX", b"%d" % (parse_int(arguments[0]) * UNITS_MS[name])])
            case "set":
                return self._set(arguments[0], arguments[1:])
        raise CommandError(UNSUPPORTED_ON_LOCK)

    def _set(self, token: bytes, arguments: list[bytes]) -> bytes | None:
        options, ttl_ms = parse_set_options(arguments, (b"NX", b"XX"), b""), 0
        if options.expiry is not None:
            ttl_ms = options.deadline_ms(self._session, "set") - self._session.context.time_ms
        if (b"XX" if self.token is None else b"NX") in options.flags:
            return None
        self._update(token, ttl_ms)
        return OK

    def _update(self, token: bytes | None, remaining_ms: int) -> None:
        remaining_ms = 0 if token is None else remaining_ms
        self.is_changed |= (token, remaining_ms) != (self.token, self.remaining_ms)
        self.token, self.remaining_ms = token, remaining_ms
