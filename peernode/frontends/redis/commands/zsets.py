"""Commands on sorted sets. The value of a member is its score, as the text that Redis replies with."""

from bisect import bisect_left
from functools import partial
from math import isnan

from peernode.protocol.collections.layout import CollectionKind
from peernode.protocol.limits import COMMAND_ROWS_MAX

from ..collections.collection import CollectionView, add_members, check_row_count, replace_collection
from ..collections.listing import (
    bulk_array,
    iter_with_budget,
    member_pairs,
    parse_pop_count,
    random_names,
    scan_members,
)
from ..database import MEMBERS_PER_WRITE, RedisDatabase
from ..interfaces import DeferredReply, IncrementalWork
from ..resp.encoder import NOT_FLOAT, SYNTAX_ERROR, CommandError, array, bulk, number
from ..resp.numbers import INT64_MAX, format_double, parse_double, parse_int
from ..resp.parser import try_parse_int
from ..session import ALL_KEYS, SOURCE_KEYS, Command, RedisSession
from .zset_ranges import RangeKind, Ranked, members_at, parse_bounds, parse_range

KEY = (1, 1, 1)
ZADD_FLAGS = frozenset((b"NX", b"XX", b"GT", b"LT", b"CH", b"INCR"))
CORRUPT_VALUE = "ERR the value of this key is corrupt; delete the key"


def sorted_set_at(session: RedisSession, key: bytes) -> CollectionView:
    return CollectionView(session.database, key, CollectionKind.ZSET)


def score_of(members: CollectionView, name: bytes) -> float | None:
    text = members.value(name)
    return None if text is None else parse_double(text, CORRUPT_VALUE)


def encode_score(session: RedisSession, score: float | None) -> bytes:
    if score is None:
        return session.null
    return bulk(format_double(score)) if session.protocol == 2 else b",%b\r\n" % format_double(score)


def encode_members(
    session: RedisSession, selected: Ranked, *, with_scores: bool, is_nested: bool | None = None
) -> bytes:
    """Encode a reply that lists sorted set members, optionally with their scores.

    `is_nested` selects an array of pairs instead of a flat array. By default only RESP3 replies are nested.
    """
    names = [name for _, name in selected]
    if not with_scores:
        return bulk_array(session, names)
    scores = [score for score, _ in selected]
    return member_pairs(session, names, scores, partial(encode_score, session), is_nested=is_nested)


def store_ranked(session: RedisSession, key: bytes, selected: Ranked) -> bytes:
    """Replace a key with a sorted set of the `selected` members, and return their count as the reply."""
    check_row_count(len(selected))
    replace_collection(
        session.database,
        key,
        CollectionKind.ZSET,
        [(name, format_double(score), 0) for score, name in selected],
    )
    return number(len(selected))


def pop(
    session: RedisSession, members: CollectionView, count: int, step: int, *, is_nested: bool | None
) -> bytes:
    """Remove the lowest members, or the highest if `step` is -1, and return the reply that lists them."""
    ranked = members.ranked
    ranks = range(len(ranked))[::step][:count]
    check_row_count(len(ranks))
    selected = members_at(ranked, ranks)
    reply = encode_members(session, selected, with_scores=True, is_nested=is_nested)
    members.write({name: None for _, name in selected})
    return reply


def zadd(session: RedisSession, arguments: list[bytes], flags: frozenset[bytes] = frozenset()) -> bytes:
    key, rest = arguments[1], arguments[2:]
    while rest and rest[0].upper() in ZADD_FLAGS:
        session.context.budget.checkpoint()
        flags, rest = flags | {rest[0].upper()}, rest[1:]
    if len(rest) % 2 or not rest:
        raise CommandError(SYNTAX_ERROR)
    if not flags:
        values = {
            rest[at + 1]: format_double(parse_double(rest[at], NOT_FLOAT)) for at in range(0, len(rest), 2)
        }
        return number(add_members(session.database, key, CollectionKind.ZSET, values))
    check_zadd_flags(flags, len(rest))
    pairs = [
        (parse_double(score, NOT_FLOAT), name) for score, name in zip(rest[::2], rest[1::2], strict=True)
    ]
    members = sorted_set_at(session, key)
    scores = dict[bytes, float]()
    added = 0
    changed = 0
    last = None
    for score, name in pairs:
        old = scores[name] if name in scores else score_of(members, name)
        if (last := score_after(flags, old, score)) is not None:
            added, changed = added + (old is None), changed + (old not in (None, last))
            scores[name] = last
    members.write({name: format_double(score) for name, score in scores.items()})
    return encode_score(session, last) if b"INCR" in flags else number(added + changed * (b"CH" in flags))


