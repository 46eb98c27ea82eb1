"""Reads a database of a running Redis server for `kv import`, through the optional package redis-py.

Keys and members are read with SCAN and its relatives, so neither side handles a whole large collection at once. The
result is not a snapshot: a key that changes meanwhile is copied in its old or its new state, or a collection in a
mixture of both.
"""

import os
import re
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from fnmatch import fnmatchcase
from itertools import count, islice
from typing import Any
from urllib.parse import unquote

from peernode.protocol.collections.layout import HEADER_MAGIC
from peernode.protocol.collections.packed import packed_kind
from peernode.protocol.core.blob_format import reference_in
from peernode.protocol.limits import VALUE_BYTES_MAX

from ...client import NewItem, PeernodeError
from ...client.transport.login import read_password
from ...frontends.redis.config import DEFAULT_PORT, default_keyspace
from ...frontends.redis.resp.numbers import format_double
from ..collection_paging import next_batch
from .detect import ImportRecord, ImportSource
from .directory import Skipped
from .jsonl import CollectionPart, ExportedMember, member_problem, wall_ms

try:
    import redis
    from redis.backoff import NoBackoff
    from redis.retry import Retry
except ImportError:
    raise PeernodeError(
        "importing from Redis needs the package redis-py",
        hint="run `pip install redis` in peernode's environment; with `uv tool install`, add `--with redis`",
    ) from None

URL = re.compile(
    r"redis(?P<tls>s)?://(?:(?P<user>[^:@/]*)(?::(?P<password>.*))?@)?"
    r"(?P<server>(?P<host>[\w-]{1,63}(?:\.[\w-]{1,63})*\.?|\[[\da-f:.]+\])(?::(?P<port>\d{1,5}))?)(?:/(?P<db>\d{0,9}))?",
    re.IGNORECASE,
)
"""Stricter than the parser of redis-py, which takes a mistyped database for 0, and quotes passwords in its errors."""
PASSWORD_VARIABLE = "REDISCLI_AUTH"
"""The variable that redis-cli reads too."""
LOGIN_HINT = (
    f"pass the password in --redis-password-file or {PASSWORD_VARIABLE}, and a user as redis://USER@HOST"
)
PAGE_ITEMS = 250
"""How many keys or members are requested at once. A page of the largest values has 64 MiB."""
KEYS_PER_NOTICE = 10_000
"""How often progress is printed where there is no terminal for a bar."""
NO_KEY = -2
"""The TTL that Redis reports for a key or field that does not exist. One that never expires has -1."""


@contextmanager
def open_redis(
    url: str,
    password_file: str | None,
    exclude: Sequence[bytes],
    timeout_s: float,
    note: Callable[[str], None],
) -> Iterator[ImportSource]:
    """Connect to the database at `url`. `note` gets the progress. Raises `PeernodeError`, without the password."""
    if (parts := URL.fullmatch(url.strip())) is None or int(parts["port"] or 0) >= 1 << 16:
        text = "the URL does not have the form redis://[USER@]HOST[:PORT][/DB], or rediss://... for TLS"
        raise PeernodeError(text, code="invalid")
    password = os.fsencode(unquote(parts["password"] or "") or os.environ.get(PASSWORD_VARIABLE, ""))
    if password_file is not None:
        password = read_password(password_file, "--redis-password-file", "the file holds only the password")
    number = int(parts["db"] or 0)
    server = redis.Redis(
        parts["host"].strip("[]"),
        int(parts["port"] or DEFAULT_PORT),
        number,
        username=unquote(parts["user"] or "") or None,
        password=os.fsdecode(password) or None,
        encoding_errors="surrogateescape",
        ssl=bool(parts["tls"]),
        socket_timeout=timeout_s,
        socket_connect_timeout=timeout_s,
        retry=Retry(NoBackoff(), 1),
        protocol=2,  # Redis 5 answers HELLO with an error that quotes the password
    )
    try:
        with server:
            reader = RedisReader(server)
            records = reader.records(exclude, note)
            yield ImportSource(
                "redis", records, reader.notes, lambda: reader.size, None, default_keyspace(number)
            )
    except redis.RedisError as error:
        is_login = isinstance(error, redis.AuthenticationError | redis.exceptions.NoPermissionError)
        reason = str(error).replace(os.fsdecode(password), "...") if password else error
        text = f"cannot read database {number} of Redis at {parts['server']}: {reason}"
        raise PeernodeError(
            text, hint=LOGIN_HINT if is_login else "check the server, and import again"
        ) from None


