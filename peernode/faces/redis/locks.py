"""Locks that are locks: keys that match `--redis-locks` are those of `peernode lock`, decided by voters.

`SET KEY TOKEN NX PX MS` takes one, and the scripts of the usual packages renew and release it. Each holder has a
higher fence than all before it: PEERNODE FENCE tells it, and what the lock protects has to refuse lower ones. By the
clock of the cluster its holder is told that its time is over. Others wait a little longer, as clocks may err: each
node measures by itself how long it has seen the lock unchanged (see api/lock.py).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec

from peernode.protocol.clock import stamp_ms
from peernode.protocol.commit.task import Found
from peernode.protocol.effects import Entry
from peernode.protocol.errors import Refused

from ...api import lock
from ...api.lock import Lease
from ...limits import LOCK_TTL_MS_MAX, LOCK_TTL_MS_MIN
from . import scripts
from .command import Command, Later, container
from .database import failure
from .expiry import end_ms
from .globs import compiled
from .numbers import integer
from .reply import OK, ONE, ZERO, Failure, error, number
from .strings import TIMES, options_of

if TYPE_CHECKING:
    from .server import Face
    from .session import Session

ONLY = (
    "ERR this key is a lock (--redis-locks): it knows SET key token NX PX ms, GET, EXISTS, TTL, PTTL, DEL and the "
    "scripts of lock packages, one key at a time and outside of MULTI"
)
Then = Callable[[Found, Lease], None]


class LockCommand:
    """A command about one lock, whose answer comes later."""

    later: Later

    def __init__(self, session: Session, key: bytes) -> None:
        self.session, self.api = session, session.face.api
        self.name = b"%d/%b" % (session.database_number, key) if session.database_number else key

    def refuse(self, outcome: object) -> None:
        assert isinstance(outcome, Refused)
        self.later.answer(error(str(failure(outcome))))

    def take(self, token: bytes, ttl_ms: int, taken: bytes, held: bytes) -> Later:
        self.later = self.session.later()

        def answer(outcome: object) -> None:
            if isinstance(outcome, Refused) and outcome.code != "conflict":
                self.refuse(outcome)
            else:
                self.later.answer(held if isinstance(outcome, Refused) else taken)

        lock.take(self.api, self.name, ttl_ms, token.decode("latin-1"), answer)
        return self.later

    def look(self, tell: Callable[[Lease | None, int], bytes]) -> Later:
        """Answer with what is told of who holds it, and for how many ms; None: nobody does."""

        def then(found: Found, lease: Lease) -> None:
            left_ms = self._left_ms(found, lease)
            self.later.answer(tell(lease if left_ms > 0 else None, left_ms))

        return self._read(then, lambda: tell(None, 0))

    def change(self, token: bytes | None, new: Callable[[int], int]) -> Later:
        """Let its holder hold it for another time, 0: not any more. None: whoever holds it."""

        def then(found: Found, lease: Lease) -> None:
            left_ms = self._left_ms(found, lease)
            if left_ms <= 0 or (token is not None and token.decode("latin-1") != lease.token):
                self.later.answer(ZERO)
                return
            ttl_ms = new(left_ms)
            changed = Lease(lease.fence)
            if ttl_ms > 0:
                changed = msgspec.structs.replace(lease, ttl_ms=ttl_ms, renewed=lease.renewed + 1)
            done, again = lambda: self.later.answer(ONE), lambda: self._ask(then, lambda: ZERO)
            lock.write(self.api, self.name, found, changed, done, again, self.refuse)

        return self._read(then, lambda: ZERO)

    def _read(self, then: Then, nothing: Callable[[], bytes]) -> Later:
        self.later = self.session.later()
        self._ask(then, nothing)
        return self.later

    def _ask(self, then: Then, nothing: Callable[[], bytes]) -> None:
        def refuse(outcome: object) -> None:
            if isinstance(outcome, Refused) and outcome.code == "not_found":
                self.later.answer(nothing())
            else:
                self.refuse(outcome)

        lock.read(self.api, self.name, then, refuse)

    def _left_ms(self, found: Found, lease: Lease) -> int:
        """How long its holder may rely on it. It is lost when both sides of a split have given it out."""
        others = [claim.lease.fence for claim in lock.claims_elsewhere(self.api, self.name)]
        if not lease.holder or lease.fence <= max(others, default=0):
            return 0
        return stamp_ms(found.stamp) + lease.ttl_ms - self.api.node.time_ms(self.api.now())


# The commands


def put(session: Session, key: bytes, arguments: list[bytes]) -> Later:
    options = options_of(arguments[3:], (b"NX", b"XX", b"GET", b"KEEPTTL"), b"KEEPTTL")
    if options.words != {b"NX"} or options.time is None:
        raise Failure(ONLY)
    ttl_ms = end_ms(session, "set", options.time[1], *TIMES[options.time[0]]) - session.face.time_ms
    return LockCommand(session, key).take(arguments[2], checked(ttl_ms), OK, session.null)


def get(session: Session, key: bytes, _: list[bytes]) -> Later:
    return LockCommand(session, key).look(
        lambda it, _: session.found(None if it is None else it.token.encode("latin-1"))
    )


def exists(session: Session, key: bytes, _: list[bytes]) -> Later:
    return LockCommand(session, key).look(lambda it, _: ZERO if it is None else ONE)


def pttl(session: Session, key: bytes, _: list[bytes]) -> Later:
    return LockCommand(session, key).look(lambda it, left_ms: number(-2 if it is None else left_ms))


def ttl(session: Session, key: bytes, _: list[bytes]) -> Later:
    return LockCommand(session, key).look(
        lambda it, left_ms: number(-2 if it is None else (left_ms + 500) // 1000)
    )


def delete(session: Session, key: bytes, _: list[bytes]) -> Later:
    return LockCommand(session, key).change(None, lambda _: 0)


def evaluate(session: Session, key: bytes, arguments: list[bytes]) -> Later:
    name = arguments[1]
    if not arguments[0].lower().startswith(b"evalsha"):
        name = session.face.scripts.load(name)
    script, _, given = scripts.called(session, name, arguments)
    if script is scripts.release:
        return LockCommand(session, key).change(given[0], lambda _: 0)
    if script is scripts.acquire_all:
        return LockCommand(session, key).take(given[0], checked(integer(given[1])), ONE, ZERO)
    if script in (scripts.renew, scripts.renew_s, scripts.extend_all, scripts.extend):
        by_ms = integer(given[1]) * (1000 if script is scripts.renew_s else 1)
        adds = script is scripts.extend and given[2:3] in ([], [b"0"])
        return LockCommand(session, key).change(
            given[0], lambda left_ms: within(by_ms + (left_ms if adds else 0))
        )
    raise Failure(ONLY)


def fence(session: Session, key: bytes, _: list[bytes]) -> Later:
    """PEERNODE FENCE: the number of who holds a lock."""
    return LockCommand(session, key).look(lambda it, _: session.null if it is None else number(it.fence))


def checked(ttl_ms: int) -> int:
    if not LOCK_TTL_MS_MIN <= ttl_ms <= LOCK_TTL_MS_MAX:
        raise Failure(f"ERR a lock is held for {LOCK_TTL_MS_MIN} to {LOCK_TTL_MS_MAX} ms, not {ttl_ms}")
    return ttl_ms


def within(ttl_ms: int) -> int:
    return min(max(ttl_ms, LOCK_TTL_MS_MIN), LOCK_TTL_MS_MAX)


RUNS: dict[str, Callable[[Session, bytes, list[bytes]], Later]] = {
    "set": put,
    "get": get,
    "exists": exists,
    "pttl": pttl,
    "ttl": ttl,
    "del": delete,
    "unlink": delete,
    "peernode|fence": fence,
    **dict.fromkeys(("eval", "evalsha", "eval_ro", "evalsha_ro"), evaluate),
}


class Locks:
    """Which keys are locks."""

    def __init__(self, face: Face, patterns: tuple[str, ...]) -> None:
        self._face = face
        self._matches = [compiled(pattern.encode()).fullmatch for pattern in patterns]

    def run(self, session: Session, command: Command, arguments: list[bytes]) -> Later | None:
        """Answer a command about a lock; None: it is about other keys. Raises Failure."""
        keys = command.keys_in(arguments)
        if not any(matches(key) for key in keys for matches in self._matches):
            return None
        run = RUNS.get(command.name)
        if run is None or len(keys) > 1 or session.is_atomic:
            raise Failure(ONLY)
        return run(session, keys[0], arguments)

    def hear(self, entry: Entry) -> None:
        """A lock has changed: from now on its time runs here, for those who will want it."""
        meant = self._face.api.node.resolve_here(lock.KEYSPACE)
        if isinstance(meant, Refused) or entry.keyspace != meant.id:
            return
        if (lease := lock.lease_of(entry.value)) is not None:
            lock.time_left_s(self._face.api, entry.key, lock.Claim(lock.HERE, entry.hlc, lease))


COMMANDS = (
    container(
        "peernode",
        Command("peernode|fence", 3, lambda session, it: fence(session, it[2], it), (2, 2, 1), waits=True),
    ),
)