def check_zadd_flags(flags: frozenset[bytes], count: int) -> None:
    if {b"NX", b"XX"} <= flags:
        raise CommandError("ERR XX and NX options at the same time are not compatible")
    if len(flags & {b"NX", b"GT", b"LT"}) > 1:
        raise CommandError("ERR GT, LT, and/or NX options at the same time are not compatible")
    if b"INCR" in flags and count > 2:
        raise CommandError("ERR INCR option supports a single increment-element pair")


def score_after(flags: frozenset[bytes], old: float | None, score: float) -> float | None:
    """Return the score that ZADD with these options gives a member, or None if it leaves the member alone."""
    if old is None or b"NX" in flags:
        return score if old is None and b"XX" not in flags else None
    if isnan(score := score + old if b"INCR" in flags else score):
        raise CommandError("ERR resulting score is not a number (NaN)")
    return None if (b"GT" in flags and score <= old) or (b"LT" in flags and score >= old) else score


def zrem(session: RedisSession, arguments: list[bytes]) -> bytes:
    return number(sorted_set_at(session, arguments[1]).remove(arguments[2:]))


def zcard(session: RedisSession, arguments: list[bytes]) -> bytes:
    return number(len(sorted_set_at(session, arguments[1]).members))


def zscore(session: RedisSession, arguments: list[bytes]) -> bytes:
    return encode_score(session, score_of(sorted_set_at(session, arguments[1]), arguments[2]))


def zmscore(session: RedisSession, arguments: list[bytes]) -> bytes:
    members = sorted_set_at(session, arguments[1])
    return array([encode_score(session, score_of(members, name)) for name in arguments[2:]])


def zscan(session: RedisSession, arguments: list[bytes]) -> bytes:
    return scan_members(session, arguments, CollectionKind.ZSET)


def zrandmember(session: RedisSession, arguments: list[bytes]) -> bytes:
    count, with_scores = parse_int(arguments[2]) if len(arguments) > 2 else 1, len(arguments) > 3
    if with_scores and [word.upper() for word in arguments[3:]] != [b"WITHSCORES"]:
        raise CommandError(SYNTAX_ERROR)
    if with_scores and count > INT64_MAX // 2:
        raise CommandError("ERR value is out of range")
    sorted_set = sorted_set_at(session, arguments[1])
    names, members = random_names(session, sorted_set, count), sorted_set.members
    if len(arguments) == 2:
        return session.bulk_or_null(names[0] if names else None)
    selected = [(float(members[name].value), name) for name in iter_with_budget(session, names)]
    return encode_members(session, selected, with_scores=with_scores)


def zrangestore(session: RedisSession, arguments: list[bytes]) -> bytes:
    select = parse_range(arguments[3:], None, None, allows_scores=False).select
    ranked = sorted_set_at(session, arguments[2]).ranked
    return store_ranked(session, arguments[1], members_at(ranked, select(ranked)))


def zmpop(session: RedisSession, arguments: list[bytes]) -> bytes:
    if (keys := try_parse_int(arguments[1])) is None or keys < 1:
        raise CommandError("ERR numkeys should be greater than 0")
    end, *options = [word.upper() for word in arguments[keys + 2 :]] or [b""]
    if end not in (b"MIN", b"MAX") or (options and (options[0] != b"COUNT" or len(options) < 2)):
        raise CommandError(SYNTAX_ERROR)
    if (count := try_parse_int(options[1]) if options else 1) is None or count < 1:
        raise CommandError("ERR count should be greater than 0")
    if len(options) > 2:
        raise CommandError(SYNTAX_ERROR)
    for key in arguments[2 : keys + 2]:
        if (members := sorted_set_at(session, key)).exists:
            popped = pop(session, members, count, 1 if end == b"MIN" else -1, is_nested=True)
            event = "z zpopmin" if end == b"MIN" else "z zpopmax"
            session.frontend.changes.record_event(session.database, key, event, writer=session)
            return array([bulk(key), popped])
    return session.null_array


def range_command(name: str, by: RangeKind | None, is_reversed: bool | None) -> Command:
    def run(session: RedisSession, arguments: list[bytes]) -> bytes:
        select, with_scores = parse_range(arguments[2:], by, is_reversed)
        ranked = sorted_set_at(session, arguments[1]).ranked
        return encode_members(session, members_at(ranked, select(ranked)), with_scores=with_scores)

    return Command(name, -4, run, KEY, indexed=ALL_KEYS)