class RedisReader:
    """Turns the keys of one database into records. It sends only commands that read."""

    def __init__(self, server: Any) -> None:
        """`server` is a `redis.Redis`, whose annotations mix the results of its blocking and async forms."""
        self._server = server
        self.size: int = server.dbsize()
        self.notes: list[str] = []
        with suppress(redis.ResponseError):  # a user may lack the right
            if server.info("cluster").get("cluster_enabled"):
                self.notes.append("this server has only its share of a Redis Cluster: import each master")
        self._has_field_ttls = True

    def records(self, exclude: Sequence[bytes], note: Callable[[str], None]) -> Iterator[ImportRecord]:
        """Yield the records of all keys that match no pattern in `exclude`."""
        keys, done = self._server.scan_iter(count=PAGE_ITEMS), 0
        while page := list(islice(keys, PAGE_ITEMS)):
            wanted = [key for key in page if not any(fnmatchcase(key, glob) for glob in exclude)]
            previous = None
            for key, content in self._read_page(wanted):
                yield ImportRecord(key, key != previous, content)
                previous = key
            done += len(page)
            if done % KEYS_PER_NOTICE == 0:
                note(f"read {done} of about {self.size} keys")

    def _read_page(self, keys: list[bytes]) -> Iterator[tuple[bytes, NewItem | CollectionPart | Skipped]]:
        """Read the strings first, because only consecutive ones are written in one batch."""
        kinds = dict(zip(keys, self._ask_each(keys, "TYPE", "STRLEN"), strict=True))
        strings = [key for key, (kind, size) in kinds.items() if kind == b"string" and fits(size)]
        for key, (value, ttl_ms) in zip(strings, self._ask_each(strings, "GET", "PTTL"), strict=True):
            del kinds[key]
            if value is not None and ttl_ms != NO_KEY:
                yield key, as_string(key, value, ttl_ms)
        for key, (kind, size) in kinds.items():
            if kind in (b"hash", b"set", b"zset"):
                try:
                    yield from ((key, part) for part in self._read_collection(key, kind.decode()))
                except redis.ResponseError as error:
                    yield key, refused(key, error)
            elif isinstance(kind, Exception) or (kind == b"string" and isinstance(size, Exception)):
                yield key, refused(key, kind if isinstance(kind, Exception) else size)
            elif kind == b"string":
                yield key, Skipped(key, f"the value has {size} bytes; the limit is {VALUE_BYTES_MAX}", True)
            elif kind != b"none":
                yield key, Skipped(key, f"the type {kind.decode()} is not supported", True)

    def _ask_each(self, keys: list[bytes], first: str, second: str) -> Iterator[tuple[Any, Any]]:
        """Return the replies to two commands for each key, from one round trip. A reply may be an exception."""
        pipeline = self._server.pipeline(transaction=False)
        for key in keys:
            pipeline.execute_command(first, key).execute_command(second, key)
        replies = pipeline.execute(raise_on_error=False)
        return zip(replies[::2], replies[1::2], strict=True)

    def _read_collection(self, key: bytes, kind: str) -> Iterator[CollectionPart | Skipped]:
        """Yield a collection in parts, of which the first replaces what an earlier import has left."""
        if (ttl_ms := self._server.pttl(key)) == NO_KEY:
            return
        expires_s = time.monotonic() + ttl_ms / 1000
        numbers, cursor = count(1), None
        while cursor != 0:
            cursor, members = self._read_members(key, kind, cursor or 0)
            problems = {member: member_problem(kind, member) for member in members}
            for problem in filter(None, problems.values()):
                yield Skipped(key, f"{problem}, so it was left out", True)
            writable = (member for member, problem in problems.items() if not problem)
            while batch := next_batch(writable):
                left_ms = None if ttl_ms < 0 else max(1, round(1000 * (expires_s - time.monotonic())))
                yield CollectionPart(key, kind, next(numbers), batch, left_ms)

    def _read_members(self, key: bytes, kind: str, cursor: int) -> tuple[int, list[ExportedMember]]:
        """Return the next cursor, which is 0 after the last page, and one page of members."""
        if kind == "set":
            cursor, names = self._server.sscan(key, cursor, count=PAGE_ITEMS)
            return cursor, [ExportedMember(name) for name in names]
        if kind == "zset":
            cursor, scores = self._server.zscan(key, cursor, count=PAGE_ITEMS)
            return cursor, [ExportedMember(name, format_double(score)) for name, score in scores]
        cursor, fields = self._server.hscan(key, cursor, count=PAGE_ITEMS)
        return cursor, [
            ExportedMember(name, fields[name], 0 if ttl_ms < 0 else round(wall_ms()) + ttl_ms)
            for name, ttl_ms in zip(fields, self._field_ttls_ms(key, list(fields)), strict=False)
            if ttl_ms != NO_KEY
        ]

    def _field_ttls_ms(self, key: bytes, names: list[bytes]) -> list[int]:
        """Return the TTLs of fields. The list may be empty if the hash is gone."""
        if names and self._has_field_ttls:
            try:
                return list(self._server.hpttl(key, *names))
            except redis.exceptions.NoPermissionError:
                raise
            except redis.ResponseError:  # the command and such TTLs exist since Redis 7.4
                self._has_field_ttls = False
        return [-1] * len(names)


def fits(size: int | Exception) -> bool:
    return isinstance(size, int) and size <= VALUE_BYTES_MAX


def as_string(key: bytes, value: bytes | Exception, ttl_ms: int | Exception) -> NewItem | Skipped:
    """Return the item for the replies to GET and PTTL, unless a node would not store the value as it is."""
    if isinstance(value, Exception) or isinstance(ttl_ms, Exception):
        return refused(key, value if isinstance(value, Exception) else ttl_ms)
    if value.startswith(HEADER_MAGIC) or packed_kind(value) is not None or reference_in(value) is not None:
        return Skipped(key, "the value begins with bytes that are reserved for collections and blobs", True)
    return NewItem(key, value, None if ttl_ms < 0 else max(1, ttl_ms))


def refused(key: bytes, error: object) -> Skipped:
    """Describe a key that the user may not read, or whose type has just changed."""
    return Skipped(key, f"Redis refused to read it: {error}", True)
