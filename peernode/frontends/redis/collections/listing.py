"""Replies that list members of a collection: all of them, random ones, or one page of a scan.

The size of a reply is checked before the reply is built.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from collections.abc import Collection as Items
from itertools import islice

from peernode.protocol.collections.layout import CollectionKind, name_hash

from ..globs import compile_glob
from ..resp.encoder import EMPTY_ARRAY, SYNTAX_ERROR, CommandError, array, bulk
from ..resp.numbers import parse_int
from ..resp.parser import try_parse_int
from ..scan_cursors import parse_cursor
from ..session import RedisSession
from .collection import CollectionView

RANDOM_MEMBERS_MAX = 100_000
"""The maximum size of a random sample that may repeat members (a negative count)."""
BULK_BYTES_MIN = len(bulk(b""))
ITEMS_PER_CHECK = 1000
"""The number of items processed between two checks of the request's time limit."""

# Bounds on the number of members in one page of a scan. The first page has a higher minimum, so that a small
# collection is returned at once, as in Redis.
SCAN_COUNT_MIN = 10
FIRST_SCAN_COUNT_MIN = 512
SCAN_COUNT_MAX = 1000

HASH_BYTES = 16
CURSOR_SHIFT = 8 * HASH_BYTES - 52
"""The shift that leaves the top 52 bits of a member's hash.

A scan cursor is that number plus one. Cursors are this short because JavaScript clients round numbers above 2**53.
"""


def iter_with_budget[T](session: RedisSession, items: Items[T]) -> Iterable[T]:
    """Iterate over `items`, periodically checking the request's time limit and sending peer keepalives."""

    def steps(rest: Iterator[T]) -> Iterator[T]:
        while batch := list(islice(rest, ITEMS_PER_CHECK)):
            session.context.budget.checkpoint()
            yield from batch

    session.context.budget.checkpoint()
    return items if len(items) <= ITEMS_PER_CHECK else steps(iter(items))


def bulk_array(session: RedisSession, values: Items[bytes], header: bytes = b"") -> bytes:
    """Encode `values` as a RESP array of bulk strings.

    A `header` such as `~3` selects another aggregate type. Raises `CommandError` if the reply would be too large.
    """
    session.context.budget.check_reply(sum(map(len, values)) + BULK_BYTES_MIN * len(values))
    parts = [b"$%d\r\n%b\r\n" % (len(value), value) for value in iter_with_budget(session, values)]
    return b"".join([header or b"*%d" % len(values), b"\r\n", *parts])


def member_pairs[T](
    session: RedisSession,
    names: Sequence[bytes],
    values: Sequence[T],
    encode: Callable[[T], bytes],
    *,
    is_nested: bool | None = None,
) -> bytes:
    """Encode a reply that pairs each member name with its value or score.

    `is_nested` selects an array of two-element arrays instead of a flat array. By default only RESP3 replies are
    nested. Raises `CommandError` if the reply would be too large.
    """
    size = sum(map(len, names)) + sum(len(value) for value in values if isinstance(value, bytes))
    session.context.budget.check_reply(size + 2 * BULK_BYTES_MIN * len(names))
    is_nested = session.protocol == 3 if is_nested is None else is_nested
    header, pair_header = (
        (b"*%d\r\n" % len(names), b"*2\r\n") if is_nested else (b"*%d\r\n" % (2 * len(names)), b"")
    )
    pairs = zip(iter_with_budget(session, names), values, strict=True)
    return b"".join([header, *(pair_header + bulk(name) + encode(value) for name, value in pairs)])


def random_names(session: RedisSession, collection: CollectionView, count: int) -> list[bytes]:
    """Return the names of up to `count` distinct random members.

    A negative `count` returns `-count` names, which may repeat. Raises `CommandError` if that exceeds
    `RANDOM_MEMBERS_MAX`.
    """
    if count < -RANDOM_MEMBERS_MAX:
        raise CommandError("ERR value is out of range")
    names, rng = collection.names, session.frontend.rng
    if count < 0 and names:
        return rng.choices(names, k=-count)
    return rng.sample(names, max(0, min(count, len(names))))


def parse_pop_count(arguments: list[bytes]) -> int:
    """Return how many members SPOP, ZPOPMIN or ZPOPMAX should remove.

    Raises `CommandError` if the count argument is invalid.
    """
    if len(arguments) > 3:
        raise CommandError(SYNTAX_ERROR)
    count = try_parse_int(arguments[2]) if len(arguments) == 3 else 1
    if count is None or count < 0:
        raise CommandError("ERR value is out of range, must be positive")
    return count


def scan_members(session: RedisSession, arguments: list[bytes], kind: CollectionKind) -> bytes:
    """Handle HSCAN, SSCAN or ZSCAN. May raise `CommandError`.

    Members are visited in the order of their name hashes, and a cursor is a position in that order. A cursor
    therefore needs no server-side state, and is valid on every node and after a restart. A member that exists
    during the whole scan is returned once.
    """
    cursor = parse_cursor(arguments[2], cursor_of(b"\xff" * HASH_BYTES) + 1)
    collection = CollectionView(session.database, arguments[1], kind)
    if not collection.exists:
        return array([bulk(b"0"), EMPTY_ARRAY])
    pattern, count, with_values = parse_scan_options(arguments[3:], kind)
    start = max(0, cursor - 1) << CURSOR_SHIFT
    count = min(max(count, SCAN_COUNT_MIN if cursor else FIRST_SCAN_COUNT_MIN), SCAN_COUNT_MAX)
    page = collection.page((start - 1).to_bytes(HASH_BYTES) if start else None, count)
    if page.next is None:
        next_cursor, members = 0, sorted(page.members, key=lambda member: member.order)
    else:
        # The next page starts at the cursor inclusively, so it returns the last member that this page visited.
        next_cursor = max(cursor_of(page.next), (start >> CURSOR_SHIFT) + 2)
        members = [member for member in page.members if cursor_of(name_hash(member.name)) < next_cursor]
    matches, width = compile_glob(pattern).fullmatch, 2 if with_values else 1
    items = [
        part for member in members if matches(member.name) for part in (member.name, member.value)[:width]
    ]
    return array([bulk(b"%d" % next_cursor), bulk_array(session, items)])


def cursor_of(hashed: bytes) -> int:
    """Return the scan cursor that points at the member whose name has the hash `hashed`."""
    return (int.from_bytes(hashed) >> CURSOR_SHIFT) + 1


def parse_scan_options(arguments: list[bytes], kind: CollectionKind) -> tuple[bytes, int, bool]:
    """Parse the options of a member scan into (pattern, count, whether to return values).

    Raises `CommandError` if an option is invalid.
    """
    pattern = b"*"
    count = 0
    with_values = kind is not CollectionKind.SET
    options = iter(arguments)
    for option in map(bytes.upper, options):
        if option == b"NOVALUES" and kind is CollectionKind.HASH:
            with_values = False
            continue
        value = next(options, None)
        if value is None or option not in (b"MATCH", b"COUNT"):
            raise CommandError(SYNTAX_ERROR)
        if option == b"MATCH":
            pattern = value
        elif (count := parse_int(value)) < 1:
            raise CommandError(SYNTAX_ERROR)
    return pattern, count, with_values
