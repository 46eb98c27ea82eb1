"""Per-client Redis state (database, RESP version, transaction), and the definition of a command.

`RedisSession` and `Command` refer to each other: a command runs on a session, and a session queues commands in a
transaction.
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Protocol

from peernode.protocol.access.rights import Level, Permission
from peernode.protocol.access.rows import DEFAULT_USER
from peernode.protocol.wire.fields import Head

from ...api.access.control import Login
from ...limits import TRANSACTION_BYTES_MAX
from ...runtime.connection_limit import Slot
from ..request_guard import REQUEST_GUARD
from .database import RedisDatabase
from .interfaces import ClientConnection, DeferredReply, IncrementalWork
from .resp.encoder import CommandError, array, bulk, error
from .resp.parser import ARGUMENT_OVERHEAD_BYTES, try_parse_int
from .shared_services import FrontendState

LOGIN_ENDED = "NOPERM the login has ended, because the user has lost a password or a grant; log in again"


class RedisSession:
    """The state of one Redis client.

    Command handlers use `push` to send an unsolicited message, and `defer_reply` to reply later.
    """

    def __init__(
        self,
        frontend: FrontendState,
        connection: ClientConnection,
        client_id: int,
        address: str,
        *,
        sessions: dict[int, RedisSession],
        commands: Mapping[bytes, Command],
        locks: CommandRouter | None,
        is_cluster: bool = False,
        slot: Slot | None = None,
    ) -> None:
        self.frontend = frontend
        self.connection = connection
        self.client_id = client_id
        self.address = address
        self.slot = slot or Slot()
        self.context = frontend.context
        self.sessions = sessions
        """The sessions of all connected clients, by client ID."""
        self.commands = commands
        self.locks = locks
        self.is_cluster = is_cluster
        """Whether the client has connected to the Redis Cluster port."""
        self.is_authenticated = frontend.is_open
        self.login: Login | None = None
        """The user's login, or None for `default`, which needs no grants."""
        self.guard = REQUEST_GUARD.get(self.context.api)
        self.is_on_leaf = self.context.api.node.config.is_leaf
        self.subscriptions: set[tuple[str, bytes]] = set()
        """The client's subscriptions as (kind, name), where the kind is `channel`, `pattern` or `shard`."""
        self.shard_subscriptions = 0
        self.cleanups: dict[Callable[[RedisSession], None], None] = {}
        """The ordered set of functions to call with this session when the client disconnects or sends RESET."""
        self.library = {b"lib-name": b"", b"lib-ver": b""}
        self.replies_to_skip = 0
        """The number of upcoming replies to suppress for CLIENT REPLY SKIP, or -1 to suppress all for CLIENT REPLY
        OFF.
        """
        self.databases = frontend.databases
        self.decided: Head | None = None
        """The last write of the decider when it answered this client, which WAIT must cover."""
        self.script_guard: tuple[Callable[[Command, list[bytes]], bool], str] | None = None
        """A function that returns whether a script must stop at a command, and the error with which it then fails."""
        self.connected_at_s, self.last_command = self.context.now_s, ""
        self.reset()

    def reset(self) -> None:
        """Restore the initial RESP version, client name, database and transaction state, as RESET requires."""
        self.protocol, self.name = 2, b""
        self.select(0)
        self.queue: list[tuple[Command, list[bytes]]] | None = None
        """The commands queued since MULTI, or None outside a transaction."""
        self.queued_database: RedisDatabase | None = None
        """The database that a user's queued SELECT will select. Later commands are checked against it."""
        self.is_atomic = False
        """Whether a transaction or a script is executing, in which case no command may defer its reply."""
        self.transaction_bytes = 0
        """The memory that the queued commands and the watched keys take."""
        self.has_queue_error = False
        """Whether a command was rejected since MULTI, in which case EXEC discards the whole transaction."""
        self.watched: dict[tuple[RedisDatabase, bytes], bytes] = {}

    def select(self, number: int) -> None:
        self.database_number, self.database = number, self.databases[number]

    @property
    def state_bytes(self) -> int:
        """The memory of the names that the client has given itself."""
        return len(self.name) + sum(map(len, self.library.values()))

    @property
    def mode(self) -> str:
        return "cluster" if self.is_cluster else "standalone"

    @property
    def local_address(self) -> str:
        return self.frontend.cluster_address if self.is_cluster else self.frontend.address

    @property
    def user(self) -> str:
        return DEFAULT_USER if self.login is None else self.login.user

    @property
    def is_restricted(self) -> bool:
        """Whether `require` must check each command, because the client is a user or this node is a leaf."""
        return self.login is not None or self.is_on_leaf

    @property
    def has_login_ended(self) -> bool:
        return self.login is not None and bool(self.login.end_reason)

    def require(self, command_name: str, needs: Iterable[Permission] | None) -> None:
        """Raise NOPERM, and write it to the audit log, if the user lacks one of `needs` or if that is None.

        A leaf also refuses the keys that it does not hold, with NOPERM, or with LOADING if they are on their way.
        """
        if refusal := self.guard.check(self.login, command_name, needs):
            code = "LOADING" if refusal.retryable else "NOPERM"
            raise CommandError(
                LOGIN_ENDED if self.has_login_ended else f"{code} {refusal.message} ({refusal.hint})"
            )

    def may_read(self, database: RedisDatabase, prefix: bytes) -> bool:
        return self.login is None or self.login.rights.allows(database.need(Level.READ, prefix))

    def check_sees_changes(self, feature: str) -> None:
        """Raise `CommandError` if the client's keys can change on other members without this node's knowledge."""
        if not self.is_cluster and self.database.is_sharded:
            raise CommandError(
                f"ERR {feature} cannot be used with a sharded database on this port, because this node does not "
                "see every write; connect to the port of --redis-cluster"
            )

    def add_cleanup(self, cleanup: Callable[[RedisSession], None]) -> None:
        """Call `cleanup` once with this session when the client disconnects or sends RESET."""
        self.cleanups[cleanup] = None

    def run_cleanups(self) -> None:
        cleanups, self.cleanups = self.cleanups, {}
        for cleanup in cleanups:
            cleanup(self)

    def leave_transaction(self) -> None:
        self.queue = None
        self.has_queue_error = False
        self.transaction_bytes = 0
        self.queued_database = None
        self.watched.clear()

    def reserve(self, arguments: list[bytes]) -> None:
        """Charge `arguments` to the transaction's memory limit. Raises `CommandError` if they exceed it."""
        size = self.transaction_bytes + sum(map(len, arguments)) + ARGUMENT_OVERHEAD_BYTES * len(arguments)
        if size > TRANSACTION_BYTES_MAX:
            raise CommandError(
                f"ERR a transaction can have at most {TRANSACTION_BYTES_MAX >> 20} MiB; split it"
            )
        self.transaction_bytes = size

    def push(self, message: bytes) -> None:
        """Send the client an unsolicited message, after all replies that are already queued."""
        self.connection.push(message)

    def push_after_reply(self, message: bytes) -> None:
        """Send an unsolicited message. If a request of this client is executing, its reply goes first."""
        self.connection.push_after_reply(message)

    def defer_reply(self) -> DeferredReply:
        """Create a `DeferredReply` for a command handler to return, and to complete later with `send`."""
        return self.connection.defer_reply()

    def run_incrementally(self, work: IncrementalWork) -> bytes | DeferredReply:
        """Run a long command in time slices, between which other clients are served.

        Inside a transaction or a script, run the command to completion instead.
        """
        if not self.is_atomic:
            return self.connection.run_slice(work if self.login is None else self._while_logged_in(work))
        while True:
            self.context.budget.checkpoint()
            try:
                next(work)
            except StopIteration as done:
                return bytes(done.value)

    def _while_logged_in(self, work: IncrementalWork) -> IncrementalWork:
        while not self.has_login_ended:
            try:
                yield next(work)
            except StopIteration as done:
                return bytes(done.value)
        raise CommandError(LOGIN_ENDED)

    def suppress_reply(self, reply: bytes | DeferredReply) -> bool:
        """Count a request against CLIENT REPLY OFF or SKIP, and return whether its reply must be dropped.

        Subscription confirmations are push messages, so they are always sent.
        """
        self.replies_to_skip -= self.replies_to_skip > 0
        is_push = (
            self.last_command.endswith("subscribe") and isinstance(reply, bytes) and reply[:1] in (b"*", b">")
        )
        return not is_push

    def run(self, command: Command, arguments: list[bytes]) -> bytes | DeferredReply:
        """Run a validated and authorized command and return its reply, which may be an encoded error.

        Inside `RequestBudget.run_limited`, raises `RequestStopped` if a limit is exceeded.
        """
        assert command.run is not None
        frontend, context = self.frontend, self.context
        context.budget.reply_bytes = 0
        if frontend.changes.observes_commands:
            frontend.changes.clear_row_writes()
        context.counts.calls[command.name] += 1
        context.counted_key = b"" if command.keys[0] and not command.writes else None
        is_in_script = context.may_write
        context.may_write = is_in_script or command.writes or command.name in ("eval", "evalsha")
        try:
            locks = self.locks
            reply = (locks and locks.run(self, command, arguments)) or command.run(self, arguments)
            if command.keys[0] and not command.writes and isinstance(reply, bytes):
                context.budget.check_reply(len(reply))
        except CommandError as failure:
            context.counts.failed_calls[command.name] += 1
            return error(str(failure))
        finally:
            context.counted_key, context.may_write = None, is_in_script
        if frontend.changes.observes_commands:
            with suppress(
                CommandError
            ):  # a command on a lock succeeds even if the database cannot be used here
                frontend.changes.after_command(self, command, arguments)
        return reply

    # Replies whose encoding differs between RESP2 and RESP3

    @property
    def null(self) -> bytes:
        return b"$-1\r\n" if self.protocol == 2 else b"_\r\n"

    @property
    def null_array(self) -> bytes:
        return b"*-1\r\n" if self.protocol == 2 else b"_\r\n"

    def bulk_or_null(self, value: bytes | None) -> bytes:
        """Encode `value` as a bulk string, or None as null.

        Raises `CommandError` if the values of the current command add up to too large a reply.
        """
        if value is None:
            return self.null
        self.context.budget.add_reply_bytes(len(value))
        return bulk(value)

    def encode_verbatim(self, text: str) -> bytes:
        """Encode human-readable text: as a verbatim string in RESP3, or as a bulk string in RESP2."""
        value = text.encode()
        return bulk(value) if self.protocol == 2 else b"=%d\r\ntxt:%b\r\n" % (len(value) + 4, value)

    def encode_map(self, items: dict[bytes, bytes]) -> bytes:
        """Combine encoded keys and values into a RESP3 map, or into a flat array of pairs in RESP2."""
        if self.protocol == 2:
            return array([part for item in items.items() for part in item])
        return b"%%%d\r\n%b" % (len(items), b"".join(part for item in items.items() for part in item))

    def encode_push(self, items: list[bytes]) -> bytes:
        """Encode an unsolicited message: as a push in RESP3, or as an array in RESP2."""
        message = array(items)
        return message if self.protocol == 2 else b">" + message[1:]


