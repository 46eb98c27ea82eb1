"""EVAL, EVALSHA and SCRIPT. Like a transaction, a script is atomic on this node: nothing else runs meanwhile."""

from functools import partial
from typing import NamedTuple

from peernode.protocol.access.rights import Level
from peernode.protocol.limits import VALUE_BYTES_MAX

from ..access.needs import authorize, is_allowed
from ..cluster.slots import check_script_call
from ..globs import compile_glob, literal_prefix
from ..interfaces import DeferredReply, IncrementalWork
from ..lua.process import CHECK_ONLY, CommandCallback
from ..lua.script_cache import Script, killed_error
from ..request_budget import RequestStopped
from ..resp.encoder import EMPTY_ARRAY, OK, ONE, ZERO, CommandError, array, bulk, error, number
from ..resp.numbers import parse_int
from ..session import ALL_KEYS, Command, RedisSession, command_group
from .keys import iter_key_pages

NO_FUNCTIONS = "ERR Redis functions are not supported: send the script with EVAL"
NOT_IN_SCRIPTS = frozenset(
    ("acl", "client", "config", "script", "function", "fcall", "fcall_ro", "wait", "unwatch", "role")
)

BULK_DELETE_SCRIPTS = {
    "72f25f16b4a3a53de2645002c9a47def25846238": False,
    "eaac6478361d266999bbd3fcd4421082f17caa9a": True,
}
"""The fingerprints of two cache library scripts that delete all keys matching a pattern.

They run incrementally in Python, because there may be too many keys for a script's time limit. The value is True if
the script takes the pattern as a key and returns the number of keys deleted.
"""


class ScriptInvocation(NamedTuple):
    """A parsed EVAL or EVALSHA request: the script, its KEYS and ARGV, and whether it may write."""

    script: Script
    keys: list[bytes]
    argv: list[bytes]
    may_write: bool


class ScriptRefused(RequestStopped):
    """A script has failed because one of its commands may not run, for its user or without a decider.

    The argument is the error text.
    """


def parse_invocation(session: RedisSession, arguments: list[bytes]) -> ScriptInvocation:
    """Parse an EVAL or EVALSHA request or its read-only variant, and load or look up the script.

    Raises `CommandError` if the key count is invalid, or if the script is unknown or does not compile.
    """
    command = arguments[0].lower()
    count = parse_int(arguments[2])
    scripts = session.frontend.scripts
    if count > len(arguments) - 3:
        raise CommandError("ERR Number of keys can't be greater than number of args")
    if count < 0:
        raise CommandError("ERR Number of keys can't be negative")
    script = (scripts.find if command.startswith(b"evalsha") else scripts.load)(session.user, arguments[1])
    if script is None:
        raise CommandError("NOSCRIPT No matching script. Please use EVAL.")
    may_write = script.may_write and not command.endswith(b"_ro")
    return ScriptInvocation(script, arguments[3 : 3 + count], arguments[3 + count :], may_write)


def run_with_budget(
    session: RedisSession, invocation: ScriptInvocation, call: CommandCallback, *, writes: bool
) -> bytes:
    """Run a script within the request's time and size limits, and return its reply.

    A script that fails keeps its earlier writes, as in Redis. A script that exceeds a limit or fails with NOPERM
    is rolled back, and `CommandError` is raised.
    """
    execute = execute_as_user if session.is_restricted else execute_script
    try:
        return session.context.budget.run_limited(partial(execute, session, invocation, call), writes=writes)
    except ScriptRefused as refused:
        raise CommandError(str(refused)) from None
    except RequestStopped as stopped:
        raise killed_error(invocation.script.sha, stopped) from None


def execute_as_user(session: RedisSession, invocation: ScriptInvocation, call: CommandCallback) -> bytes:
    """Run a script like `execute_script`, but raise `ScriptRefused` if it fails with NOPERM."""
    try:
        reply = execute_script(session, invocation, call)
    except CommandError as failure:
        if str(failure).startswith("NOPERM "):
            raise ScriptRefused(str(failure)) from None
        raise
    if reply.startswith(b"-NOPERM "):
        raise ScriptRefused(reply[1:-2].decode(errors="surrogateescape"))
    return reply


def execute_script(session: RedisSession, invocation: ScriptInvocation, call: CommandCallback) -> bytes:
    """Run a script in Lua, and return the reply."""
    script, call = invocation.script, partial(call_or_check, session, call)
    reply = session.frontend.scripts.lua.run(
        script.sha, script.text, invocation.keys, invocation.argv, session.protocol, call
    )
    if reason := session.context.budget.reply_size_error(len(reply)):
        raise RequestStopped(reason)
    return reply


def call_or_check(
    session: RedisSession, call: CommandCallback, arguments: list[bytes], protocol: int
) -> bytes:
    """Run a command for a script, or only check the user's grants for `redis.acl_check_cmd`."""
    if protocol != CHECK_ONLY:
        return call(arguments, protocol)
    if not session.is_restricted:
        return ONE
    command = session.commands.get(arguments[0].lower())
    if command is not None and command.subcommands and len(arguments) > 1:
        command = command.subcommands.get(arguments[1].lower())
    try:
        return (
            ONE
            if command and command.matches_arity(len(arguments)) and is_allowed(session, command, arguments)
            else ZERO
        )
    except CommandError as failure:
        return error(str(failure))


