"""Consensus-backed locks: keys that match `--redis-locks` map to the locks of `peernode lock`.

`SET KEY TOKEN NX PX MS` acquires a lock, and scripts renew and release it. The voters decide each change. Each
holder gets a higher fencing token than all earlier holders. PEERNODE FENCE returns that token, and the protected
resource must reject lower ones.

A key exists for as long as this node refuses to grant its lock. That is longer than the lease, because clocks may be
wrong (see features/locks/lease_tracking.py). The TTL counts only the lease, and then stays at 1 ms. The holder can
still renew or release the lock meanwhile, because a takeover would make that compare-and-swap fail.
"""

from collections.abc import Callable
from functools import partial

import msgspec

from peernode.protocol.commit.lock_record import LockValue
from peernode.protocol.commit.request_types import VersionedValue
from peernode.protocol.errors import RequestError

from ....features.locks import methods as lock
from ....limits import LOCK_TTL_MS_MAX, LOCK_TTL_MS_MIN
from ..access.needs import lock_name
from ..database import to_command_error
from ..globs import compile_glob
from ..interfaces import DeferredReply
from ..resp.encoder import OK, ONE, ZERO, CommandError, error, number
from ..session import Command, RedisSession, command_group
from .lock_script_runner import UNSUPPORTED_ON_LOCK, ScratchLock
from .scripts import ScriptInvocation, parse_invocation, run_with_budget
from .strings import parse_set_options

UNKNOWN_HOLDER = b"\xffsomebody"
"""The placeholder token of a lock that another client has just won, or that was granted across a partition."""
LeaseCallback = Callable[[VersionedValue, LockValue], None]


