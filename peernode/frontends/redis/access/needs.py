"""The permissions that each Redis command needs.

A command with key arguments needs those keys: for writing if it writes, and otherwise for reading. `NEEDS` lists the
exceptions, and all commands without keys. Any other command is refused to users.

`authorize` is called wherever a command is accepted: from a client, from a script, or from another member. That is
before the command is routed or queued, so a refusal inside MULTI discards the whole transaction.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from peernode.protocol.access.rights import Level, Permission, Scope

from ....api.access.reserved_topics import KEYSPACE_EVENTS, NOTIFICATIONS, notification_needs
from ....features.locks import methods as lock
from ..database import RedisDatabase
from ..globs import literal_prefix
from ..resp.parser import try_parse_int
from ..session import Command, RedisSession
from ..shared_services import DATABASE_COUNT
from ..topics import CHANNEL, PREFIXES, SHARD
from ..tracking import INVALIDATION_CHANNEL

Needs = Iterable[Permission]

READ = Level.READ
WRITE = Level.WRITE
ADMIN = Level.ADMIN
SCRIPTS = Permission(WRITE, Scope.SCRIPTS)
TOPIC_PREFIXES = {kind: prefix.encode() for prefix, kind in PREFIXES.items()}
NOTIFICATION_PREFIXES = {
    b"%b%d__:" % (kind, number): number for kind in NOTIFICATIONS for number in range(DATABASE_COUNT)
}
"""The database number for each prefix of the channels that carry keyspace notifications."""

SCRIPT_CALL = re.compile(rb"redis\.p?call\b(?: ?\(\s*[\"'](\w+)[\"'])?")
"""Matches a script's call of a command, and captures the command's name if it is a literal."""

MANY_ARGUMENTS = 1000
"""While it checks a command with more arguments than this, the node sends keepalives to its peers."""


class CommandRequest(NamedTuple):
    """A command with its arguments, and the database that is selected when it runs."""

    session: RedisSession
    command: Command
    arguments: list[bytes]
    database: RedisDatabase


def authorize(session: RedisSession, command: Command, arguments: list[bytes]) -> None:
    """Raise `CommandError` unless the session's user may run a command, whose arity must be valid."""
    if not session.is_restricted:
        return
    is_queued = session.queue is not None and not command.bypasses_multi
    database = (is_queued and session.queued_database) or session.database
    needs = needs_of(CommandRequest(session, command, arguments, database))
    if needs is not None and len(arguments) > MANY_ARGUMENTS:
        needs = _with_keepalives(session, needs)
    session.require(command.name, needs)
    if is_queued and command.name == "select" and not session.is_cluster:
        session.queued_database = _database_at(session, arguments[1]) or database


def is_allowed(session: RedisSession, command: Command, arguments: list[bytes]) -> bool:
    """Return whether `authorize` would accept a command outside a transaction, without auditing a refusal."""
    if not session.is_restricted:
        return True
    request = CommandRequest(session, command, arguments, session.database)
    return session.guard.allows(session.login, command.name, needs_of(request))


def needs_of(request: CommandRequest) -> Needs | None:
    """Return the permissions that a request needs, or None if its command declares none."""
    command = request.command
    if (declared := NEEDS.get(command.name)) is not None:
        return declared(request)
    if command.keys[0] or command.key_count_at:
        return _keys(request, WRITE if command.writes else READ)
    return () if command.unsupported_error else None


def lock_name(session: RedisSession, key: bytes) -> bytes:
    """Return the name of the cluster lock for a key of `--redis-locks` in the selected database."""
    return b"%d/%b" % (session.database_number, key) if session.database_number else key


def _with_keepalives(session: RedisSession, needs: Needs) -> Needs:
    for need in needs:
        session.context.budget.keep_alive()
        yield need


def _database_at(session: RedisSession, text: bytes) -> RedisDatabase | None:
    """Return the database with this number, or None if the command will fail because there is none."""
    number, frontend = try_parse_int(text), session.frontend
    if number == session.database_number:
        return session.database  # the member that holds a shard may map the number to another keyspace
    return session.databases[number] if number is not None and frontend.has_database(number) else None


