"""Runs forwarded Redis commands at a shard's primary, or at the decider of conditions.

A batch is served by the frontend's poll loop like a short-lived client, so it shares commits with the other clients,
is subject to the same limits, and yields to them between commands.
"""

from collections.abc import Callable, Iterable

from peernode.protocol.errors import RequestError
from peernode.protocol.features.sharding.forwarding.write_positions import WritePosition
from peernode.protocol.inputs import WaitUntilDurable

from ....api.access.forwarding import check_caller
from ....features.conditions.service import Unfinished
from ....features.key_order import ANY_KEY
from ....features.sharding.shard_store import ShardStore
from ....limits import REDIS_BATCH_BYTES
from ...poll_loop import PollLoop
from ..context import GroupCommit
from ..database import RedisDatabase, to_command_error
from ..dispatch import CommandDispatcher
from ..interfaces import DeferredReply, IncrementalWork, PolledClient
from ..resp.encoder import CommandError, error
from ..resp.parser import RespParser
from ..session import LOGIN_ENDED, Command, RedisSession
from ..shared_services import FrontendState
from .conditions import shard_refusal
from .forwarder import routing_error
from .messages import Call, CommandBatch, DecidedBatch
from .shard_commands import FORWARDED_COMMANDS, is_forwardable

UNFINISHED = DeferredReply(lambda _: None)
UNDECLARED_KEY = "ERR the script writes a key that it has not declared"


class AbsentClient:
    """The `ClientConnection` of forwarded commands. None of them sends a push message or closes the connection."""

    is_overrun, unsent_bytes = False, 0

    def __init__(self) -> None:
        self.parser = RespParser(is_authenticated=True)
        self.work: IncrementalWork | None = None

    def run_slice(self, work: IncrementalWork) -> bytes | DeferredReply:
        self.work = None
        try:
            next(work)
        except StopIteration as done:
            return bytes(done.value)
        self.work = work
        return UNFINISHED

    def retry_later(self, request: list[bytes]) -> DeferredReply:
        return UNFINISHED

    def defer_reply(self) -> DeferredReply:
        raise CommandError("ERR a forwarded command cannot wait")

    def count_memory(self, pinned_bytes: int = 0) -> None: ...
    def push(self, message: bytes) -> None: ...
    def push_after_reply(self, message: bytes) -> None: ...
    def close_after_flush(self) -> None: ...
    def close(self) -> None: ...