class LockCommand:
    """One Redis command in progress on a cluster lock. Its reply is deferred until the voters respond."""

    deferred: DeferredReply

    def __init__(self, session: RedisSession, key: bytes) -> None:
        self.session, self.api = session, session.context.api
        self.name = lock_name(session, key)

    def fail(self, outcome: object) -> None:
        assert isinstance(outcome, RequestError)
        self.deferred.send(error(str(to_command_error(outcome))))

    def acquire(self, token: bytes, ttl_ms: int) -> DeferredReply:
        """Try to acquire the lock. Reply with OK on success, or with null if the lock is held."""
        self.deferred = self.session.defer_reply()
        self._acquire(token, ttl_ms, OK, lambda: self.deferred.send(self.session.null))
        return self.deferred

    def inspect(self, make_reply: Callable[[LockValue | None, int], bytes]) -> DeferredReply:
        """Read the lock, and reply with `make_reply(lease, remaining_ms)`. `lease` is None for a free lock."""

        def on_lease(stored: VersionedValue, lease: LockValue) -> None:
            if (remaining_ms := self._remaining_ms(stored, lease)) > 0:
                self.deferred.send(make_reply(lease, remaining_ms))
            elif self._is_contested(stored, lease):
                self.deferred.send(make_reply(LockValue(token=UNKNOWN_HOLDER.decode("latin-1")), 1))
            else:
                self.deferred.send(make_reply(None, 0))

        return self._defer_and_read(on_lease, lambda: self.deferred.send(make_reply(None, 0)))

    def release(self) -> DeferredReply:
        """Release the lock, regardless of which client holds it. Reply with 1 if it was held, otherwise 0."""

        def on_held(stored: VersionedValue, lease: LockValue) -> None:
            self._set_ttl(stored, lease, 0, ONE, lambda: self._read_lease(on_lease, on_missing))

        def on_lease(stored: VersionedValue, lease: LockValue) -> None:
            on_held(stored, lease) if self._remaining_ms(stored, lease) > 0 else on_missing()

        def on_missing() -> None:
            self.deferred.send(ZERO)

        return self._defer_and_read(on_lease, on_missing, on_held)

    def run_script(self, invocation: ScriptInvocation) -> DeferredReply:
        """Run a script on a copy of the lock, and apply the result to the real lock (see lock_script_runner.py).

        The script may renew or release a held lock, or acquire a free one.
        """

        def on_lease(stored: VersionedValue, lease: LockValue, *, is_local: bool = False) -> None:
            if (remaining_ms := self._remaining_ms(stored, lease)) <= 0:
                if is_local:
                    read()
                else:
                    on_held() if self._is_contested(stored, lease) else on_free()
                return
            token = lease.token.encode("latin-1")
            copy, reply = self._run_on_copy(invocation, token, remaining_ms)
            if copy.is_changed and (copy.token is None or (copy.token == token and copy.remaining_ms)):
                self._set_ttl(
                    stored, lease, copy.remaining_ms and clamp_ttl_ms(copy.remaining_ms), reply, read
                )
            elif is_local:
                read()
            else:
                self.deferred.send(error(UNSUPPORTED_ON_LOCK) if copy.is_changed else reply)

        def read() -> None:
            self._read_lease(on_lease, on_free)

        def on_free() -> None:
            copy, reply = self._run_on_copy(invocation, None, 0)
            if copy.token is None:
                self.deferred.send(reply)
            elif copy.remaining_ms != clamp_ttl_ms(copy.remaining_ms):
                self.deferred.send(error(ttl_range_error(copy.remaining_ms)))
            else:
                self._acquire(copy.token, copy.remaining_ms, reply, on_held)

        def on_held() -> None:
            copy, reply = self._run_on_copy(invocation, UNKNOWN_HOLDER, LOCK_TTL_MS_MIN)
            self.deferred.send(error(UNSUPPORTED_ON_LOCK) if copy.is_changed else reply)

        return self._defer_and_read(on_lease, on_free, partial(on_lease, is_local=True))

    def _run_on_copy(
        self, invocation: ScriptInvocation, token: bytes | None, remaining_ms: int
    ) -> tuple[ScratchLock, bytes]:
        self.session.context.refresh_view()
        copy = ScratchLock(self.session, invocation, token, remaining_ms)
        try:
            return copy, run_with_budget(self.session, invocation, copy.call, writes=False)
        except CommandError as exc:
            return ScratchLock(self.session, invocation, token, remaining_ms), error(str(exc))

    def _acquire(self, token: bytes, ttl_ms: int, success_reply: bytes, on_held: Callable[[], None]) -> None:
        def on_outcome(outcome: object) -> None:
            if not isinstance(outcome, RequestError):
                self.deferred.send(success_reply)
            elif outcome.code == "conflict":
                on_held()
            else:
                self.fail(outcome)

        owner = token.decode("latin-1")
        lock.Acquisition(self.api, self.name, ttl_ms, owner, on_outcome, self.session.login).start()

    def _set_ttl(
        self,
        stored: VersionedValue,
        lease: LockValue,
        ttl_ms: int,
        success_reply: bytes,
        retry: Callable[[], None],
    ) -> None:
        """Renew the current holder's lease for `ttl_ms`, or release the lock if `ttl_ms` is 0.

        Calls `retry` if the lock has changed since it was read.
        """
        changed = LockValue(lease.fence)
        if ttl_ms > 0:
            changed = msgspec.structs.replace(lease, ttl_ms=ttl_ms, renewed=lease.renewed + 1)
        lock.compare_and_swap(
            self.api,
            self.name,
            stored,
            changed,
            lambda _: self.deferred.send(success_reply),
            retry,
            self.fail,
        )

    def _defer_and_read(
        self,
        on_lease: LeaseCallback,
        on_missing: Callable[[], None],
        on_held_locally: LeaseCallback | None = None,
    ) -> DeferredReply:
        """Read the lock from a quorum, unless `on_held_locally` is given and the local replica shows it as held.

        That callback gets values that may be stale, so it must not reply before a compare-and-swap or a read.
        """
        self.deferred = self.session.defer_reply()
        local = lock.local_lock(self.api, self.name, self.session.login) if on_held_locally else None
        if on_held_locally and local and self._remaining_ms(*local) > 0:
            on_held_locally(*local)
        else:
            self._read_lease(on_lease, on_missing)
        return self.deferred

    def _read_lease(self, on_lease: LeaseCallback, on_missing: Callable[[], None]) -> None:
        def on_error(outcome: object) -> None:
            if isinstance(outcome, RequestError) and outcome.code == "not_found":
                on_missing()
            else:
                self.fail(outcome)

        lock.read_lock(self.api, self.name, on_lease, on_error, self.session.login)

    def _remaining_ms(self, stored: VersionedValue, lease: LockValue) -> int:
        """Return how much longer the holder may rely on the lock. Zero or less means that it is not held.

        If both sides of a network partition granted the lock, the lease is lost unless its fencing token is higher
        than all others.
        """
        other_fences = [claim.lease.fence for claim in lock.superseded_claims(self.api, self.name)]
        if not lease.holder or lease.fence <= max(other_fences, default=0):
            return 0
        return lock.holder_left_ms(self.api, self.name, stored.timestamp, lease)

    def _is_contested(self, stored: VersionedValue, lease: LockValue) -> bool:
        """Return whether any lease still prevents a takeover of the lock.

        That includes a lease that was granted on the other side of a partition, and has since been superseded.
        """
        return lock.longest_claim(self.api, self.name, stored, lease)[0] > 0


