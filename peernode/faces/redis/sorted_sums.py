"""ZUNION, ZINTER and ZDIFF: several sorted sets as one. A plain set counts as one whose scores are all 1."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import reduce
from math import isnan
from operator import add
from typing import TYPE_CHECKING, NamedTuple

from .command import Command
from .database import SORTED_SET, kind_of
from .numbers import double, double_text, integer
from .reply import SYNTAX, Failure, number
from .requests import whole
from .sets import Combine, difference, intersection, members, union
from .sorted_sets import listed, ranked

if TYPE_CHECKING:
    from .session import Session

Aggregate = Callable[[float, float], float]
AGGREGATES: dict[bytes, Aggregate] = {b"SUM": add, b"MIN": min, b"MAX": max}
WEIGHTED = (b"WEIGHTS", b"AGGREGATE")


class Sum(NamedTuple):
    scores: dict[bytes, float]
    with_scores: bool
    limit: int


def scores_of(session: Session, key: bytes) -> dict[bytes, float]:
    found = session.database.find(key)
    if found is not None and kind_of(found) == "set":
        return dict.fromkeys(members(session, key), 1.0)
    return {name: score for score, name in ranked(session, key)}


def summed(
    session: Session, name: str, given: list[bytes], combine: Combine, allowed: Iterable[bytes]
) -> Sum:
    """`given` begins with the number of keys. Raises Failure."""
    if (count := integer(given[0])) < 1:
        raise Failure(f"ERR at least 1 input key is needed for '{name}' command")
    if count >= len(given):
        raise Failure(SYNTAX)
    by_key = {key: scores_of(session, key) for key in dict.fromkeys(given[1 : count + 1])}
    sets, options = [by_key[key] for key in given[1 : count + 1]], given[count + 1 :]
    weights, aggregate, with_scores, limit = [1.0] * count, AGGREGATES[b"SUM"], False, 0
    while options:
        session.face.budget.step()
        word, *options = options[0].upper(), *options[1:]
        match word if word in allowed else None, options:
            case b"WITHSCORES", _:
                with_scores = True
            case b"WEIGHTS", _ if len(options) >= count:
                weights, options = (
                    [double(it, "ERR weight value is not a float") for it in options[:count]],
                    options[count:],
                )
            case b"AGGREGATE", [how, *options] if how.upper() in AGGREGATES:
                aggregate = AGGREGATES[how.upper()]
            case b"LIMIT", [most, *options]:
                if (told := whole(most)) is None or (limit := told) < 0:
                    raise Failure("ERR LIMIT can't be negative")
            case _:
                raise Failure(SYNTAX)

    def score(member: bytes) -> float:
        session.face.budget.step()
        parts = (
            or_zero(one[member] * weight) for one, weight in zip(sets, weights, strict=True) if member in one
        )
        return reduce(lambda so_far, part: or_zero(aggregate(so_far, part)), parts)

    return Sum(
        {member: score(member) for member in combine([sets[0], *{id(it): it for it in sets[1:]}.values()])},
        with_scores,
        limit,
    )


def or_zero(score: float) -> float:
    return 0.0 if isnan(score) else score


def combining(name: str, combine: Combine, allowed: tuple[bytes, ...]) -> tuple[Command, Command]:
    """The command that tells the sum, and the one that stores it."""

    def tell(session: Session, arguments: list[bytes]) -> bytes:
        found = summed(session, name, arguments[1:], combine, (*allowed, b"WITHSCORES"))
        in_order = sorted((score, member) for member, score in found.scores.items())
        return listed(session, in_order, with_scores=found.with_scores)

    def store(session: Session, arguments: list[bytes]) -> bytes:
        found = summed(session, f"{name}store", arguments[2:], combine, allowed)
        fields = {member: double_text(score) for member, score in found.scores.items()}
        return number(session.face.collections.replace(session, arguments[1], SORTED_SET, fields))

    stored = Command(
        f"{name}store", -4, store, (1, 1, 1), key_count_at=2, writes=True, events=(f"z {name}store",)
    )
    return Command(name, -3, tell, key_count_at=1), stored


def zintercard(session: Session, arguments: list[bytes]) -> bytes:
    found = summed(session, "zintercard", arguments[1:], intersection, (b"LIMIT",))
    return number(min(len(found.scores), found.limit or len(found.scores)))


COMMANDS = (
    *combining("zunion", union, WEIGHTED),
    *combining("zinter", intersection, WEIGHTED),
    *combining("zdiff", difference, ()),
    Command("zintercard", -3, zintercard, key_count_at=1),
)