def _option_values(options: list[bytes], name: bytes, *others: bytes) -> Iterator[bytes]:
    """Yield each value of the option `name`. `others` are the other options that take a value."""
    remaining = iter(options)
    for option in map(bytes.upper, remaining):
        if option in (name, *others) and (value := next(remaining, None)) is not None and option == name:
            yield value


# Keys


def _keys(request: CommandRequest, level: Level, part: slice = slice(None)) -> Needs:
    session, whole = request.session, request.database.need(level)
    for key in request.command.keys_in(request.arguments)[part]:
        is_lock = session.locks is not None and session.locks.has_lock([key])
        yield _lock(session, level, key) if is_lock else replace(whole, prefix=key)


def _lock(session: RedisSession, level: Level, key: bytes) -> Permission:
    return Permission(level, Scope.KEYS, lock.KEYSPACE, lock_name(session, key))


def _store(request: CommandRequest) -> Needs:
    yield from _keys(request, WRITE, slice(1))
    yield from _keys(request, READ, slice(1, None))


def _copy(request: CommandRequest) -> Needs:
    _, source, target, *options = request.arguments
    databases = [_database_at(request.session, value) for value in _option_values(options, b"DB")]
    yield request.database.need(READ, source)
    yield from (
        database.need(WRITE, target)
        for database in databases[-1:] or [request.database]
        if database is not None
    )


def _move(request: CommandRequest) -> Needs:
    _, key, number = request.arguments
    databases = request.database, _database_at(request.session, number)
    return [database.need(WRITE, key) for database in databases if database is not None]


def _matching_keys(request: CommandRequest, pattern: bytes) -> Needs:
    return [request.database.need(READ, literal_prefix(pattern))]


def _scan(request: CommandRequest) -> Needs:
    *_, pattern = b"*", *_option_values(request.arguments[2:], b"MATCH", b"COUNT", b"TYPE")
    return _matching_keys(request, pattern)


def _tracking(request: CommandRequest) -> Needs:
    prefixes = _option_values(request.arguments[3:], b"PREFIX", b"REDIRECT")
    return (request.database.need(READ, prefix) for prefix in prefixes)


def _script(request: CommandRequest) -> Needs:
    """Each command that the script calls is checked as well.

    Reading the declared keys is enough to start. A user who lacks even that is told the level that the script uses.
    """
    yield SCRIPTS
    login = request.session.login
    for need in _keys(request, READ):
        is_missing = login is not None and not login.rights.allows(need)
        yield replace(need, level=WRITE) if is_missing and not _only_reads(request) else need


def _only_reads(request: CommandRequest) -> bool:
    """Return whether a script evidently writes nothing."""
    session = request.session
    name = request.command.name
    text = request.arguments[1]
    if name.endswith("_ro"):
        return True
    if name == "evalsha":
        if (script := session.frontend.scripts.find(session.user, text)) is None:
            return False
        text = script.text
    called = [session.commands.get(name.lower()) for name in set(SCRIPT_CALL.findall(text))]
    return all(command is not None and not command.writes for command in called)


# Channels


def _topic(level: Level, kind: str, channel: bytes) -> Permission:
    return Permission(level, Scope.TOPICS, prefix=TOPIC_PREFIXES[kind] + channel)


def _notified_keys(request: CommandRequest, level: Level, channel: bytes) -> Permission | None:
    """Return a permission for the keys that a channel reports on, or None if it is an ordinary channel."""
    head, colon, key = channel.partition(b":")
    if (number := NOTIFICATION_PREFIXES.get(head + colon)) is None:
        return None
    database = request.session.databases[number]
    return database.need(level, key if head.startswith(KEYSPACE_EVENTS) else b"")


def _channels(request: CommandRequest, start: int) -> Needs:
    for channel in request.arguments[start:]:
        if channel != INVALIDATION_CHANNEL:
            yield _notified_keys(request, READ, channel) or _topic(READ, CHANNEL, channel)