class BatchRunner:
    """Runs the calls of a batch in order, and responds with a `BatchResult` once their writes are durable.

    It stops early if the replies are large, or if `find_database` returns None because this node may not run them.
    """

    is_for_shard = True

    def __init__(
        self,
        loop: PollLoop[PolledClient],
        state: FrontendState,
        find_database: Callable[[], RedisDatabase | None],
        batch: CommandBatch,
        respond: Callable[[object], None],
    ) -> None:
        self._loop = loop
        self._find_database = find_database
        self._calls = batch.calls
        self._caller = batch.caller
        self._respond = respond
        self._client, self._context = AbsentClient(), state.context
        self._session = RedisSession(
            state,
            self._client,
            0,
            "",
            sessions={},
            commands=FORWARDED_COMMANDS,
            locks=None,
            is_cluster=self.is_for_shard,
        )
        self._session.protocol, self._session.is_authenticated = batch.protocol, True
        self._session.database_number = batch.database_number
        self._dispatcher = CommandDispatcher(self._session, loop.is_iteration_over, self)
        self._replies: list[bytes] = []
        self._reply_bytes = 0
        self._commits: dict[GroupCommit, list[int]] = {}
        """The commits that the response waits for, each with the indexes of the replies that depend on it."""
        self._written: WritePosition | None = None
        self._is_finished = False
        self._refusal = ""
        """Why the next call has not run, if this node may not decide its condition."""

    # PolledClient

    @property
    def needs_commit(self) -> bool:
        return self._context.commit in self._commits

    def can_resume(self) -> bool:
        return True

    def flush(self) -> None:
        """Do nothing, because the batch has one response, which does not depend on the poll iteration."""

    def resume(self) -> None:
        self._loop.flush_later(self)
        if not self._run_slice():
            self._loop.resume_later(self)

    def _run_slice(self) -> bool:
        """Run calls until the poll iteration is over, and return whether the batch is finished."""
        self._session.frontend.sets.submit()
        self._refresh_login()
        database = self._find_database()
        self._session.database = database or self._session.database
        while self._has_more_calls and (database or self._client.work):
            self._step(self._calls[len(self._replies)])
            if self._has_more_calls and self._loop.is_iteration_over():
                return False
        self._is_finished = True
        del self._dispatcher, self._find_database  # these cycles would be left to the garbage collector
        self.on_commit_done()
        return True

    def on_commit_done(self) -> None:
        if not self._is_finished or not all(commit.is_done for commit in self._commits):
            return
        for commit, indexes in self._commits.items():
            if commit.error is not None:
                for index in (index for index in indexes if index < len(self._replies)):
                    self._replies[index] = error(str(to_command_error(commit.error)))
        self._respond((self._replies, self._written, self._refusal))

    # DatabaseRouter

    def route(self, command: Command, arguments: list[bytes]) -> RedisDatabase | DeferredReply:
        session = self._session
        if not is_forwardable(command):
            raise CommandError(f"ERR '{command.name}' cannot be forwarded to a shard")
        if refusal := shard_refusal(session, session.database, command, arguments):
            self._refusal = refusal
            return UNFINISHED
        return self._session.database

    def plain_values(self, keys: list[bytes]) -> Iterable[bytes | None]:
        return self._session.database.plain_values(keys)

    def is_unsharded(self) -> bool:
        return False

    def record_write(self, shard: ShardStore) -> None:
        self._written = shard.queries.origin, shard.queries.next_seq - 1

    @property
    def _has_more_calls(self) -> bool:
        return (
            not self._refusal
            and len(self._replies) < len(self._calls)
            and self._reply_bytes < REDIS_BATCH_BYTES
        )

    def _refresh_login(self) -> None:
        """Look the user up for this poll iteration. If that fails, so do all remaining calls."""
        if self._caller is None:
            return
        login = check_caller(self._context.api, self._caller, "redis.run")
        if isinstance(login, RequestError):
            refusal = error(LOGIN_ENDED if login.code == "not_allowed" else routing_error(login))
            self._replies += [refusal] * (len(self._calls) - len(self._replies))
            return
        previous, self._session.login = self._session.login, login
        if previous is not None and previous.rights is not login.rights:
            # The current call has not written yet. It starts over, and so is checked against the new grants.
            self._session.leave_transaction()
            self._client.work = None

    def _step(self, call: Call) -> None:
        context = self._context
        context.needs_commit = False
        reply = self._execute(call)
        if context.needs_commit:
            if context.commit not in self._commits:
                context.commit.waiters.append(self)
            self._commits.setdefault(context.commit, []).append(len(self._replies))
        if isinstance(reply, bytes):
            self._replies.append(reply)
            self._reply_bytes += len(reply)

    def _watched_by(self, call: Call) -> dict[tuple[RedisDatabase, bytes], bytes]:
        return {(self._session.database, key): version for key, version in call.watched}

    def _execute(self, call: Call) -> bytes | DeferredReply:
        session = self._session
        if self._client.work is not None:
            try:
                return self._client.run_slice(self._client.work)
            except CommandError as failure:
                return error(str(failure))
        if len(call.commands) > 1:
            session.watched = self._watched_by(call)
            if session.queue is None:  # otherwise, EXEC is being repeated while it loads indexes
                for arguments in call.commands[:-1]:
                    self._dispatcher.execute(arguments)
        return self._dispatcher.execute(call.commands[-1])


class DecidedBatchRunner(BatchRunner):
    """Runs a batch on the root store of the decider, which resumes it outside of the poll loop."""

    is_for_shard = False

    def __init__(
        self,
        loop: PollLoop[PolledClient],
        state: FrontendState,
        decided: DecidedBatch,
        respond: Callable[[object], None],
    ) -> None:
        super().__init__(loop, state, lambda: self._session.database, decided.batch, respond)
        self._conditions, self._watched = state.context.api.node.conditions, decided.watched
        self._holds_all_keys = decided.holds_all_keys
        self._session.databases = state.databases_with(decided.keyspaces)
        self._session.select(decided.batch.database_number)

    def resume(self) -> None:
        context = self._context
        commit = context.commit  # the connections may not have taken it yet
        self._loop.begin_iteration()
        context.floor, context.is_deciding = self._conditions.floor, True
        is_finished = self._run_slice()
        self._session.frontend.sets.submit()
        if self.needs_commit:
            context.api.dispatch(WaitUntilDurable(context.commit.finish))
        context.floor, context.is_deciding = 0, False
        context.commit = commit
        if not is_finished:
            self._respond(Unfinished(self.resume))

    def route(self, command: Command, arguments: list[bytes]) -> RedisDatabase:
        return self._session.database

    def _execute(self, call: Call) -> bytes | DeferredReply:
        session, arguments = self._session, call.commands[-1]
        if self._holds_all_keys or arguments[0].lower() != b"eval":
            return super()._execute(call)
        declared = set(session.commands[b"eval"].keys_in(arguments))

        def writes_undeclared_key(command: Command, request: list[bytes]) -> bool:
            if command.writes and not declared.issuperset(command.keys_in(request) or [ANY_KEY]):
                self._refusal = UNDECLARED_KEY
            return bool(self._refusal)

        session.script_guard = writes_undeclared_key, UNDECLARED_KEY
        reply = super()._execute(call)
        session.script_guard = None
        return UNFINISHED if self._refusal else reply

    def _watched_by(self, call: Call) -> dict[tuple[RedisDatabase, bytes], bytes]:
        databases = {database.name: database for database in self._session.databases}
        return {
            (databases.get(name, self._session.database), key): version
            for name, key, version in self._watched
        }
