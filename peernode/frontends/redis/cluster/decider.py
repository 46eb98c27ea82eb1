"""Has the conditional requests of a Redis client executed by the member that decides them.

The commands that follow in a pipeline travel along, up to the last conditional one. Those that the decider has not
run are put back, and executed again as if they had just arrived.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial

import msgspec

from peernode.protocol.config import ConditionMode
from peernode.protocol.errors import RequestError, try_decode
from peernode.protocol.features.conditions.inputs import DecideHere
from peernode.protocol.wire.fields import Head

from ....api.access.forwarding import caller_of
from ....features.conditional_params import mode_of
from ....features.conditions.service import decide
from ....features.key_order import ANY_KEY, KEY_ORDER, UNDECLARED_KEYS
from ....features.sharding.services import UNKNOWN_RESULT, ServiceCall
from ....limits import REDIS_BATCH_BYTES, REDIS_RUN_COMMANDS_MAX
from ..access.needs import is_allowed
from ..conditional import SCRIPT_COMMANDS, DependencyCheck, is_conditional
from ..database import to_command_error
from ..interfaces import DeferredReply, PipelinedConnection
from ..resp.encoder import OK, CommandError, error
from ..resp.parser import try_parse_int
from ..session import Command, RedisSession
from .conditions import must_be_decided
from .forwarder import routing_error
from .messages import BatchResult, Call, CommandBatch, DecidedBatch
from .pipeline import with_script_text
from .shard_commands import needs_connection

Execute = Callable[[Command, list[bytes]], bytes | DeferredReply]

BULK_DELETES = ("flushdb", "flushall", *SCRIPT_COMMANDS)
"""The commands that can delete keys which they do not name, in slices. No other script is incremental."""
STRICTEST_FIRST = list(ConditionMode)
STRICTER_DATABASE = (
    "ERR a script cannot SELECT a database with stricter --conditions; select it before the script"
)


class DeciderClient:
    """Routes the requests of one Redis client that may be conditional, in a cluster of several members."""

    def __init__(self, session: RedisSession, connection: PipelinedConnection) -> None:
        self._session, self._connection = session, connection
        self._api, self._conditions = session.context.api, session.context.api.node.conditions
        self._order = KEY_ORDER.get(self._api)
        self._undeclared: list[bytes] | None = None
        """The script that the decider has rolled back, because it wrote a key that this node was not holding."""
        self._undecided: dict[int, list[bytes]] = {}
        """The requests of the last batch that no member has decided, by their `id`."""
        self._refusal = ""
        """The error for those requests, or an empty string if this node decides them."""

    def hold(self, command: Command, arguments: list[bytes]) -> DeferredReply | None:
        """Suspend a validated request if it writes a key that is not free for it (key_order.py)."""
        if self._session.queue is not None and command.name != "exec":
            return None
        keys = self._keys_written_by(command, arguments)
        if not keys or (self._order.undecided_key(keys) is None and self._order.awaited_key(keys) is None):
            return None
        has_condition = is_conditional(command, arguments) or must_be_decided(
            self._session, command, arguments
        )
        is_held = self._order.try_hold(keys, self._connection.wake, is_conditional=has_condition)
        return self._connection.suspend(arguments) if is_held else None

    def holds_slice(self) -> bool:
        """Return whether the next slice of the client's incremental command waits in the same way."""
        deletes = self._session.last_command in BULK_DELETES
        return deletes and self._order.try_hold([ANY_KEY], self._connection.wake, is_conditional=False)

    def _keys_written_by(self, command: Command, arguments: list[bytes]) -> list[bytes]:
        if command.name == "exec":
            return [key for queued in self._session.queue or () for key in self._keys_written_by(*queued)]
        if command.name in SCRIPT_COMMANDS:  # within a transaction, it could not be repeated alone
            is_confined = self._session.queue is None and arguments is not self._undeclared
            return command.keys_in(arguments) if is_confined else [UNDECLARED_KEYS]
        return (command.keys_in(arguments) or [ANY_KEY]) if command.writes else []

    def run(self, command: Command, arguments: list[bytes], execute: Execute) -> bytes | DeferredReply:
        """Return the reply to a validated request. `execute` runs it on this node.

        Raises `CommandError` if the request is refused.
        """
        session = self._session
        mode = self._mode_for(command)
        if mode is ConditionMode.LOCAL:
            return self._run_here(command, arguments, execute, "")
        if session.database.is_sharded or not must_be_decided(session, command, arguments):
            return execute(command, arguments)
        self._conditions.is_used = True
        if self._conditions.is_bypassed:
            return execute(command, arguments)
        if id(arguments) in self._undecided:
            return self._run_here(command, arguments, execute, self._refusal)
        if self._conditions.decides_alone:
            session.context.floor = self._conditions.floor
            try:
                return execute(command, arguments)
            finally:
                session.context.floor = 0
        self._undecided = {}
        return self._forward(command, arguments, mode)

    def _mode_for(self, command: Command) -> ConditionMode:
        """Return the strictest mode of the databases that a request uses."""
        mode = mode_of(self._api, self._session.database.name)
        if command.name != "exec" or mode is ConditionMode.STRICT:
            return mode
        selected = (self._selected_mode(*queued) for queued in self._session.queue or ())
        return min([mode, *selected], key=STRICTEST_FIRST.index)

    def _selected_mode(self, command: Command, arguments: list[bytes]) -> ConditionMode:
        """Return the mode of the database that a command selects, or the weakest mode if it selects none."""
        number = try_parse_int(arguments[1]) if command.name == "select" else None
        if number is None or not self._session.frontend.has_database(number):
            return ConditionMode.LOCAL
        return mode_of(self._api, self._session.databases[number].name)

    def _run_here(
        self, command: Command, arguments: list[bytes], execute: Execute, refusal: str
    ) -> bytes | DeferredReply:
        """Run a request on this node. With a `refusal`, only a script runs, for as long as it has no condition."""
        session = self._session
        if refusal and command.name not in SCRIPT_COMMANDS:
            raise CommandError(refusal)
        rank = STRICTEST_FIRST.index(self._mode_for(command))

        def selects_stricter(called: Command, request: list[bytes]) -> bool:
            return STRICTEST_FIRST.index(self._selected_mode(called, request)) < rank

        session.script_guard = (
            (DependencyCheck().is_conditional_with, refusal)
            if refusal
            else (selects_stricter, STRICTER_DATABASE)
        )
        try:
            return execute(command, arguments)
        finally:
            session.script_guard = None

    def _forward(self, command: Command, arguments: list[bytes], mode: ConditionMode) -> DeferredReply:
        session = self._session
        requests = [arguments]
        written, watched = self._keys_written_by(command, arguments), []
        finish: Callable[[list[bytes]], list[bytes]] = list
        if command.name == "watch":
            keys = [
                key for key in dict.fromkeys(arguments[1:]) if (session.database, key) not in session.watched
            ]
            session.reserve(keys)
            calls, finish = [Call([[b"shard", b"versions", *keys]])], partial(self._finish_watch, keys)
        elif command.name == "exec":
            calls, finish = [self._transaction()], self._finish_transaction
            watched = [(database.name, key, version) for (database, key), version in session.watched.items()]
        else:
            calls = [Call([with_script_text(session, command, arguments)])]
            if not session.replies_to_skip:
                written += self._read_ahead(requests, calls)
        batch = CommandBatch(
            3 if session.protocol == 3 else 2, calls, session.database_number, caller_of(session.login)
        )
        params = DecidedBatch(batch, session.frontend.keyspace_overrides, watched, UNDECLARED_KEYS in written)
        deferred = session.defer_reply()
        on_decided = partial(self._on_decided, requests, finish, deferred, session.replies_to_skip)
        call = ServiceCall("redis.decide", params, command.name != "watch", [])
        decide(self._api, call, written, mode, on_decided)
        return deferred

    def _transaction(self) -> Call:
        commands = [[b"multi"]]
        for command, arguments in self._session.queue or ():
            if needs_connection(command):
                raise CommandError(
                    f"EXECABORT Transaction discarded because of: {command.name.replace('|', ' ').upper()} cannot be "
                    "used in a transaction that depends on stored data; send it separately"
                )
            commands.append(arguments)
            with suppress(CommandError):  # the decider reports the error as that command's reply
                commands[-1] = with_script_text(self._session, command, arguments)
        return Call([*commands, [b"exec"]])

    def _read_ahead(self, requests: list[list[bytes]], calls: list[Call]) -> list[bytes]:
        """Append the client's buffered commands on keys, up to the last conditional one.

        Return the keys that they write.
        """
        session = self._session
        size = calls[0].size
        count = 1
        written, key_count = list[bytes](), 0
        while len(requests) < REDIS_RUN_COMMANDS_MAX and size < REDIS_BATCH_BYTES:
            if (request := self._connection.read_ahead()) is None:
                break
            requests.append(request)
            command = session.commands.get(request[0].lower())
            if command is None or (call := self._call_for(command, request)) is None:
                break
            if self._order.awaited_key(keys := self._keys_written_by(command, request)) is not None:
                break
            calls.append(call)
            size += call.size
            written += keys
            if is_conditional(command, request):
                count, key_count = len(calls), len(written)
        self._put_back(requests[count:])
        del requests[count:], calls[count:]
        return written[:key_count]

    def _call_for(self, command: Command, request: list[bytes]) -> Call | None:
        """Return the call for a pipelined request, or None if it must be handled on its own."""
        session = self._session
        if command.bypasses_multi or command.may_block or not command.matches_arity(len(request)):
            return None
        if not (keys := command.keys_in(request)) or (session.locks and session.locks.has_lock(keys)):
            return None
        if not command.writes and session in session.frontend.changes.tracking.clients:
            return None  # this node must see what the client reads
        try:
            return (
                Call([with_script_text(session, command, request)])
                if is_allowed(session, command, request)
                else None
            )
        except CommandError:
            return None

    def _on_decided(
        self,
        requests: list[list[bytes]],
        finish: Callable[[list[bytes]], list[bytes]],
        deferred: DeferredReply,
        replies_to_skip: int,
        outcome: object,
        written: Head | None,
    ) -> None:
        session, replies = self._session, list[bytes]()
        if isinstance(outcome, DecideHere) or (
            isinstance(outcome, RequestError) and written is None and outcome.retryable
        ):
            self._refusal = refusal_text(outcome) if isinstance(outcome, RequestError) else ""
            self._undecided = {id(request): request for request in requests}
        else:
            read, result = self._keys_read_by(requests), result_in(outcome, len(requests))
            replies = result.replies and finish(result.replies)
            self._undeclared = requests[len(replies)] if result.refusal else None
            session.decided = written or session.decided
            session.frontend.requests += len(replies) - 1
        if not replies:
            session.replies_to_skip = replies_to_skip
        self._put_back(requests[len(replies) :])
        deferred.send(b"".join(replies))
        if replies:
            session.frontend.changes.tracking.record_remote_reads(session, read)

    def _keys_read_by(self, requests: list[list[bytes]]) -> list[bytes]:
        """Return the keys that a transaction or a script may have read for a client with CLIENT TRACKING."""
        session = self._session
        if session not in session.frontend.changes.tracking.clients:
            return []
        sent = [(session.commands[request[0].lower()], request) for request in requests]
        return [
            key
            for command, request in session.queue or sent
            if command.name in SCRIPT_COMMANDS or (session.queue and not command.writes)
            for key in command.keys_in(request)
        ]

    def _finish_watch(self, keys: list[bytes], replies: list[bytes]) -> list[bytes]:
        if (versions := try_decode(replies[0], list[bytes])) is None:
            return replies  # an error reply
        self._session.watched |= {
            (self._session.database, key): version for key, version in zip(keys, versions, strict=False)
        }
        return [OK]

    def _finish_transaction(self, replies: list[bytes]) -> list[bytes]:
        """End the transaction, and repeat its SELECT commands if it has been executed."""
        session = self._session
        for command, arguments in session.queue or ():
            number = try_parse_int(arguments[1]) if command.name == "select" else None
            is_executed = replies[0].startswith(b"*") and replies[0] != session.null_array
            if is_executed and number is not None and session.frontend.has_database(number):
                session.select(number)
        session.leave_transaction()
        return replies

    def _put_back(self, requests: list[list[bytes]]) -> None:
        for request in reversed(requests):
            self._connection.unread(request)


def refusal_text(refusal: RequestError) -> str:
    return routing_error(refusal) if refusal.code == "unavailable" else str(to_command_error(refusal))


def result_in(outcome: object, count: int) -> BatchResult:
    """Return the replies to the leading requests of a batch of `count`. An error is the reply to all of them."""
    if not isinstance(outcome, RequestError):
        with suppress(msgspec.ValidationError):
            result = msgspec.convert(outcome, BatchResult)
            if 0 < len(result.replies) + bool(result.refusal) <= count:
                return result
    failure = outcome if isinstance(outcome, RequestError) else UNKNOWN_RESULT
    return BatchResult([error(routing_error(failure))] * count, None)
