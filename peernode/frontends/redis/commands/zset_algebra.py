"""ZUNION, ZINTER and ZDIFF, which combine sorted sets. A plain set counts as a sorted set whose scores are all 1."""

from collections.abc import Callable, Iterable
from math import isnan
from operator import add
from typing import NamedTuple

from peernode.protocol.collections.layout import CollectionKind

from ..collections.collection import CollectionView, members_of_all
from ..collections.listing import iter_with_budget
from ..resp.encoder import SYNTAX_ERROR, CommandError, number
from ..resp.numbers import parse_double, parse_int
from ..resp.parser import try_parse_int
from ..session import ALL_KEYS, SOURCE_KEYS, Command, RedisSession
from .sets import Combine, difference, intersection, union
from .zsets import encode_members, store_ranked

Aggregate = Callable[[float, float], float]
AGGREGATES: dict[bytes, Aggregate] = {b"SUM": add, b"MIN": min, b"MAX": max}
WEIGHT_OPTIONS = (b"WEIGHTS", b"AGGREGATE")


class CombinedScores(NamedTuple):
    """The scores that result from combining sorted sets, and the request's WITHSCORES and LIMIT options."""

    scores: dict[bytes, float]
    with_scores: bool
    limit: int


def operand_at(session: RedisSession, key: bytes) -> CollectionView:
    state = session.database.state(key)
    return CollectionView(
        session.database,
        key,
        CollectionKind.SET if state and state.kind is CollectionKind.SET else CollectionKind.ZSET,
    )


def combine_scores(
    session: RedisSession, name: str, arguments: list[bytes], combine: Combine, allowed: Iterable[bytes]
) -> CombinedScores:
    """Compute the union, intersection or difference of the sorted sets that `arguments` names.

    `arguments` starts with the number of keys. Raises `CommandError` if the arguments are invalid.
    """
    if (count := parse_int(arguments[0])) < 1:
        raise CommandError(f"ERR at least 1 input key is needed for '{name}' command")
    if count >= len(arguments):
        raise CommandError(SYNTAX_ERROR)
    keys, options = arguments[1 : count + 1], arguments[count + 1 :]
    by_key = members_of_all([operand_at(session, key) for key in dict.fromkeys(keys)])
    weights = [1.0] * count
    aggregate = AGGREGATES[b"SUM"]
    with_scores = False
    limit = 0
    while options:
        session.context.budget.checkpoint()
        option, *options = options[0].upper(), *options[1:]
        match option if option in allowed else None, options:
            case b"WITHSCORES", _:
                with_scores = True
            case b"WEIGHTS", _ if len(options) >= count:
                weights = [
                    parse_double(option, "ERR weight value is not a float") for option in options[:count]
                ]
                options = options[count:]
            case b"AGGREGATE", [aggregate_name, *options] if aggregate_name.upper() in AGGREGATES:
                aggregate = AGGREGATES[aggregate_name.upper()]
            case b"LIMIT", [limit_text, *options]:
                if (requested := try_parse_int(limit_text)) is None or (limit := requested) < 0:
                    raise CommandError("ERR LIMIT can't be negative")
            case _:
                raise CommandError(SYNTAX_ERROR)

    names = set(combine([by_key[key] for key in (keys[0], *dict.fromkeys(keys[1:]))]))
    scores: dict[bytes, float] = {}
    # Redis begins with the smallest set. The order affects rounding, and sums of opposite infinities.
    for key, weight in sorted(zip(keys, weights, strict=True), key=lambda operand: len(by_key[operand[0]])):
        for member in iter_with_budget(session, by_key[key].values()):
            if member.name in names:
                score = float(member.value or 1) * weight
                if member.name in scores:
                    # Infinity times 0 is NaN. In an intersection, it resets a sum, and MIN and MAX ignore it.
                    score = aggregate(
                        scores[member.name], score if combine is intersection else nan_to_zero(score)
                    )
                scores[member.name] = nan_to_zero(score)
    return CombinedScores(scores, with_scores, limit)


def nan_to_zero(score: float) -> float:
    return 0.0 if isnan(score) else score


def zset_operation_commands(
    name: str, combine: Combine, allowed: tuple[bytes, ...]
) -> tuple[Command, Command]:
    """Build the command definitions for ZUNION, ZINTER or ZDIFF and its STORE variant.

    `allowed` lists the options that both commands accept.
    """

    def read(session: RedisSession, arguments: list[bytes]) -> bytes:
        result = combine_scores(session, name, arguments[1:], combine, (*allowed, b"WITHSCORES"))
        in_order = sorted((score, member) for member, score in result.scores.items())
        return encode_members(session, in_order, with_scores=result.with_scores)

    def store(session: RedisSession, arguments: list[bytes]) -> bytes:
        result = combine_scores(session, f"{name}store", arguments[2:], combine, allowed)
        return store_ranked(
            session, arguments[1], sorted((score, member) for member, score in result.scores.items())
        )

    events = (f"z {name}store",)
    return (
        Command(name, -3, read, key_count_at=1, indexed=ALL_KEYS),
        Command(
            f"{name}store",
            -4,
            store,
            (1, 1, 1),
            key_count_at=2,
            writes=True,
            events=events,
            indexed=SOURCE_KEYS,
        ),
    )


def zintercard(session: RedisSession, arguments: list[bytes]) -> bytes:
    result = combine_scores(session, "zintercard", arguments[1:], intersection, (b"LIMIT",))
    return number(min(len(result.scores), result.limit or len(result.scores)))


COMMANDS = (
    *zset_operation_commands("zunion", union, WEIGHT_OPTIONS),
    *zset_operation_commands("zinter", intersection, WEIGHT_OPTIONS),
    *zset_operation_commands("zdiff", difference, ()),
    Command("zintercard", -3, zintercard, key_count_at=1, indexed=ALL_KEYS),
)