def evaluate(session: RedisSession, arguments: list[bytes]) -> bytes | DeferredReply:
    invocation = parse_invocation(session, arguments)
    returns_count = BULK_DELETE_SCRIPTS.get(invocation.script.fingerprint)
    if (
        returns_count is not None
        and invocation.may_write
        and session.database.shard is None
        and (patterns := invocation.keys if returns_count else invocation.argv)
    ):
        session.require("eval", [session.database.need(Level.WRITE, literal_prefix(patterns[0]))])
        return session.run_incrementally(delete_matching(session, patterns[0], returns_count=returns_count))
    before = session.protocol, session.database_number, session.database, session.is_atomic
    try:
        return run_with_budget(
            session, invocation, partial(call_command, session, invocation), writes=invocation.may_write
        )
    finally:
        session.protocol, session.database_number, session.database, session.is_atomic = before


def call_command(
    session: RedisSession, invocation: ScriptInvocation, arguments: list[bytes], protocol: int
) -> bytes:
    """Execute a command that a script issued with `redis.call`, and return the encoded reply or error."""
    session.protocol, session.is_atomic = protocol, True
    try:
        reply = session.run(resolve_script_command(session, invocation, arguments), arguments)
    except CommandError as failure:
        return error(str(failure))
    assert isinstance(reply, bytes), "nothing waits where it is atomic"
    return reply


def resolve_script_command(
    session: RedisSession, invocation: ScriptInvocation, arguments: list[bytes]
) -> Command:
    """Look up the command that a script calls. Raises `CommandError` if the call is invalid or forbidden."""
    if not arguments:
        raise CommandError("ERR Please specify at least one argument for this redis lib call")
    parent = command = session.commands.get(arguments[0].lower())
    if parent is not None and parent.subcommands and len(arguments) > 1:
        command = parent.subcommands.get(arguments[1].lower())
    if parent is None or command is None:
        raise CommandError("ERR Unknown Redis command called from script")
    if not command.matches_arity(len(arguments)):
        raise CommandError("ERR Wrong number of args calling Redis command from script")
    is_connection_command = (
        command.bypasses_multi
        or command.allows_no_auth
        or (command.allows_subscribers and command.name != "ping")
    )
    if is_connection_command or command.may_block or command.run is evaluate or parent.name in NOT_IN_SCRIPTS:
        raise CommandError("ERR This Redis command is not allowed from script")
    if max(map(len, arguments)) > VALUE_BYTES_MAX:
        raise CommandError(session.context.too_large_error)
    if command.writes and not invocation.may_write:
        raise CommandError("ERR Write commands are not allowed from read-only scripts.")
    authorize(session, command, arguments)
    if session.script_guard is not None and session.script_guard[0](command, arguments):
        raise ScriptRefused(session.script_guard[1])
    if (shard := session.database.shard) is not None:
        check_script_call(shard, command, arguments)
    return command


def delete_matching(session: RedisSession, pattern: bytes, *, returns_count: bool) -> IncrementalWork:
    database = session.database
    matches = compile_glob(pattern).fullmatch
    deleted = 0
    for page in iter_key_pages(database, literal_prefix(pattern)):
        deleted += sum(database.delete(entry.key) for entry in page if matches(entry.key))
        yield
    return number(deleted) if returns_count else session.null


def load(session: RedisSession, arguments: list[bytes]) -> bytes:
    return bulk(session.frontend.scripts.load(session.user, arguments[2]).sha)


def exists(session: RedisSession, arguments: list[bytes]) -> bytes:
    return array(
        [ZERO if session.frontend.scripts.find(session.user, sha) is None else ONE for sha in arguments[2:]]
    )


def flush(session: RedisSession, arguments: list[bytes]) -> bytes:
    if len(arguments) > 3 or (len(arguments) == 3 and arguments[2].upper() not in (b"ASYNC", b"SYNC")):
        raise CommandError("ERR SCRIPT FLUSH only support SYNC|ASYNC option")
    session.frontend.scripts.clear(session.user)
    return OK


def kill(_: RedisSession, __: list[bytes]) -> bytes:
    raise CommandError("NOTBUSY No scripts in execution right now.")


def function(_: RedisSession, __: list[bytes]) -> bytes:
    raise CommandError(NO_FUNCTIONS)


COMMANDS = (
    *(
        Command(sha, -3, evaluate, key_count_at=2, indexed=ALL_KEYS)
        for sha in ("eval", "evalsha", "eval_ro", "evalsha_ro")
    ),
    Command("fcall", -3, function),
    Command("fcall_ro", -3, function),
    command_group(
        "function",
        Command("function|load", -3, function),
        Command("function|flush", -2, lambda *_: OK),  # there are no functions to flush
        Command("function|list", -2, lambda *_: EMPTY_ARRAY),
    ),
    command_group(
        "script",
        Command("script|load", 3, load),
        Command("script|exists", -3, exists),
        Command("script|flush", -2, flush),
        Command("script|kill", 2, kill),
    ),
)