def _patterns(request: CommandRequest, start: int) -> Needs:
    for prefix in dict.fromkeys(map(literal_prefix, request.arguments[start:] or [b"*"])):
        if (need := _notified_keys(request, READ, prefix)) is not None:
            yield need
            continue
        numbers = {number for known, number in NOTIFICATION_PREFIXES.items() if known.startswith(prefix)}
        if not (numbers and prefix.startswith(NOTIFICATIONS)):
            yield _topic(READ, CHANNEL, prefix)
        yield from (request.session.databases[number].need(READ) for number in sorted(numbers))


def _shard_channels(request: CommandRequest, start: int) -> Needs:
    return (_topic(READ, SHARD, argument) for argument in request.arguments[start:])


def _shard_patterns(request: CommandRequest) -> Needs:
    return (_topic(READ, SHARD, literal_prefix(argument)) for argument in request.arguments[2:] or [b"*"])


def _publish(request: CommandRequest) -> Needs:
    channel = request.arguments[1]
    return [
        _topic(WRITE, CHANNEL, channel),
        *notification_needs(channel, partial(_notified_keys, request, WRITE)),
    ]


UNRESTRICTED = """
    ping echo auth hello select quit reset acl|whoami multi exec discard unwatch wait
    unsubscribe punsubscribe sunsubscribe info time role config|get readonly readwrite asking
    command command|count command|info command|docs command|list command|getkeys
    client|id client|getname client|setname client|setinfo client|info client|list client|kill client|reply
    client|no-evict client|no-touch client|unblock client|caching client|trackinginfo client|getredir
    slowlog|get slowlog|len slowlog|reset latency|latest latency|history latency|reset
    cluster|slots cluster|shards cluster|nodes cluster|info cluster|keyslot cluster|myid cluster|myshardid
    cluster|replicas cluster|slaves cluster|help
"""
"""The commands that concern only the user's own connections, or that clients need in order to connect."""

ADMIN_NEEDS: dict[str, Callable[[CommandRequest], Needs]] = {
    "config|set": lambda request: [request.database.need(ADMIN)],
    "config|resetstat": lambda _: [Permission(ADMIN, Scope.STATUS)],
}
"""The commands that need the level `admin`. audit.py logs each successful call."""

_NEEDS_BY_NAMES: dict[str, Callable[[CommandRequest], Needs]] = {
    UNRESTRICTED: lambda _: (),
    **ADMIN_NEEDS,
    "sunionstore sinterstore sdiffstore zunionstore zinterstore zdiffstore zrangestore": _store,
    "copy": _copy,
    "move": _move,
    "scan": _scan,
    "keys": lambda request: _matching_keys(request, request.arguments[1]),
    "shard|keys": lambda request: _matching_keys(request, request.arguments[2]),
    "shard|version": lambda request: [request.database.need(READ, request.arguments[2])],
    "shard|versions": lambda request: [request.database.need(READ, key) for key in request.arguments[2:]],
    "dbsize randomkey shard|count": lambda request: [request.database.need(READ)],
    "cluster|countkeysinslot cluster|getkeysinslot shard|slot": lambda request: [request.database.need(READ)],
    "flushdb shard|flush": lambda request: [request.database.need(WRITE)],
    "flushall": lambda request: [database.need(WRITE) for database in request.session.databases],
    "client|tracking": _tracking,
    "peernode|fence": lambda request: [_lock(request.session, READ, request.arguments[2])],
    "eval evalsha eval_ro evalsha_ro": _script,
    "script|load script|exists script|flush script|kill": lambda _: [SCRIPTS],
    "fcall fcall_ro function|load function|flush function|list": lambda _: [SCRIPTS],
    "subscribe": partial(_channels, start=1),
    "psubscribe": partial(_patterns, start=1),
    "ssubscribe": partial(_shard_channels, start=1),
    "publish": _publish,
    "spublish": lambda request: [_topic(WRITE, SHARD, request.arguments[1])],
    "pubsub|channels": partial(_patterns, start=2),
    "pubsub|numsub": partial(_channels, start=2),
    "pubsub|numpat": lambda _: [_topic(READ, CHANNEL, b"")],
    "pubsub|shardchannels": _shard_patterns,
    "pubsub|shardnumsub": partial(_shard_channels, start=2),
}
NEEDS = {name: needs for names, needs in _NEEDS_BY_NAMES.items() for name in names.split()}
