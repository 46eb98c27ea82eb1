"""Connection management commands: PING, ECHO, AUTH, HELLO, ACL WHOAMI, SELECT, QUIT, RESET and CLIENT."""

from collections.abc import Callable
from dataclasses import replace

from peernode.protocol.access.rows import DEFAULT_USER

from ..access.login import audit_missing_login, authenticate, log_out
from ..resp.encoder import (
    OK,
    PONG,
    REDIS_VERSION,
    SYNTAX_ERROR,
    ZERO,
    CommandError,
    array,
    bulk,
    excerpt,
    number,
    simple,
)
from ..resp.numbers import parse_int, parse_int32
from ..resp.parser import try_parse_int
from ..session import Command, RedisSession
from .keys import DB_OUT_OF_RANGE
from .unsupported import NO_ADMINISTRATION, unsupported_command

PROTOCOL_MIN, PROTOCOL_MAX = 2, 3
NO_AUTH = (
    "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> "
    "<pass> option can be used to authenticate the client and select the RESP protocol version at the same time"
)
BAD_NAME = "ERR Client names cannot contain spaces, newlines or special characters."


def ping(session: RedisSession, arguments: list[bytes]) -> bytes:
    if len(arguments) > 2:
        raise CommandError("ERR wrong number of arguments for 'ping' command")
    if session.subscriptions and session.protocol == 2:
        return array([bulk(b"pong"), bulk(arguments[1] if len(arguments) == 2 else b"")])
    return PONG if len(arguments) == 1 else bulk(arguments[1])


def echo(_: RedisSession, arguments: list[bytes]) -> bytes:
    return bulk(arguments[1])


def auth(session: RedisSession, arguments: list[bytes]) -> bytes:
    if len(arguments) > 3:
        raise CommandError(SYNTAX_ERROR)
    authenticate(session, arguments[1] if len(arguments) == 3 else None, arguments[-1])
    return OK


def whoami(session: RedisSession, _: list[bytes]) -> bytes:
    return bulk(session.user.encode())


def hello(session: RedisSession, arguments: list[bytes]) -> bytes:
    protocol = session.protocol
    if len(arguments) > 1:
        version = try_parse_int(arguments[1])
        if version is None:
            raise CommandError("ERR Protocol version is not an integer or out of range")
        if not PROTOCOL_MIN <= version <= PROTOCOL_MAX:
            raise CommandError("NOPROTO unsupported protocol version")
        protocol = version
    name: bytes | None = None
    options = arguments[2:]
    while options:
        session.context.budget.checkpoint()
        option = options[0].upper()
        if option == b"AUTH" and len(options) >= 3:
            authenticate(session, options[1], options[2])
            del options[:3]
        elif option == b"SETNAME" and len(options) >= 2:
            name = validate_name(options[1])
            del options[:2]
        else:
            raise CommandError(f"ERR Syntax error in HELLO option '{excerpt(options[0])}'")
    if not session.is_authenticated:
        audit_missing_login(session)
        raise CommandError(NO_AUTH)
    session.protocol = protocol
    if name is not None:
        session.name = name
        session.connection.count_memory()
    return session.encode_map(
        {
            bulk(b"server"): bulk(b"redis"),
            bulk(b"version"): bulk(REDIS_VERSION),
            bulk(b"proto"): number(session.protocol),
            bulk(b"id"): number(session.client_id),
            bulk(b"mode"): bulk(session.mode.encode()),
            bulk(b"role"): bulk(b"master"),
            bulk(b"modules"): array([]),
        }
    )


def select(session: RedisSession, arguments: list[bytes]) -> bytes:
    database_number = parse_int32(arguments[1])
    if session.is_cluster and database_number:
        raise CommandError("ERR SELECT is not allowed in cluster mode")
    if not session.frontend.has_database(database_number):
        raise CommandError(DB_OUT_OF_RANGE)
    session.select(database_number)
    return OK


def quit_(session: RedisSession, _: list[bytes]) -> bytes:
    session.connection.close_after_flush()
    return OK


def reset(session: RedisSession, _: list[bytes]) -> bytes:
    session.leave_transaction()
    session.run_cleanups()
    session.reset()
    # Ends REPLY OFF, but a preceding SKIP still applies.
    session.replies_to_skip = max(0, session.replies_to_skip)
    log_out(session)
    return simple("RESET")


def validate_name(name: bytes, error_message: str = BAD_NAME) -> bytes:
    """Return `name`, or raise `CommandError` unless it is printable ASCII without spaces.

    Spaces would make the output of CLIENT LIST impossible to parse.
    """
    if any(not 33 <= char <= 126 for char in name):
        raise CommandError(error_message)
    return name