def count_command(name: str, by: RangeKind) -> Command:
    def run(session: RedisSession, arguments: list[bytes]) -> bytes:
        select = parse_bounds(by, *arguments[2:])
        return number(len(select(sorted_set_at(session, arguments[1]).ranked)))

    return Command(name, 4, run, KEY, indexed=ALL_KEYS)


def remove_range_command(name: str, by: RangeKind) -> Command:
    def run(session: RedisSession, arguments: list[bytes]) -> bytes | DeferredReply:
        select, members = parse_bounds(by, *arguments[2:]), sorted_set_at(session, arguments[1])
        ranked = members.ranked
        # Removing a rank shifts all higher ones in the index.
        selected = members_at(ranked, select(ranked))[::-1]
        if len(selected) > COMMAND_ROWS_MAX and not session.is_atomic:
            return session.run_incrementally(remove_in_slices(session.database, arguments[1], selected))
        members.write({member: None for _, member in selected})
        return number(len(selected))

    return Command(name, 4, run, KEY, writes=True, events=(f"z {name}",), indexed=ALL_KEYS)


def remove_in_slices(database: RedisDatabase, key: bytes, selected: Ranked) -> IncrementalWork:
    """Remove sorted set members in batches, yielding to other clients between batches.

    A member whose score changes in the meantime is not removed.
    """
    removed = 0
    for start in range(0, len(selected), MEMBERS_PER_WRITE):
        members = CollectionView(database, key, CollectionKind.ZSET)
        batch = selected[start : start + MEMBERS_PER_WRITE]
        unchanged = {name: None for score, name in batch if score_of(members, name) == score}
        members.write(unchanged)
        removed += len(unchanged)
        yield
    return number(removed)


def rank_command(name: str, step: int) -> Command:
    def run(session: RedisSession, arguments: list[bytes]) -> bytes:
        if len(arguments) > 4:
            raise CommandError(f"ERR wrong number of arguments for '{name}' command")
        if len(arguments) == 4 and arguments[3].upper() != b"WITHSCORE":
            raise CommandError(SYNTAX_ERROR)
        members = sorted_set_at(session, arguments[1])
        if (score := score_of(members, arguments[2])) is None:
            return session.null if len(arguments) == 3 else session.null_array
        ranked = members.ranked
        rank = bisect_left(ranked, (score, arguments[2]))
        reply = number(rank if step > 0 else len(ranked) - 1 - rank)
        return reply if len(arguments) == 3 else array([reply, encode_score(session, score)])

    return Command(name, -3, run, KEY, indexed=ALL_KEYS)


def pop_command(name: str, step: int) -> Command:
    def run(session: RedisSession, arguments: list[bytes]) -> bytes:
        count, is_nested = parse_pop_count(arguments), None if len(arguments) == 3 else False
        return pop(session, sorted_set_at(session, arguments[1]), count, step, is_nested=is_nested)

    return Command(name, -2, run, KEY, writes=True, events=(f"z {name}",), indexed=ALL_KEYS)


COMMANDS = (
    Command("zadd", -4, zadd, KEY, writes=True, events=("z zadd",)),
    Command(
        "zincrby",
        4,
        lambda at, arguments: zadd(at, arguments, frozenset([b"INCR"])),
        KEY,
        writes=True,
        events=("z zincr",),
    ),
    Command("zrem", -3, zrem, KEY, writes=True, events=("z zrem",)),
    Command("zmpop", -4, zmpop, key_count_at=1, writes=True, events=("z zpopmin",), indexed=ALL_KEYS),
    Command("zcard", 2, zcard, KEY, indexed=ALL_KEYS),
    Command("zscore", 3, zscore, KEY),
    Command("zmscore", -3, zmscore, KEY),
    Command("zrandmember", -2, zrandmember, KEY, indexed=ALL_KEYS),
    Command("zscan", -3, zscan, KEY),
    Command(
        "zrangestore", -5, zrangestore, (1, 2, 1), writes=True, events=("z zrangestore",), indexed=SOURCE_KEYS
    ),
    range_command("zrange", None, None),
    range_command("zrevrange", "rank", True),
    range_command("zrangebyscore", "score", False),
    range_command("zrevrangebyscore", "score", True),
    range_command("zrangebylex", "name", False),
    range_command("zrevrangebylex", "name", True),
    count_command("zcount", "score"),
    count_command("zlexcount", "name"),
    remove_range_command("zremrangebyrank", "rank"),
    remove_range_command("zremrangebyscore", "score"),
    remove_range_command("zremrangebylex", "name"),
    rank_command("zrank", 1),
    rank_command("zrevrank", -1),
    pop_command("zpopmin", 1),
    pop_command("zpopmax", -1),
)
