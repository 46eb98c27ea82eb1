"""Commands on keys of any kind."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from itertools import chain
from typing import TYPE_CHECKING

from peernode.protocol.effects import Entry

from ...limits import ENTRY_OVERHEAD_BYTES
from .command import Command, Later, Work, container
from .database import Database, kind_of
from .globs import beginning, compiled
from .numbers import integer, small
from .reply import OK, ONE, SYNTAX, ZERO, Failure, array, bulk, number, simple
from .requests import whole

if TYPE_CHECKING:
    from random import Random

    from .session import Session

PAGE = 100
"""Keys of one step of long work."""
DELETED_AT_ONCE = 16
"""The same where each is deleted, which takes twenty times as long."""
SCAN_COUNT = 10
"""How many keys SCAN looks at when it is not told."""
EMBEDDED_BYTES_MAX = 44
"""Longer strings have another encoding in Redis."""
NO_SUCH_KEY = "ERR no such key"
SAME = "ERR source and destination objects are the same"
NOT_IN_RANGE = "ERR DB index is out of range"
NO_FLUSH = (
    "ERR this database is the keyspace {name!r}, which holds more than a cache: it is not emptied. "
    "Use another database, or delete keys by name"
)


def delete(session: Session, arguments: list[bytes]) -> bytes:
    return number(sum(map(session.database.delete, arguments[1:])))


def exists(session: Session, arguments: list[bytes]) -> bytes:
    return number(sum(session.database.find(key) is not None for key in arguments[1:]))


def kind(session: Session, arguments: list[bytes]) -> bytes:
    found = session.database.find(arguments[1])
    return simple("none" if found is None else kind_of(found))


def rename(session: Session, arguments: list[bytes]) -> bytes:
    _rename(session, arguments, only_new=False)
    return OK


def renamenx(session: Session, arguments: list[bytes]) -> bytes:
    return ONE if _rename(session, arguments, only_new=True) else ZERO


def _rename(session: Session, arguments: list[bytes], *, only_new: bool) -> bool:
    database, (_, old, new) = session.database, arguments
    found = database.find(old)
    if found is None:
        raise Failure(NO_SUCH_KEY)
    if old == new or (only_new and database.find(new) is not None):
        return False
    database.check(new, found.value or b"")
    database.delete(old)
    _write(database, new, found)
    return True


def _write(database: Database, key: bytes, found: Entry) -> None:
    """Write what was found under another key."""
    database.put(key, found.value or b"", found.expires_ms if found.is_timed else 0)


def copy(session: Session, arguments: list[bytes]) -> bytes:
    source, target, options = arguments[1], arguments[2], deque(arguments[3:])
    into, replaces = session.database, False
    while options:
        word = options.popleft().upper()
        if word == b"REPLACE":
            replaces = True
        elif word == b"DB" and options:
            into = database_at(session, options.popleft())
        else:
            raise Failure(SYNTAX)
    if into is session.database and source == target:
        raise Failure(SAME)
    found = session.database.find(source)
    if found is None or (into.find(target) is not None and not replaces):
        return ZERO
    _write(into, target, found)
    if into is not session.database:
        session.face.changed.wrote_in(into, target, "g copy_to")
    return ONE


def move(session: Session, arguments: list[bytes]) -> bytes:
    into = database_at(session, arguments[2])
    if into is session.database:
        raise Failure(SAME)
    found = session.database.find(arguments[1])
    if found is None or into.find(arguments[1]) is not None:
        return ZERO
    _write(into, arguments[1], found)
    session.face.changed.wrote_in(into, arguments[1], "g move_to")
    session.database.delete(arguments[1])
    return ONE


def database_at(session: Session, text: bytes) -> Database:
    """The database with this number. Raises Failure."""
    found = small(text)
    if not session.face.has_database(found):
        raise Failure(NOT_IN_RANGE)
    return session.face.database(found)


def all_keys(
    database: Database, prefix: bytes = b"", after: bytes | None = None, size: int = PAGE
) -> Iterator[list[Entry]]:
    """All keys, page by page."""
    while True:
        page, after = database.page(prefix, after, size)
        yield page
        if after is None:
            return


def keys(session: Session, arguments: list[bytes]) -> bytes | Later:
    pattern, database = arguments[1], session.database

    def work() -> Work:
        found, count = bytearray(), 0
        matches = compiled(pattern).fullmatch
        for page in all_keys(database, beginning(pattern)):
            some = [bulk(entry.key) for entry in page if matches(entry.key)]
            found += b"".join(some)
            count += len(some)
            session.face.budget.check_reply(len(found))
            yield
        return b"*%d\r\n" % count + found

    return session.gradually(work())


def dbsize(session: Session, _: list[bytes]) -> bytes | Later:
    def work(database: Database) -> Work:
        count = 0
        for page in all_keys(database):
            count += len(page)
            yield
        return number(count)

    size = session.database.size()
    return session.gradually(work(session.database)) if size is None else number(size[0])


def randomkey(session: Session, _: list[bytes]) -> bytes | Later:
    """Some key behind a random place, else behind none: keys after a gap are found more often."""

    def work(database: Database, chance: Random) -> Work:
        first, following = database.page(b"", None, PAGE)
        later = (
            ()
            if following is None
            else chain(all_keys(database, after=chance.randbytes(8)), all_keys(database))
        )
        for page in chain(later, [first]):
            if page:
                return bulk(chance.choice(page).key)
            yield
        return session.null

    return session.gradually(work(session.database, session.face.chance))


def scan(session: Session, arguments: list[bytes]) -> bytes:
    """A cursor stands for the last key that was looked at.

    So whatever is written meanwhile, no key is left out that is there all the time.
    """
    cursor = whole(arguments[1].removeprefix(b"-"))
    if cursor is None:
        raise Failure("ERR invalid cursor")
    count, pattern, wanted = SCAN_COUNT, b"*", b""
    options = iter(arguments[2:])
    for word in map(bytes.upper, options):
        value = next(options, None)
        if value is None or word not in (b"COUNT", b"MATCH", b"TYPE"):
            raise Failure(SYNTAX)
        if word == b"COUNT":
            count = integer(value)
            if count < 1:
                raise Failure(SYNTAX)
        elif word == b"MATCH":
            pattern = value
        else:
            wanted = value.lower()
    place = session.face.cursors.key_of(cursor) if cursor else None
    matches = compiled(pattern).fullmatch
    page, after = session.database.page(beginning(pattern), place, count)
    found = [
        bulk(entry.key) for entry in page if matches(entry.key) and wanted in (b"", kind_of(entry).encode())
    ]
    following = 0 if after is None else session.face.cursors.after(session.database.id, after)
    return array([bulk(b"%d" % following), array(found)])


def flushdb(session: Session, arguments: list[bytes]) -> bytes | Later:
    _check_flush(arguments)
    return session.gradually(_flush([session.database]))


def flushall(session: Session, arguments: list[bytes]) -> bytes | Later:
    _check_flush(arguments)
    return session.gradually(_flush(session.face.databases))


def _check_flush(arguments: list[bytes]) -> None:
    if len(arguments) > 2 or (len(arguments) == 2 and arguments[1].upper() not in (b"ASYNC", b"SYNC")):
        raise Failure(SYNTAX)


def _flush(databases: list[Database]) -> Work:
    for database in databases:
        if not database.may_be_emptied:
            raise Failure(NO_FLUSH.format(name=database.name))
    for database in databases:
        for page in all_keys(database, size=DELETED_AT_ONCE):
            for entry in page:
                database.delete(entry.key)
            yield
    return OK


def encoding(session: Session, arguments: list[bytes]) -> bytes:
    found = session.database.find(arguments[2])
    if found is None:
        return session.null
    value = found.value or b""
    if kind_of(found) != "string":
        return bulk(b"listpack")
    if whole(value) is not None:
        return bulk(b"int")
    return bulk(b"embstr" if len(value) <= EMBEDDED_BYTES_MAX else b"raw")


def refcount(session: Session, arguments: list[bytes]) -> bytes:
    return session.null if session.database.find(arguments[2]) is None else ONE


def idletime(session: Session, arguments: list[bytes]) -> bytes:
    return session.null if session.database.find(arguments[2]) is None else ZERO


def freq(session: Session, arguments: list[bytes]) -> bytes:
    if session.database.find(arguments[2]) is None:
        return session.null
    raise Failure(
        "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that when "
        "switching between policies at runtime LRU and LFU data will take some time to adjust."
    )


def usage(session: Session, arguments: list[bytes]) -> bytes:
    """What the key takes in memory where it is cached."""
    options = arguments[3:]
    if options and (len(options) != 2 or options[0].upper() != b"SAMPLES"):
        raise Failure(SYNTAX)
    if options and integer(options[1]) < 0:
        raise Failure(SYNTAX)
    found = session.database.find(arguments[2])
    return (
        session.null
        if found is None
        else number(ENTRY_OVERHEAD_BYTES + len(found.key) + len(found.value or b""))
    )


ONE_KEY = (2, 2, 1)

COMMANDS = (
    Command("del", -2, delete, (1, -1, 1), writes=True),
    Command("unlink", -2, delete, (1, -1, 1), writes=True),
    Command("exists", -2, exists, (1, -1, 1)),
    Command("touch", -2, exists, (1, -1, 1)),
    Command("type", 2, kind, (1, 1, 1)),
    Command("rename", 3, rename, (1, 2, 1), writes=True, events=("g rename_from", "g rename_to")),
    Command("renamenx", 3, renamenx, (1, 2, 1), writes=True, events=("g rename_from", "g rename_to")),
    Command("copy", -3, copy, (1, 2, 1), writes=True, events=("g copy_to",)),
    Command("move", 3, move, (1, 1, 1), writes=True, events=("g move_from",)),
    Command("keys", 2, keys),
    Command("dbsize", 1, dbsize),
    Command("randomkey", 1, randomkey),
    Command("scan", -2, scan),
    Command("flushdb", -1, flushdb, writes=True),
    Command("flushall", -1, flushall, writes=True),
    container(
        "object",
        Command("object|encoding", 3, encoding, ONE_KEY),
        Command("object|refcount", 3, refcount, ONE_KEY),
        Command("object|idletime", 3, idletime, ONE_KEY),
        Command("object|freq", 3, freq, ONE_KEY),
    ),
    container("memory", Command("memory|usage", -3, usage, ONE_KEY)),
)
