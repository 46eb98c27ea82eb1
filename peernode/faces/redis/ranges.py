"""Which members of a sorted set a command means: by their places, their scores, or their names."""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal, NamedTuple

from .numbers import double, integer
from .reply import SYNTAX, Failure

Ranked = list[tuple[float, bytes]]
"""Scores and names, the lowest first."""
By = Literal["rank", "score", "name"]
Pick = Callable[[Ranked], Ranked]

OPTIONS_MAX = 100
"""Words after the bounds. Only repeated options make more than seven, and parsing them takes quadratic time."""


class Range(NamedTuple):
    pick: Pick
    with_scores: bool


def between(by: By, low: bytes, high: bytes) -> Pick:
    """Raises Failure."""
    if by == "rank":
        first, last = integer(low), integer(high)
        return lambda ranked: ranked[
            max(0, first + len(ranked) * (first < 0)) : max(0, last + 1 + len(ranked) * (last < 0))
        ]
    if by == "score":
        (least, above), (most, below) = score_bound(low), score_bound(high)
        return lambda ranked: [
            it
            for it in ranked
            if least <= it[0] <= most and not ((above and it[0] == least) or (below and it[0] == most))
        ]
    if not all(it in (b"-", b"+") or it[:1] in (b"(", b"[") for it in (low, high)):
        raise Failure("ERR min or max not valid string range item")
    return lambda ranked: [it for it in ranked if is_behind(it[1], low) and is_before(it[1], high)]


def score_bound(text: bytes) -> tuple[float, bool]:
    """And whether it is left out itself."""
    return double(text.removeprefix(b"(").lstrip() or b"0", "ERR min or max is not a float"), text.startswith(
        b"("
    )


def is_behind(name: bytes, low: bytes) -> bool:
    return low == b"-" or (low != b"+" and (name > low[1:] or low == b"[" + name))


def is_before(name: bytes, high: bytes) -> bool:
    return high == b"+" or (high != b"-" and (name < high[1:] or high == b"[" + name))


def range_of(
    arguments: list[bytes], by: By | None, is_reversed: bool | None, *, may_tell_scores: bool = True
) -> Range:
    """Of two bounds and the options of ZRANGE; what is None may be said there. Raises Failure."""
    with_scores, offset, count, options = False, 0, -1, arguments[2:]
    if len(options) > OPTIONS_MAX:
        raise Failure(SYNTAX)
    while options:
        word, *options = options[0].upper(), *options[1:]
        if word == b"WITHSCORES" and may_tell_scores:
            with_scores = True
        elif word == b"LIMIT" and len(options) >= 2:
            offset, count, options = integer(options[0]), integer(options[1]), options[2:]
        elif word == b"REV" and is_reversed is None:
            is_reversed = True
        elif word in (b"BYSCORE", b"BYLEX") and by is None:
            by = "score" if word == b"BYSCORE" else "name"
        else:
            raise Failure(SYNTAX)
    by = by or "rank"
    if count != -1 and by == "rank":
        raise Failure(f"{SYNTAX}, LIMIT is only supported in combination with either BYSCORE or BYLEX")
    if with_scores and by == "name":
        raise Failure(f"{SYNTAX}, WITHSCORES not supported in combination with BYLEX")
    inner = between(by, *(arguments[1::-1] if is_reversed and by != "rank" else arguments[:2]))

    def pick(ranked: Ranked) -> Ranked:
        found = inner(ranked[::-1] if is_reversed else ranked)
        return (
            found if by == "rank" else [] if offset < 0 else found[offset:][: count if count >= 0 else None]
        )

    return Range(pick, with_scores)
