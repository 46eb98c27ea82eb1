"""The commands that a shard's primary, or the decider of conditions, runs for other members.

In addition to the commands with keys, there is SHARD, which clients cannot send. Its subcommands are the steps of
commands that span shards, and reply in MessagePack. Those that return a page take the key after which it starts,
which is empty at first. They continue correctly on another replica if the shard moves.
"""

import msgspec

from peernode.protocol.keyspaces.placement import hash_slot

from ..commands.keys import PAGE_SIZE
from ..commands.table import COMMANDS
from ..database import SCANNED_MAX
from ..globs import compile_glob, literal_prefix
from ..resp.numbers import parse_int
from ..session import Command, RedisSession, command_group
from .slots import PORTABLE_COMMANDS


class Page(msgspec.Struct, frozen=True, array_like=True):
    """The result of one step through a shard's keys. `next` is None after the last step."""

    next: bytes | None
    count: int = 0
    keys: list[bytes] = []


def keys(session: RedisSession, arguments: list[bytes]) -> bytes:
    pattern, after = arguments[2:]
    entries, last = session.database.page(literal_prefix(pattern), after or None, SCANNED_MAX)
    matches = compile_glob(pattern).fullmatch
    return msgspec.msgpack.encode(Page(last, keys=[entry.key for entry in entries if matches(entry.key)]))


def keys_in_slot(session: RedisSession, arguments: list[bytes]) -> bytes:
    slot = parse_int(arguments[2])
    entries, last = session.database.page(b"", arguments[3] or None, SCANNED_MAX)
    return msgspec.msgpack.encode(
        Page(last, keys=[entry.key for entry in entries if hash_slot(entry.key) == slot])
    )


def count(session: RedisSession, arguments: list[bytes]) -> bytes:
    if not arguments[2] and (counts := session.database.key_counts()) is not None:
        return msgspec.msgpack.encode(Page(None, counts[0]))
    entries, last = session.database.page(b"", arguments[2] or None, SCANNED_MAX)
    return msgspec.msgpack.encode(Page(last, len(entries)))


def flush(session: RedisSession, arguments: list[bytes]) -> bytes:
    database = session.database
    unlisted = [] if arguments[2] else list(database.queries.collections.keys_awaiting_repair(database.id))
    entries, last = database.page(b"", arguments[2] or None, PAGE_SIZE)
    for key in (*unlisted, *(entry.key for entry in entries)):
        database.delete(key)
    return msgspec.msgpack.encode(Page(last))


def version(session: RedisSession, arguments: list[bytes]) -> bytes:
    return msgspec.msgpack.encode(session.database.version(arguments[2]))


def versions(session: RedisSession, arguments: list[bytes]) -> bytes:
    return msgspec.msgpack.encode([session.database.version(key) for key in arguments[2:]])


def needs_connection(command: Command) -> bool:
    """Return whether a command concerns the client's connection or node, so that the decider cannot run it."""
    name = command.name.partition("|")[0]
    return name.endswith("subscribe") or name in CONNECTION_COMMANDS


def is_forwardable(command: Command) -> bool:
    """Return whether a command can run without a client's connection."""
    has_keys = bool(command.keys[0] or command.key_count_at) and not command.may_block
    return has_keys or command.name.partition("|")[0] in KEYLESS_COMMANDS


KEYLESS_COMMANDS = PORTABLE_COMMANDS | {"multi", "exec", "scan", "randomkey", "shard"}

CONNECTION_COMMANDS = frozenset(("auth", "client", "config", "hello", "quit", "reset", "script"))

FORWARDED_COMMANDS = dict(COMMANDS)
FORWARDED_COMMANDS[b"shard"] = command_group(
    "shard",
    Command("shard|keys", 4, keys),
    Command("shard|slot", 4, keys_in_slot),
    Command("shard|count", 3, count),
    Command("shard|flush", 3, flush),
    Command("shard|version", 3, version),
    Command("shard|versions", -2, versions),
)
