"""Some of the fields of a hash or the members of a set: by chance, or by a pattern."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, TypeVar

from .globs import compiled
from .numbers import integer
from .reply import NOTHING, SYNTAX, Failure, array, bulk
from .requests import whole

if TYPE_CHECKING:
    from .session import Session

T = TypeVar("T")

RANDOM_MAX = 100_000
"""Of one answer in which the same may come several times."""


def drawn(session: Session, items: list[T], count: int) -> list[T]:
    """Pick items at random. A negative count allows repeats. Raises Failure if they are too large for a reply."""
    if count < -RANDOM_MAX:
        raise Failure("ERR value is out of range")
    chance = session.face.chance
    found = (
        chance.choices(items, k=-count)
        if count < 0 and items
        else chance.sample(items, max(0, min(count, len(items))))
    )
    session.face.budget.check_reply(sum(map(size_of, found)))
    return found


def size_of(item: object) -> int:
    """The bytes of a member, or of a member with its value or score."""
    return sum(map(size_of, item)) if isinstance(item, tuple) else len(item) if isinstance(item, bytes) else 0


def paired(session: Session, pairs: list[tuple[bytes, bytes]]) -> bytes:
    """Answers that belong together: in RESP2 they take turns."""
    return array([part for pair in pairs for part in pair] if session.protocol == 2 else [*map(array, pairs)])


def scanned(
    arguments: list[bytes],
    read: Callable[[], Mapping[bytes, bytes]],
    *,
    with_values: bool = True,
    may_omit: bool = False,
) -> bytes:
    """HSCAN or one of its relatives: all at once, as Redis answers for small ones. Raises Failure."""
    if not arguments[2].removeprefix(b"-").isdigit():
        raise Failure("ERR invalid cursor")
    if not (fields := read()):
        return array([bulk(b"0"), NOTHING])
    pattern, options = b"*", iter(arguments[3:])
    for word in map(bytes.upper, options):
        if word == b"NOVALUES" and may_omit:
            with_values = False
            continue
        value = next(options, None)
        if value is None or word not in (b"MATCH", b"COUNT") or (word == b"COUNT" and integer(value) < 1):
            raise Failure(SYNTAX)
        if word == b"MATCH":
            pattern = value
    matches = compiled(pattern).fullmatch
    found = (pair if with_values else pair[:1] for pair in fields.items() if matches(pair[0]))
    return array([bulk(b"0"), array([bulk(part) for pair in found for part in pair])])


def pop_count(arguments: list[bytes]) -> int:
    """How many SPOP, ZPOPMIN or ZPOPMAX is to take. Raises Failure."""
    if len(arguments) > 3:
        raise Failure(SYNTAX)
    count = whole(arguments[2]) if len(arguments) == 3 else 1
    if count is None or count < 0:
        raise Failure("ERR value is out of range, must be positive")
    return count
