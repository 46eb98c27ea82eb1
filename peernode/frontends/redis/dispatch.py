"""Looks up and validates Redis commands, and then runs them or queues them in a transaction."""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import takewhile
from typing import Protocol

from peernode.protocol.kv.write_validation import DISK_FULL

from ...features.key_order import KEY_ORDER, KeyOrder
from ...features.sharding.shard_store import ShardStore
from .access.login import audit_missing_login, refuse_http_client
from .access.needs import authorize
from .collections.index_preload import load_indexes
from .conditional import MAY_BE_CONDITIONAL
from .database import TYPE_TAG, RedisDatabase, to_command_error
from .interfaces import DeferredReply
from .request_budget import RequestStopped
from .resp.encoder import EXCERPT_BYTES_MAX, OK, QUEUED, CommandError, error, excerpt
from .resp.parser import OversizedRequest
from .session import Command, RedisSession

QUEUED_MAX = 100_000
"""The maximum number of commands queued in one transaction."""

FEW_ARGUMENTS_MAX = 8
"""A command with more arguments than this runs under the limits of request_budget.py.

So does a command that takes a list of keys or needs a collection's member index.
"""

SELF_LIMITING_COMMANDS = frozenset(("exec", "eval", "evalsha", "eval_ro", "evalsha_ro"))

HTTP_WORDS = (b"post", b"host:")
"""Every HTTP request of a browser has a line that begins with one of these words before its body."""

NO_AUTH = "NOAUTH Authentication required."

REMOVING_COMMANDS = frozenset(
    (
        *("del", "unlink", "getdel", "flushdb", "flushall"),
        *("expire", "expireat", "pexpire", "pexpireat", "getex"),
        *("hdel", "hexpire", "hexpireat", "hpexpire", "hpexpireat"),
        *("spop", "srem", "zmpop", "zpopmax", "zpopmin"),
        *("zrem", "zremrangebylex", "zremrangebyrank", "zremrangebyscore"),
    )
)
"""The writing commands that may only remove data, and so are tried on a full disk."""


class DatabaseRouter(Protocol):
    """Decides where a client's requests run if databases may be sharded. Implemented by `SlotRouter`."""

    def route(self, command: Command, arguments: list[bytes]) -> RedisDatabase | DeferredReply: ...
    def plain_values(self, keys: list[bytes]) -> Iterable[bytes | None]: ...
    def is_unsharded(self) -> bool: ...
    def record_write(self, shard: ShardStore) -> None: ...


class ConditionRouter(Protocol):
    """Decides where a client's conditional requests run. Implemented by `DeciderClient`."""

    def hold(self, command: Command, arguments: list[bytes]) -> DeferredReply | None: ...
    def run(
        self,
        command: Command,
        arguments: list[bytes],
        execute: Callable[[Command, list[bytes]], bytes | DeferredReply],
    ) -> bytes | DeferredReply: ...