def client_id(session: RedisSession, _: list[bytes]) -> bytes:
    return number(session.client_id)


def client_getname(session: RedisSession, _: list[bytes]) -> bytes:
    return session.bulk_or_null(session.name or None)


def client_setname(session: RedisSession, arguments: list[bytes]) -> bytes:
    session.name = validate_name(arguments[2])
    session.connection.count_memory()
    return OK


def client_setinfo(session: RedisSession, arguments: list[bytes]) -> bytes:
    attribute = arguments[2].lower()
    if attribute not in session.library:
        raise CommandError(f"ERR Unrecognized option '{excerpt(arguments[2])}'")
    text = f"ERR {attribute.decode()} cannot contain spaces, newlines or special characters."
    session.library[attribute] = validate_name(arguments[3], text)
    session.connection.count_memory()
    return OK


def client_info(session: RedisSession, _: list[bytes]) -> bytes:
    return session.encode_verbatim(describe_client(session))


def is_pubsub_type(kind: bytes) -> bool | None:
    """Return True for the client type `pubsub`, and False for `normal`.

    Returns None for the replication types, which no client of this server has. Raises `CommandError` for an unknown
    type.
    """
    kinds = {b"normal": False, b"pubsub": True, b"master": None, b"replica": None, b"slave": None}
    if kind.lower() not in kinds:
        raise CommandError(f"ERR Unknown client type '{excerpt(kind)}'")
    return kinds[kind.lower()]


def visible_sessions(session: RedisSession) -> list[RedisSession]:
    """Return the clients that a client may list and disconnect: all for `default`, and their own for a user."""
    return [
        redis_session
        for redis_session in session.sessions.values()
        if session.login is None or redis_session.user == session.user
    ]


def client_list(session: RedisSession, arguments: list[bytes]) -> bytes:
    options, sessions = arguments[2:], visible_sessions(session)
    listed = list(sessions)
    if options and options[0].upper() == b"TYPE" and len(options) == 2:
        listed = [other for other in sessions if bool(other.subscriptions) is is_pubsub_type(options[1])]
    elif options and options[0].upper() == b"ID" and len(options) > 1:
        client_ids = {try_parse_int(text) for text in options[1:]}
        if None in client_ids:
            raise CommandError("ERR Invalid client ID")
        listed = [other for other in sessions if other.client_id in client_ids]
    elif options:
        raise CommandError(SYNTAX_ERROR)
    session.context.budget.check_reply(
        sum(len(other.name) + sum(map(len, other.library.values())) for other in listed)
    )
    return session.encode_verbatim("".join(map(describe_client, listed)))


def describe_client(session: RedisSession) -> str:
    """Return the line that describes a client in CLIENT LIST and CLIENT INFO."""
    kinds = [kind for kind, _ in session.subscriptions]
    fields = {
        "id": session.client_id,
        "addr": session.address,
        "laddr": session.local_address,
        "fd": 0,
        "name": session.name.decode(),
        "age": round(session.context.now_s - session.connected_at_s),
        "idle": 0,
        "flags": "P" if kinds else "x" if session.queue is not None else "N",
        "db": session.database_number,
        "sub": kinds.count("channel"),
        "psub": kinds.count("pattern"),
        "ssub": session.shard_subscriptions,
        "multi": -1 if session.queue is None else len(session.queue),
        "qbuf": session.connection.parser.buffer_bytes,
        "qbuf-free": 0,
        "argv-mem": 0,
        "multi-mem": 0,
        "rbs": 0,
        "rbp": 0,
        "obl": session.connection.unsent_bytes,
        "oll": 0,
        "omem": 0,
        "tot-mem": session.connection.parser.buffer_bytes + session.connection.unsent_bytes,
        "events": "r",
        "cmd": session.last_command,
        "user": session.user,
        "redir": -1,
        "resp": session.protocol,
        "lib-name": session.library[b"lib-name"].decode(),
        "lib-ver": session.library[b"lib-ver"].decode(),
    }
    return " ".join(f"{name}={value}" for name, value in fields.items()) + "\n"


