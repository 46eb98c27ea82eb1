"""Ranges of a sorted set by rank, score or name. They are found by binary search, as ranges of ranks."""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from operator import itemgetter
from typing import Literal, NamedTuple

from ..resp.encoder import SYNTAX_ERROR, CommandError
from ..resp.numbers import parse_int, round_to_double

Ranked = Sequence[tuple[float, bytes]]
"""The (score, name) pairs of a sorted set, in ascending order."""
RangeKind = Literal["rank", "score", "name"]
RankSelector = Callable[[Ranked], range]
"""A function that takes a sorted set and returns the ranks of the selected members, in reply order."""

SCORE, NAME = itemgetter(0), itemgetter(1)

OPTIONS_MAX = 100
"""The maximum number of arguments after the bounds of a range, limited because parsing them takes quadratic time.

A request has more than seven only if it repeats options.
"""


class RangeQuery(NamedTuple):
    """A parsed ZRANGE request: the function that selects ranks, and whether WITHSCORES was given."""

    select: RankSelector
    with_scores: bool


def members_at(ranked: Ranked, ranks: range) -> Ranked:
    """Return a copy of the (score, name) pairs at `ranks`, which may be a descending range."""
    if not ranks:
        return []
    return ranked[ranks[0] : ranks[-1] + 1] if ranks.step > 0 else ranked[ranks[-1] : ranks[0] + 1][::-1]


def parse_bounds(by: RangeKind, low: bytes, high: bytes) -> RankSelector:
    """Parse the bounds of an ascending range, and return a function that finds the ranks within them.

    Raises `CommandError` if a bound is invalid.
    """
    if by == "rank":
        first, last = parse_int(low), parse_int(high)
        return lambda ranked: range(len(ranked))[
            max(0, first + len(ranked) * (first < 0)) : max(0, last + 1 + len(ranked) * (last < 0))
        ]
    if by == "score":
        (min_score, excludes_min), (max_score, excludes_max) = parse_score_bound(low), parse_score_bound(high)
        return lambda ranked: range(
            (bisect_right if excludes_min else bisect_left)(ranked, min_score, key=SCORE),
            (bisect_left if excludes_max else bisect_right)(ranked, max_score, key=SCORE),
        )
    if not all(bound in (b"-", b"+") or bound[:1] in (b"(", b"[") for bound in (low, high)):
        raise CommandError("ERR min or max not valid string range item")
    return lambda ranked: range(rank_of_bound(ranked, low, b"("), rank_of_bound(ranked, high, b"["))


def parse_score_bound(text: bytes) -> tuple[float, bool]:
    """Parse a bound such as `(1.5` into (score, is exclusive). Raises `CommandError` if it is invalid."""
    score = round_to_double(text.removeprefix(b"(").lstrip() or b"0", "ERR min or max is not a float")
    return score, text.startswith(b"(")


def rank_of_bound(ranked: Ranked, bound: bytes, after_if: bytes) -> int:
    """Return the rank at which a lexicographic bound, such as `[a` or `(a`, splits a sorted set.

    A bound that starts with the bracket `after_if` lies after the member of that name; any other bound lies before
    it. As in Redis, all scores must be equal.
    """
    if bound in (b"-", b"+"):
        return 0 if bound == b"-" else len(ranked)
    return (bisect_right if bound.startswith(after_if) else bisect_left)(ranked, bound[1:], key=NAME)


def parse_range(
    arguments: list[bytes], by: RangeKind | None, is_reversed: bool | None, *, allows_scores: bool = True
) -> RangeQuery:
    """Parse the two bounds and the options of ZRANGE or a related command.

    If `by` is None, the options BYSCORE and BYLEX may set it. If `is_reversed` is None, REV may set it. Raises
    `CommandError` if the arguments are invalid.
    """
    with_scores = False
    offset = 0
    count = -1
    options = arguments[2:]
    if len(options) > OPTIONS_MAX:
        raise CommandError(SYNTAX_ERROR)
    while options:
        option, *options = options[0].upper(), *options[1:]
        if option == b"WITHSCORES" and allows_scores:
            with_scores = True
        elif option == b"LIMIT" and len(options) >= 2:
            offset = parse_int(options[0])
            count = parse_int(options[1])
            options = options[2:]
        elif option == b"REV" and is_reversed is None:
            is_reversed = True
        elif option in (b"BYSCORE", b"BYLEX") and by is None:
            by = "score" if option == b"BYSCORE" else "name"
        else:
            raise CommandError(SYNTAX_ERROR)
    by = by or "rank"
    if count != -1 and by == "rank":
        raise CommandError(
            f"{SYNTAX_ERROR}, LIMIT is only supported in combination with either BYSCORE or BYLEX"
        )
    if with_scores and by == "name":
        raise CommandError(f"{SYNTAX_ERROR}, WITHSCORES not supported in combination with BYLEX")
    select_ascending = parse_bounds(
        by, *(arguments[1::-1] if is_reversed and by != "rank" else arguments[:2])
    )

    def select(ranked: Ranked) -> range:
        ranks = select_ascending(ranked)
        if by == "rank":
            last = len(ranked) - 1
            return range(last - ranks.start, last - ranks.stop, -1) if is_reversed else ranks
        ranks = ranks[::-1] if is_reversed else ranks
        return range(0) if offset < 0 else ranks[offset:][: count if count >= 0 else None]

    return RangeQuery(select, with_scores)
