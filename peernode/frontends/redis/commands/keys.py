"""Commands on keys of any type."""

from collections import deque
from collections.abc import Iterator
from itertools import chain
from random import Random

from peernode.protocol.core.rows import Entry

from ....limits import ENTRY_OVERHEAD_BYTES
from ..collections.collection import CollectionView, prepare_copy
from ..database import RedisDatabase, collection_kind, type_name
from ..globs import compile_glob, literal_prefix
from ..interfaces import DeferredReply, IncrementalWork
from ..request_budget import RequestStopped
from ..resp.encoder import OK, ONE, SYNTAX_ERROR, ZERO, CommandError, array, bulk, number, simple
from ..resp.numbers import parse_int, parse_int32
from ..resp.parser import try_parse_int
from ..scan_cursors import parse_cursor
from ..session import FIRST_KEY, Command, RedisSession, command_group

PAGE_SIZE = 100
"""The number of keys that an incremental command such as KEYS lists in one step.

Other clients are served between steps.
"""
DELETE_PAGE_SIZE = 100
"""The number of keys that FLUSHDB and FLUSHALL delete in one step, as one batch."""
SCAN_COUNT = 10
"""The default COUNT of SCAN."""
EMBEDDED_BYTES_MAX = 44
"""The longest string for which OBJECT ENCODING reports `embstr` instead of `raw`, as in Redis."""
NO_SUCH_KEY = "ERR no such key"
SAME_OBJECT = "ERR source and destination objects are the same"
DB_OUT_OF_RANGE = "ERR DB index is out of range"
NO_FLUSH = (
    "ERR refusing to flush this database: it is the keyspace {name!r}, "
    "which may hold data other than a cache. Use another database, or delete keys by name"
)


def delete(session: RedisSession, arguments: list[bytes]) -> bytes:
    return number(sum(map(session.database.delete, arguments[1:])))


def exists(session: RedisSession, arguments: list[bytes]) -> bytes:
    return number(sum(session.database.state(key) is not None for key in arguments[1:]))


def type_(session: RedisSession, arguments: list[bytes]) -> bytes:
    state = session.database.state(arguments[1])
    return simple("none" if state is None else type_name(state.kind))


def rename(session: RedisSession, arguments: list[bytes]) -> bytes:
    _rename(session, arguments, only_new=False)
    return OK


def renamenx(session: RedisSession, arguments: list[bytes]) -> bytes:
    return ONE if _rename(session, arguments, only_new=True) else ZERO


def _rename(session: RedisSession, arguments: list[bytes], *, only_new: bool) -> bool:
    database, (_, old, new) = session.database, arguments
    if database.state(old) is None:
        raise CommandError(NO_SUCH_KEY)
    if old == new or (only_new and database.state(new) is not None):
        return False
    _relocate(database, old, database, new)
    return True


def _relocate(source: RedisDatabase, old: bytes, target: RedisDatabase, new: bytes) -> None:
    write_copy = prepare_copy(source, old, target, new)
    source.delete(old)  # first, because Redis publishes the event of the old key first
    try:
        write_copy()
    except CommandError as failure:
        raise RequestStopped(str(failure)) from None  # this undoes the delete


def copy(session: RedisSession, arguments: list[bytes]) -> bytes:
    source = arguments[1]
    target = arguments[2]
    options = deque(arguments[3:])
    target_database, replaces = session.database, False
    while options:
        option = options.popleft().upper()
        if option == b"REPLACE":
            replaces = True
        elif option == b"DB" and options:
            target_database = database_at(session, options.popleft())
        else:
            raise CommandError(SYNTAX_ERROR)
    if target_database is session.database and source == target:
        raise CommandError(SAME_OBJECT)
    if session.database.state(source) is None or (target_database.state(target) is not None and not replaces):
        return ZERO
    prepare_copy(session.database, source, target_database, target)()
    if target_database is not session.database:
        session.frontend.changes.record_event(target_database, target, "g copy_to")
    return ONE


def move(session: RedisSession, arguments: list[bytes]) -> bytes:
    target_database = database_at(session, arguments[2])
    if target_database is session.database:
        raise CommandError(SAME_OBJECT)
    if session.database.state(arguments[1]) is None or target_database.state(arguments[1]) is not None:
        return ZERO
    _relocate(session.database, arguments[1], target_database, arguments[1])
    session.frontend.changes.record_event(target_database, arguments[1], "g move_to")
    return ONE