def client_kill(session: RedisSession, arguments: list[bytes]) -> bytes:
    """Handle CLIENT KILL: disconnect the clients selected by an address or by filters.

    The supported filters are ID, ADDR, LADDR, USER, MAXAGE, TYPE and SKIPME.
    """
    candidates = visible_sessions(session)
    if len(arguments) == 3:
        targets = [other for other in candidates if other.address.encode() == arguments[2]]
        if not targets:
            raise CommandError("ERR No such client")
        _kill(targets, session)
        return OK
    filters = arguments[2:]
    if len(filters) % 2:
        raise CommandError(SYNTAX_ERROR)
    skip_caller = True
    for option, value in zip(map(bytes.upper, filters[::2]), filters[1::2], strict=True):
        session.context.budget.checkpoint()
        if option == b"SKIPME" and value.lower() in (b"yes", b"no"):
            skip_caller = value.lower() == b"yes"
        else:
            candidates = list(filter(_client_filter(session, option, value), candidates))
    targets = [client for client in candidates if client is not session or not skip_caller]
    _kill(targets, session)
    return number(len(targets))


def _client_filter(session: RedisSession, option: bytes, value: bytes) -> Callable[[RedisSession], bool]:
    """Return the test for the clients that one filter of CLIENT KILL selects."""
    match option:
        case b"ID":
            target_id = try_parse_int(value)
            if target_id is None or target_id < 1:
                raise CommandError("ERR client-id should be greater than 0")
            return lambda client: client.client_id == target_id
        case b"ADDR":
            return lambda client: client.address.encode() == value
        case b"LADDR":
            is_own_address = value == session.local_address.encode()
            return lambda _: is_own_address
        case b"USER":
            user = _parse_user(session, value)
            return lambda client: client.user == user
        case b"MAXAGE":
            since_s = session.context.now_s - parse_int(value)
            return lambda client: client.connected_at_s <= since_s
        case b"TYPE":
            return lambda client: bool(client.subscriptions) is is_pubsub_type(value)
        case _:
            raise CommandError(SYNTAX_ERROR)


def _parse_user(session: RedisSession, text: bytes) -> str:
    """Return a user name. Only `default` gets an error for an unknown name, which reveals the users that exist."""
    name = text.decode(errors="replace")
    if session.login is None and name != DEFAULT_USER and session.context.api.node.users.user(name) is None:
        raise CommandError(f"ERR No such user '{excerpt(text)}'")
    return name


def _kill(targets: list[RedisSession], caller: RedisSession) -> None:
    for target in targets:
        if target is caller:
            target.connection.close_after_flush()
        else:
            target.connection.close()


def client_reply(session: RedisSession, arguments: list[bytes]) -> bytes:
    modes = {b"ON": 0, b"OFF": -1, b"SKIP": 2}
    if arguments[2].upper() not in modes:
        raise CommandError(SYNTAX_ERROR)
    if session.replies_to_skip >= 0 or arguments[2].upper() == b"ON":  # SKIP does not end OFF
        session.replies_to_skip = modes[arguments[2].upper()]
    return OK


def ignore_switch(_: RedisSession, arguments: list[bytes]) -> bytes:
    """Accept ON or OFF for CLIENT NO-EVICT and CLIENT NO-TOUCH, which have no effect in peernode."""
    if arguments[2].lower() not in (b"on", b"off"):
        raise CommandError(SYNTAX_ERROR)
    return OK


def client_unblock(session: RedisSession, arguments: list[bytes]) -> bytes:
    if arguments[3:] and arguments[3].upper() not in (b"TIMEOUT", b"ERROR"):
        raise CommandError("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")
    parse_int(arguments[2])
    return ZERO


COMMANDS = (
    Command("ping", -1, ping, allows_subscribers=True),
    Command("echo", 2, echo),
    Command("auth", -2, auth, allows_no_auth=True),
    Command("hello", -1, hello, allows_no_auth=True),
    replace(
        unsupported_command("acl", NO_ADMINISTRATION),
        subcommands={b"whoami": Command("acl|whoami", 2, whoami)},
    ),
    Command("select", 2, select),
    Command("quit", -1, quit_, allows_no_auth=True, allows_subscribers=True, bypasses_multi=True),
    Command("reset", 1, reset, allows_no_auth=True, allows_subscribers=True, bypasses_multi=True),
)

CLIENT_SUBCOMMANDS = (
    Command("client|id", 2, client_id),
    Command("client|getname", 2, client_getname),
    Command("client|setname", 3, client_setname),
    Command("client|setinfo", 4, client_setinfo),
    Command("client|info", 2, client_info),
    Command("client|list", -2, client_list),
    Command("client|kill", -3, client_kill),
    Command("client|reply", 3, client_reply),
    Command("client|no-evict", 3, ignore_switch),
    Command("client|no-touch", 3, ignore_switch),
    Command("client|unblock", -3, client_unblock),
)