CommandHandler = Callable[[RedisSession, list[bytes]], bytes | DeferredReply]
"""A function that executes a request and returns the encoded or deferred reply.

The request's first argument is the command name. It raises `CommandError` to reply with an error.
"""


# Values of `Command.indexed`. The source keys are those after the destination of a STORE command.
ALL_KEYS = slice(None)
FIRST_KEY = slice(1)
SOURCE_KEYS = slice(1, None)


@dataclass(frozen=True, slots=True)
class Command:
    """The definition of a Redis command.

    `arity` is the number of arguments, including the command name. An arity of -n means at least n arguments.
    """

    name: str
    arity: int
    run: CommandHandler | None = None
    keys: tuple[int, int, int] = (0, 0, 0)
    """The positions of the key arguments as (first, last, step), in the format of COMMAND INFO."""
    key_count_at: int = 0
    """The position of the `numkeys` argument, which gives the number of keys that follow it, or 0
    if there is none.
    """
    writes: bool = False
    events: tuple[str, ...] = ()
    """The keyspace event for each key argument, as class letter and name, such as `h hset`.

    Empty if the event can be derived from the written entry.
    """
    indexed: slice | None = None
    """The keys whose in-memory member index the command needs, as a slice of the result of `keys_in`.

    See collections/index_preload.py.
    """
    as_write: Callable[[RedisSession, list[bytes]], tuple[bytes, int] | None] | None = None
    """Returns (value, expiry time or 0) if a request only stores a string under its key and replies OK, else None.

    Such requests are batched (see set_buffer.py). The function has no side effects, and may raise `CommandError`.
    """
    summary: str = ""
    allows_no_auth: bool = False
    """Whether the command is allowed before the client has authenticated."""
    allows_subscribers: bool = False
    """Whether a RESP2 client may send the command while it has pub/sub subscriptions."""
    bypasses_multi: bool = False
    """Whether the command runs immediately inside MULTI instead of being queued."""
    may_block: bool = False
    """Whether the command is rejected inside MULTI and scripts because it may return a `DeferredReply`."""
    unsupported_error: str = ""
    """For an unsupported command, the error returned on an attempt to queue it in MULTI. Empty for supported
    commands.
    """
    subcommands: Mapping[bytes, Command] = field(default_factory=dict)
    """The subcommands by lowercase name, such as `get`. A subcommand's own `name` has the form `config|get`."""

    def matches_arity(self, count: int) -> bool:
        """Return whether the command accepts `count` arguments, including the command name."""
        return count == self.arity if self.arity > 0 else count >= -self.arity

    def keys_in(self, arguments: list[bytes]) -> list[bytes]:
        """Return the arguments of a request that are keys."""
        (first, last, step), at = self.keys, self.key_count_at
        fixed = arguments[first : (last if last >= 0 else len(arguments) + last) + 1 : step] if first else []
        return fixed + arguments[at + 1 : at + 1 + max(0, try_parse_int(arguments[at]) or 0)] if at else fixed


def command_group(name: str, *subcommands: Command, summary: str = "") -> Command:
    """Build a command, such as CONFIG, that has only subcommands and no handler of its own."""
    return Command(
        name,
        -2,
        subcommands={subcommand.name.partition("|")[2].encode(): subcommand for subcommand in subcommands},
        summary=summary,
    )


class CommandRouter(Protocol):
    """Handles some requests in place of their command's own handler. Implemented by `LockRouter`."""

    def run(
        self, session: RedisSession, command: Command, arguments: list[bytes]
    ) -> DeferredReply | None: ...
    def has_lock(self, keys: list[bytes]) -> bool: ...