# Command handlers


def put(session: RedisSession, key: bytes, arguments: list[bytes]) -> DeferredReply:
    options = parse_set_options(arguments[3:], (b"NX", b"XX", b"GET", b"KEEPTTL"), b"KEEPTTL")
    if options.flags != {b"NX"} or options.expiry is None:
        raise CommandError(UNSUPPORTED_ON_LOCK)
    ttl_ms = options.deadline_ms(session, "set") - session.context.time_ms
    if ttl_ms != clamp_ttl_ms(ttl_ms):
        raise CommandError(ttl_range_error(ttl_ms))
    return LockCommand(session, key).acquire(arguments[2], ttl_ms)


def get(session: RedisSession, key: bytes, _: list[bytes]) -> DeferredReply:
    return LockCommand(session, key).inspect(
        lambda lease, _: session.bulk_or_null(None if lease is None else lease.token.encode("latin-1"))
    )


def exists(session: RedisSession, key: bytes, _: list[bytes]) -> DeferredReply:
    return LockCommand(session, key).inspect(lambda lease, _: ZERO if lease is None else ONE)


def pttl(session: RedisSession, key: bytes, _: list[bytes]) -> DeferredReply:
    return LockCommand(session, key).inspect(
        lambda lease, remaining_ms: number(-2 if lease is None else remaining_ms)
    )


def ttl(session: RedisSession, key: bytes, _: list[bytes]) -> DeferredReply:
    return LockCommand(session, key).inspect(
        lambda lease, remaining_ms: number(-2 if lease is None else (remaining_ms + 500) // 1000)
    )


def delete(session: RedisSession, key: bytes, _: list[bytes]) -> DeferredReply:
    return LockCommand(session, key).release()


def evaluate(session: RedisSession, key: bytes, arguments: list[bytes]) -> DeferredReply:
    return LockCommand(session, key).run_script(parse_invocation(session, arguments))


def fence(session: RedisSession, key: bytes, _: list[bytes]) -> DeferredReply:
    """Handle PEERNODE FENCE: reply with the fencing token of the lock's holder, or null if it is free."""
    return LockCommand(session, key).inspect(
        lambda lease, _: number(lease.fence) if lease is not None and lease.holder else session.null
    )


def ttl_range_error(ttl_ms: int) -> str:
    return f"ERR the TTL of a lock must be {LOCK_TTL_MS_MIN} to {LOCK_TTL_MS_MAX} ms, not {ttl_ms}"


def clamp_ttl_ms(ttl_ms: int) -> int:
    return min(max(ttl_ms, LOCK_TTL_MS_MIN), LOCK_TTL_MS_MAX)


LOCK_HANDLERS: dict[str, Callable[[RedisSession, bytes, list[bytes]], DeferredReply]] = {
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


class LockRouter:
    """Routes commands on keys that match `--redis-locks` to the lock handlers."""

    def __init__(self, patterns: tuple[str, ...]) -> None:
        self._matchers = [compile_glob(pattern.encode()).fullmatch for pattern in patterns]

    def run(self, session: RedisSession, command: Command, arguments: list[bytes]) -> DeferredReply | None:
        """Handle a command if one of its keys is a lock, and otherwise return None.

        Raises `CommandError` if the command is not supported on locks.
        """
        keys = command.keys_in(arguments)
        if not self.has_lock(keys):
            return None
        handler = LOCK_HANDLERS.get(command.name)
        if handler is None or len(keys) > 1 or session.is_atomic:
            raise CommandError(UNSUPPORTED_ON_LOCK)
        return handler(session, keys[0], arguments)

    def has_lock(self, keys: list[bytes]) -> bool:
        return any(matches(key) for key in keys for matches in self._matchers)


COMMANDS = (
    command_group(
        "peernode",
        Command(
            "peernode|fence",
            3,
            lambda session, lease: fence(session, lease[2], lease),
            (2, 2, 1),
            may_block=True,
        ),
    ),
)