def database_at(session: RedisSession, text: bytes) -> RedisDatabase:
    """Return the database whose number is in `text`. Raises `CommandError` if the number is invalid."""
    database_number = parse_int32(text)
    if not session.frontend.has_database(database_number):
        raise CommandError(DB_OUT_OF_RANGE)
    if database_number == session.database_number:
        return session.database
    database = session.databases[database_number]
    if session.database.shard is not None or database.is_sharded:
        raise CommandError(
            "ERR a key cannot be moved or copied into or out of a sharded database; read and write it instead"
        )
    return database


def iter_key_pages(
    database: RedisDatabase, prefix: bytes = b"", after: bytes | None = None, size: int = PAGE_SIZE
) -> Iterator[list[Entry]]:
    """Yield the entries of all keys with a prefix, page by page."""
    while True:
        page, after = database.page(prefix, after, size)
        yield page
        if after is None:
            return


def keys(session: RedisSession, arguments: list[bytes]) -> bytes | DeferredReply:
    pattern, database = arguments[1], session.database

    def work() -> IncrementalWork:
        body, count = bytearray(), 0
        matches = compile_glob(pattern).fullmatch
        for page in iter_key_pages(database, literal_prefix(pattern)):
            matched = [bulk(entry.key) for entry in page if matches(entry.key)]
            body += b"".join(matched)
            count += len(matched)
            session.context.budget.check_reply(len(body))
            yield
        return b"*%d\r\n" % count + body

    return session.run_incrementally(work())


def dbsize(session: RedisSession, _: list[bytes]) -> bytes | DeferredReply:
    def work(database: RedisDatabase) -> IncrementalWork:
        count = 0
        for page in iter_key_pages(database):
            count += len(page)
            yield
        return number(count)

    size = session.database.key_counts()
    return session.run_incrementally(work(session.database)) if size is None else number(size[0])


def randomkey(session: RedisSession, _: list[bytes]) -> bytes | DeferredReply:
    """Handle RANDOMKEY: pick a key from the page that follows a random position in key order.

    The choice is not uniform: keys that follow a gap are picked more often.
    """

    def work(database: RedisDatabase, rng: Random) -> IncrementalWork:
        first, next_key = database.page(b"", None, PAGE_SIZE)
        pages = (
            ()
            if next_key is None
            else chain(iter_key_pages(database, after=rng.randbytes(8)), iter_key_pages(database))
        )
        for page in chain(pages, [first]):
            if page:
                return bulk(rng.choice(page).key)
            yield
        return session.null

    return session.run_incrementally(work(session.database, session.frontend.rng))


def scan(session: RedisSession, arguments: list[bytes]) -> bytes:
    """Handle SCAN: return one page of keys and the next cursor.

    A cursor identifies the last key visited, so every key that exists during the whole scan is returned.
    """
    cursor = parse_cursor(arguments[1])
    count = SCAN_COUNT
    pattern = b"*"
    type_filter = b""
    options = iter(arguments[2:])
    for option in map(bytes.upper, options):
        value = next(options, None)
        if value is None or option not in (b"COUNT", b"MATCH", b"TYPE"):
            raise CommandError(SYNTAX_ERROR)
        if option == b"COUNT":
            count = parse_int(value)
            if count < 1:
                raise CommandError(SYNTAX_ERROR)
        elif option == b"MATCH":
            pattern = value
        else:
            type_filter = value.lower()
    database, cursors = session.database, session.frontend.cursors
    last_key = cursors.key_of(database, session.user, cursor) if cursor else None
    if last_key is not None and not session.may_read(database, last_key):
        last_key = None  # where the scan resumes would reveal how a forbidden key sorts
    matches = compile_glob(pattern).fullmatch
    page, after = database.page(literal_prefix(pattern), last_key, count)
    matched = [
        bulk(entry.key)
        for entry in page
        if matches(entry.key) and type_filter in (b"", type_name(collection_kind(entry)).encode())
    ]
    next_cursor = 0 if after is None else cursors.cursor_after(database, session.user, after)
    return array([bulk(b"%d" % next_cursor), array(matched)])


def flushdb(session: RedisSession, arguments: list[bytes]) -> bytes | DeferredReply:
    check_flush(arguments)
    return session.run_incrementally(_flush([session.database]))