class CommandDispatcher:
    """Validates and executes the requests of one Redis client."""

    def __init__(
        self,
        session: RedisSession,
        is_iteration_over: Callable[[], bool],
        router: DatabaseRouter,
        decider: ConditionRouter | None = None,
    ) -> None:
        self._decider, self._election = decider, session.context.api.node.conditions.election
        self._order = KEY_ORDER.get(session.context.api) if decider else KeyOrder()
        self._session = session
        self._commands = session.commands
        self._router = router
        self._needs_routing = session.is_cluster or session.context.api.node.shards.definitions
        """True on the cluster port, and otherwise a live view that is empty unless some keyspace is sharded."""
        self._disk = session.context.api.node.disk
        self._sets = session.frontend.sets
        self._is_iteration_over = is_iteration_over
        self._index_loader: Iterator[bool] | None = None
        """The generator that is loading the collection indexes for the current request, or None if no load is in
        progress.
        """
        self._loading_request: list[bytes] | None = None
        """The request that is waiting for its indexes. It stays authorized, because losing a grant ends the login."""

    def execute(self, arguments: list[bytes] | OversizedRequest) -> bytes | DeferredReply:
        """Validate a request, then run it or queue it in the open transaction, and return the reply."""
        session = self._session
        if isinstance(arguments, OversizedRequest):
            return self._reject(session.context.too_large_error)
        command = self._commands.get(arguments[0]) or self._commands.get(arguments[0].lower())
        if command is None:
            return self._reject_unknown(arguments)
        if command.subcommands and len(arguments) > 1:
            subcommand = command.subcommands.get(arguments[1].lower())
            if subcommand is None and not command.unsupported_error:
                name = command.name.upper()
                return self._reject(f"ERR unknown subcommand '{excerpt(arguments[1])}'. Try {name} HELP.")
            command = subcommand or command
        session.last_command = command.name
        if len(arguments) != command.arity and not command.matches_arity(len(arguments)):
            return self._reject_arity(command)
        if not session.is_authenticated and not command.allows_no_auth:
            audit_missing_login(session)
            return self._reject(NO_AUTH)
        if session.subscriptions and (refusal := self._subscriber_refusal(command)):
            return refusal
        if (session.login or session.is_on_leaf) and (refusal := self._refusal(command, arguments)):
            return refusal
        if self._order.undecided and (held := self._hold(command, arguments)):
            return held
        if command.as_write is not None and self._buffer_write(command, arguments):
            return OK
        self._sets.submit()
        if command.name in MAY_BE_CONDITIONAL and not self._election.is_founder:
            return self._decide(command, arguments)
        if self._needs_routing:
            return self._route(command, arguments)
        if (
            len(arguments) <= (3 if command.keys[1] < 0 else FEW_ARGUMENTS_MAX)
            and command.indexed is None
            and session.queue is None
            and not self._disk.state.refuses_values
        ):
            return session.run(command, arguments)  # the most frequent case of `_run`
        return self._run(command, arguments)

    def _reject_unknown(self, arguments: list[bytes]) -> bytes:
        if arguments[0].lower() in HTTP_WORDS:
            return refuse_http_client(self._session)
        return self._reject(unknown_command_error(arguments))

    def _reject_arity(self, command: Command) -> bytes:
        reason = f"wrong number of arguments for '{command.name}' command"
        if command.name == "exec":
            self._session.leave_transaction()
            return error(f"EXECABORT Transaction discarded because of: {reason}")
        return self._reject(f"ERR {reason}")

    def _subscriber_refusal(self, command: Command) -> bytes | None:
        if self._session.protocol != 2 or command.allows_subscribers:
            return None
        allowed = "only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context"
        return self._reject(f"ERR Can't execute '{command.name}': {allowed}")

    def _hold(self, command: Command, arguments: list[bytes]) -> DeferredReply | None:
        return self._decider.hold(command, arguments) if self._decider else None

    def _refusal(self, command: Command, arguments: list[bytes]) -> bytes | None:
        """Return the error reply if the session's user may not run a command."""
        if arguments is self._loading_request and not self._session.has_login_ended:
            return None
        try:
            authorize(self._session, command, arguments)
        except CommandError as failure:
            return self._reject(str(failure))
        return None

    def _buffer_write(self, command: Command, arguments: list[bytes]) -> bool:
        """Add an authorized request to the batch of writes. Return False if its handler has to run instead."""
        assert command.as_write is not None
        session, key = self._session, arguments[1]
        if (
            session.queue is not None
            or self._disk.state.refuses_values
            or (session.locks and session.locks.has_lock([key]))
            or (self._needs_routing and not self._router.is_unsharded())
        ):
            return False
        database, changes = session.database, session.frontend.changes
        try:
            if (write := command.as_write(session, arguments)) is None:
                return False
            value, expires_ms = write
            database.check_storable(key, value)
            if changes.observes_commands:
                changes.clear_row_writes()
                observer = partial(changes.after_command, session, command, arguments)
                self._sets.add_observed(database, key, value, expires_ms, observer)
            else:
                self._sets.add(database, [key], [value], expires_ms)
        except CommandError:
            return False  # the handler reports the error
        session.context.needs_commit = True
        session.context.counts.calls[command.name] += 1
        return True

    def _decide(self, command: Command, arguments: list[bytes]) -> bytes | DeferredReply:
        run = self._route if self._needs_routing else self._run
        try:
            return self._decider.run(command, arguments, run) if self._decider else run(command, arguments)
        except CommandError as failure:
            return self._reject_request(command, failure)

    def _reject_request(self, command: Command, failure: CommandError) -> bytes:
        if command.name == "exec":
            self._session.leave_transaction()
        return self._reject(str(failure))

    def _route(self, command: Command, arguments: list[bytes]) -> bytes | DeferredReply:
        """Run a request on the database that the router chooses, unless the router replies to it."""
        session = self._session
        loader, self._index_loader = self._index_loader, None
        try:
            target = self._router.route(command, arguments)
        except CommandError as failure:
            return self._reject_request(command, failure)
        if not isinstance(target, RedisDatabase):
            return target
        self._index_loader = loader
        if target.shard is None:
            return self._run(command, arguments)
        context, selected = session.context, session.database
        session.database = target
        context.budget.store = target.shard
        next_seq = target.queries.next_seq
        reply = self._run(command, arguments)
        session.database, context.budget.store = selected, context.api.runtime.root_store
        if target.queries.next_seq != next_seq:
            self._router.record_write(target.shard)
        return reply

    def _run(self, command: Command, arguments: list[bytes]) -> bytes | DeferredReply:
        session = self._session
        if session.queue is not None and not command.bypasses_multi:
            return self._queue_command(command, arguments)
        if self._disk.state.refuses_values and self._lacks_space(command, arguments):
            return self._reject(str(to_command_error(DISK_FULL)))
        if command.indexed is not None and not self._preload_indexes(command, arguments):
            return session.connection.retry_later(arguments)
        has_many = len(arguments) > FEW_ARGUMENTS_MAX or (len(arguments) > 3 and command.keys[1] < 0)
        if has_many or (command.indexed is not None and command.name not in SELF_LIMITING_COMMANDS):
            return self._run_limited(command, arguments)
        return session.run(command, arguments)

    def _lacks_space(self, command: Command, arguments: list[bytes]) -> bool:
        """Return whether a command would add data to a disk that is still full. A lock is stored by its voters."""
        session = self._session
        if not command.writes or command.name in REMOVING_COMMANDS:
            return False
        session.context.api.runtime.disk.report()
        return self._disk.state.refuses_values and not (
            session.locks and session.locks.has_lock(arguments[1:2])
        )

    def _preload_indexes(self, command: Command, arguments: list[bytes]) -> bool:
        """Load one slice of the member indexes that a request needs. Returns whether the request can run now."""
        self._index_loader = self._index_loader or load_indexes(
            self._session, command, arguments, self._is_iteration_over
        )
        if next(self._index_loader, True):
            self._index_loader = None
        self._loading_request = None if self._index_loader is None else arguments
        return self._index_loader is None

    def _run_limited(self, command: Command, arguments: list[bytes]) -> bytes | DeferredReply:
        session = self._session
        try:
            return session.context.budget.run_limited(
                partial(session.run, command, arguments), writes=command.writes
            )
        except RequestStopped as stopped:
            session.context.counts.failed_calls[command.name] += 1
            return error(f"ERR the command was stopped and has changed nothing: {stopped}")

    def serve_gets(self, keys: list[bytes], bytes_max: int) -> list[bytes]:
        """Return the replies to as many leading GETs as the fast path can serve, bypassing `execute`.

        Stops at the first key that needs special handling, or once the values exceed `bytes_max`. Serves none if a
        transaction, client tracking or other state requires the checks in `execute`.
        """
        session = self._session
        frontend = session.frontend
        null = session.null
        replies = list[bytes]()
        if self._needs_single_requests():
            return replies
        if session.login is not None and not session.may_read(session.database, b""):
            keys = list(takewhile(partial(session.may_read, session.database), keys))
        for value in (self._router if self._needs_routing else session.database).plain_values(keys):
            if value is None:
                replies.append(null)
            elif (bytes_max := bytes_max - len(value)) < 0 or (value and value[0] == TYPE_TAG):
                break
            else:
                replies.append(b"$%d\r\n%b\r\n" % (len(value), value))
        if replies:
            session.last_command = "get"
            counts = session.context.counts
            misses = replies.count(null)
            frontend.requests += len(replies)
            counts.calls["get"] += len(replies)
            counts.hits += len(replies) - misses
            counts.misses += misses
        return replies

    def buffer_sets(self, keys: list[bytes], values: list[bytes]) -> bool:
        """Add a run of SETs that match `SHORT_SET` to the batch. Return False if each must pass `execute`."""
        session = self._session
        if (
            session.login is not None
            or self._needs_single_requests()
            or (self._needs_routing and not self._router.is_unsharded())
            or (self._order.undecided and self._order.undecided_key(keys) is not None)
        ):
            return False
        try:
            self._sets.add(session.database, keys, values)
        except CommandError:
            return False
        session.last_command = "set"
        session.frontend.requests += len(keys)
        session.context.counts.calls["set"] += len(keys)
        return True

    def _needs_single_requests(self) -> bool:
        """Return whether the client's state or an enabled feature requires each request to pass `execute`."""
        session = self._session
        return (
            session.queue is not None
            or not session.is_authenticated
            or session.is_on_leaf
            or session.frontend.changes.observes_commands
            or self._disk.state.refuses_values
            or bool(session.subscriptions or session.replies_to_skip or session.locks)
        )

    def _queue_command(self, command: Command, arguments: list[bytes]) -> bytes:
        session = self._session
        assert session.queue is not None
        if command.may_block or command.unsupported_error:
            return self._reject(command.unsupported_error or "ERR Command not allowed inside a transaction")
        if len(session.queue) == QUEUED_MAX:
            return self._reject(f"ERR a transaction can have at most {QUEUED_MAX} commands")
        try:
            session.reserve(arguments)
        except CommandError as failure:
            return self._reject(str(failure))
        session.queue.append((command, arguments))
        return QUEUED

    def _reject(self, text: str) -> bytes:
        """Return the error reply for a request rejected before it ran, and mark any open transaction as failed."""
        if self._session.queue is not None:
            self._session.has_queue_error = True
        return error(text)


def unknown_command_error(arguments: list[bytes]) -> str:
    """Return the error for an unknown command in Redis's exact wording, which applications match on."""
    quoted = ""
    for argument in arguments[1:]:
        if len(quoted) >= EXCERPT_BYTES_MAX:
            break
        quoted += f"'{excerpt(argument, EXCERPT_BYTES_MAX - len(quoted))}' "
    return f"ERR unknown command '{excerpt(arguments[0])}', with args beginning with: {quoted}"
