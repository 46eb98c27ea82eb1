"""The inputs through which the shell has records made and erased, and their outcomes."""

from typing import NamedTuple

from ...core.rows import Entry
from ...errors import Outcome
from ...inputs import Delete, Input, Put, PutMany, Resolve, WriteKeys
from .records import KeyRange

LocalWrite = Put | PutMany | Delete | WriteKeys | Resolve


class Author(NamedTuple):
    """Who has sent a write, and whether they have asked for history. If not, only a rule of `retain` records it."""

    user: str
    has_asked: bool


class Replacement(NamedTuple):
    """The entry that a write has replaced, its version, and the new version, or None for a delete."""

    keyspace: str
    old: Entry
    version: str
    successor: str | None
    is_unchanged: bool


class Kept(Outcome, frozen=True):
    """How many replaced values were kept, how many could not be, and how many older records had to make room."""

    kept: int = 0
    missed: int = 0
    evicted: int = 0


class RecordedWrite(Input, frozen=True):
    """Run a write of an `lww` keyspace, with its records in the same commit. `ref` gets `Kept` first, if it runs."""

    ref: object
    write: LocalWrite
    author: Author


class KeepValues(Input, frozen=True):
    """Record a write that another node, or the voters, have executed. Answered by `Kept` or `RequestError`."""

    ref: object
    replacements: tuple[Replacement, ...]
    author: Author


class EraseHistory(Input, frozen=True):
    """Delete a page of records, and the range's rows in the conflict log. Answered by `Erased` or `RequestError`."""

    ref: object
    keys: KeyRange
    after: bytes | None


class Erased(Outcome, frozen=True):
    """The number of erased values, and the `after` of the next page, if there is one."""

    count: int
    next: bytes | None


class SetRetention(Input, frozen=True):
    """Store a rule, or remove it if `keep_ms` is None. Answered by `Done` or `RequestError`."""

    ref: object
    keyspace: str
    prefix: bytes
    keep_ms: int | None