def flushall(session: RedisSession, arguments: list[bytes]) -> bytes | DeferredReply:
    check_flush(arguments)
    # Outside of scripts and transactions, `SlotRouter` has already flushed the sharded databases.
    databases = [database for database in session.databases if session.is_atomic or not database.is_sharded]
    return session.run_incrementally(_flush(databases))


def check_flush(arguments: list[bytes]) -> None:
    if len(arguments) > 2 or (len(arguments) == 2 and arguments[1].upper() not in (b"ASYNC", b"SYNC")):
        raise CommandError(SYNTAX_ERROR)


def _flush(databases: list[RedisDatabase]) -> IncrementalWork:
    for database in databases:
        if not database.is_flushable:
            raise CommandError(NO_FLUSH.format(name=database.name))
    for database in databases:
        for key in database.queries.collections.keys_awaiting_repair(database.id):
            # A scan may miss these keys.
            database.delete(key)
            yield
        for page in iter_key_pages(database, size=DELETE_PAGE_SIZE):
            database.write_many([entry.key for entry in page], [None] * len(page))
            yield
    return OK


def encoding(session: RedisSession, arguments: list[bytes]) -> bytes:
    state = session.database.state(arguments[2])
    if state is None:
        return session.null
    if state.entry is None or state.kind is not None:
        return bulk(b"listpack")
    value = state.entry.value or b""
    if try_parse_int(value) is not None:
        return bulk(b"int")
    return bulk(b"embstr" if len(value) <= EMBEDDED_BYTES_MAX else b"raw")


def refcount(session: RedisSession, arguments: list[bytes]) -> bytes:
    return session.null if session.database.state(arguments[2]) is None else ONE


def idletime(session: RedisSession, arguments: list[bytes]) -> bytes:
    return session.null if session.database.state(arguments[2]) is None else ZERO


def freq(session: RedisSession, arguments: list[bytes]) -> bytes:
    if session.database.state(arguments[2]) is None:
        return session.null
    raise CommandError(
        "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that when "
        "switching between policies at runtime LRU and LFU data will take some time to adjust."
    )


def memory_usage(session: RedisSession, arguments: list[bytes]) -> bytes:
    """Estimate the memory that a key takes while it is cached."""
    options = arguments[3:]
    if options and (len(options) != 2 or options[0].upper() != b"SAMPLES"):
        raise CommandError(SYNTAX_ERROR)
    if options and parse_int(options[1]) < 0:
        raise CommandError(SYNTAX_ERROR)
    key = arguments[2]
    if (state := session.database.state(key)) is None:
        return session.null
    value = state.entry and state.entry.value
    size = CollectionView(session.database, key, state.kind).memory_bytes if state.kind else len(value or b"")
    return number(ENTRY_OVERHEAD_BYTES + len(key) + size)


ONE_KEY = (2, 2, 1)
TWO_KEYS = (1, 2, 1)
RENAME_EVENTS = ("g rename_from", "g rename_to")

COMMANDS = (
    Command("del", -2, delete, (1, -1, 1), writes=True),
    Command("unlink", -2, delete, (1, -1, 1), writes=True),
    Command("exists", -2, exists, (1, -1, 1)),
    Command("touch", -2, exists, (1, -1, 1)),
    Command("type", 2, type_, (1, 1, 1)),
    Command("rename", 3, rename, TWO_KEYS, writes=True, events=RENAME_EVENTS, indexed=FIRST_KEY),
    Command("renamenx", 3, renamenx, TWO_KEYS, writes=True, events=RENAME_EVENTS, indexed=FIRST_KEY),
    Command("copy", -3, copy, TWO_KEYS, writes=True, events=("g copy_to",), indexed=FIRST_KEY),
    Command("move", 3, move, (1, 1, 1), writes=True, events=("g move_from",), indexed=FIRST_KEY),
    Command("keys", 2, keys),
    Command("dbsize", 1, dbsize),
    Command("randomkey", 1, randomkey),
    Command("scan", -2, scan),
    Command("flushdb", -1, flushdb, writes=True),
    Command("flushall", -1, flushall, writes=True),
    command_group(
        "object",
        Command("object|encoding", 3, encoding, ONE_KEY),
        Command("object|refcount", 3, refcount, ONE_KEY),
        Command("object|idletime", 3, idletime, ONE_KEY),
        Command("object|freq", 3, freq, ONE_KEY),
    ),
    command_group("memory", Command("memory|usage", -3, memory_usage, ONE_KEY, indexed=FIRST_KEY)),
)
