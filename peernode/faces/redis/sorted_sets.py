"""Commands on sorted sets: a member is a field, and its score the value, as Redis writes it (see fields.py)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from math import isnan
from typing import TYPE_CHECKING

from .command import Command
from .database import SORTED_SET
from .numbers import MOST, double, double_text, integer
from .picking import drawn, paired, pop_count, scanned
from .ranges import By, Ranked, between, range_of
from .reply import NOT_FLOAT, SYNTAX, Failure, array, bulk, number
from .requests import whole

if TYPE_CHECKING:
    from .session import Session

KEY = (1, 1, 1)
WORDS = frozenset((b"NX", b"XX", b"GT", b"LT", b"CH", b"INCR"))
DAMAGED = "ERR the value of this key is damaged; delete it"


def scores(session: Session, key: bytes) -> Mapping[bytes, bytes]:
    return session.face.collections.read(session, key, SORTED_SET)


def ranked(session: Session, key: bytes) -> Ranked:
    there = scores(session, key)
    try:
        return sorted(zip(map(float, there.values()), there, strict=True))
    except ValueError:
        raise Failure(DAMAGED) from None


def remove(session: Session, key: bytes, names: Iterable[bytes]) -> int:
    there = scores(session, key)
    return -session.face.collections.write(
        session, key, SORTED_SET, {it: None for it in names if it in there}
    )


def as_score(session: Session, score: bytes | float | None) -> bytes:
    if score is None:
        return session.null
    text = double_text(double(score, DAMAGED) if isinstance(score, bytes) else score)
    return bulk(text) if session.protocol == 2 else b",%b\r\n" % text


def listed(session: Session, found: Ranked, *, with_scores: bool) -> bytes:
    if not with_scores:
        return array([bulk(name) for _, name in found])
    return paired(session, [(bulk(name), as_score(session, score)) for score, name in found])


def zadd(session: Session, arguments: list[bytes], words: frozenset[bytes] = frozenset()) -> bytes:
    key, given = arguments[1], arguments[2:]
    while given and given[0].upper() in WORDS:
        session.face.budget.step()
        words, given = words | {given[0].upper()}, given[1:]
    check_words(words, len(given))
    wanted = [(double(score, NOT_FLOAT), name) for score, name in zip(given[::2], given[1::2], strict=True)]
    there, changes, added, changed, last = scores(session, key), dict[bytes, bytes](), 0, 0, None
    for score, name in wanted:
        known = changes.get(name) or there.get(name)
        old = None if known is None else double(known, DAMAGED)
        if (last := score_after(words, old, score)) is not None:
            added, changed = added + (old is None), changed + (old not in (None, last))
            changes[name] = double_text(last)
    session.face.collections.write(session, key, SORTED_SET, changes)
    return as_score(session, last) if b"INCR" in words else number(added + changed * (b"CH" in words))


def check_words(words: frozenset[bytes], count: int) -> None:
    if count % 2 or not count:
        raise Failure(SYNTAX)
    if {b"NX", b"XX"} <= words:
        raise Failure("ERR XX and NX options at the same time are not compatible")
    if len(words & {b"NX", b"GT", b"LT"}) > 1:
        raise Failure("ERR GT, LT, and/or NX options at the same time are not compatible")
    if b"INCR" in words and count > 2:
        raise Failure("ERR INCR option supports a single increment-element pair")


def score_after(words: frozenset[bytes], old: float | None, score: float) -> float | None:
    """None: the member stays as it is."""
    if old is None or b"NX" in words:
        return score if old is None and b"XX" not in words else None
    if isnan(score := score + old if b"INCR" in words else score):
        raise Failure("ERR resulting score is not a number (NaN)")
    return None if (b"GT" in words and score <= old) or (b"LT" in words and score >= old) else score


def zmscore(session: Session, arguments: list[bytes]) -> bytes:
    there = scores(session, arguments[1])
    return array([as_score(session, there.get(name)) for name in arguments[2:]])


def zrandmember(session: Session, arguments: list[bytes]) -> bytes:
    count, with_scores = integer(arguments[2]) if len(arguments) > 2 else 1, len(arguments) > 3
    if with_scores and [word.upper() for word in arguments[3:]] != [b"WITHSCORES"]:
        raise Failure(SYNTAX)
    if with_scores and count > MOST // 2:
        raise Failure("ERR value is out of range")
    found = drawn(session, ranked(session, arguments[1]), count)
    if len(arguments) == 2:
        return session.found(found[0][1] if found else None)
    return listed(session, found, with_scores=with_scores)


def zrangestore(session: Session, arguments: list[bytes]) -> bytes:
    found = range_of(arguments[3:], None, None, may_tell_scores=False).pick(ranked(session, arguments[2]))
    members = {name: double_text(score) for score, name in found}
    return number(session.face.collections.replace(session, arguments[1], SORTED_SET, members))


def zmpop(session: Session, arguments: list[bytes]) -> bytes:
    if (keys := whole(arguments[1])) is None or keys < 1:
        raise Failure("ERR numkeys should be greater than 0")
    end, *options = [word.upper() for word in arguments[keys + 2 :]] or [b""]
    if end not in (b"MIN", b"MAX") or (options and (options[0] != b"COUNT" or len(options) < 2)):
        raise Failure(SYNTAX)
    if (count := whole(options[1]) if options else 1) is None or count < 1:
        raise Failure("ERR count should be greater than 0")
    if len(options) > 2:
        raise Failure(SYNTAX)
    for key in arguments[2 : keys + 2]:
        if found := ranked(session, key)[:: 1 if end == b"MIN" else -1][:count]:
            remove(session, key, [name for _, name in found])
            return array(
                [bulk(key), array([array([bulk(name), as_score(session, score)]) for score, name in found])]
            )
    return session.null_array


def listing(name: str, by: By | None, is_reversed: bool | None) -> Command:
    def run(session: Session, arguments: list[bytes]) -> bytes:
        pick, with_scores = range_of(arguments[2:], by, is_reversed)
        return listed(session, pick(ranked(session, arguments[1])), with_scores=with_scores)

    return Command(name, -4, run, KEY)


def counting(name: str, by: By) -> Command:
    return Command(name, 4, lambda at, it: number(len(between(by, *it[2:])(ranked(at, it[1])))), KEY)


def removing(name: str, by: By) -> Command:
    def run(session: Session, arguments: list[bytes]) -> bytes:
        found = between(by, *arguments[2:])(ranked(session, arguments[1]))
        return number(remove(session, arguments[1], [name for _, name in found]))

    return Command(name, 4, run, KEY, writes=True, events=(f"z {name}",))


def placing(name: str, step: int) -> Command:
    def run(session: Session, arguments: list[bytes]) -> bytes:
        if len(arguments) > 4:
            raise Failure(f"ERR wrong number of arguments for '{name}' command")
        if len(arguments) == 4 and arguments[3].upper() != b"WITHSCORE":
            raise Failure(SYNTAX)
        for place, (score, member) in enumerate(ranked(session, arguments[1])[::step]):
            if member == arguments[2]:
                return (
                    number(place) if len(arguments) == 3 else array([number(place), as_score(session, score)])
                )
        return session.null if len(arguments) == 3 else session.null_array

    return Command(name, -3, run, KEY)


def popping(name: str, step: int) -> Command:
    def run(session: Session, arguments: list[bytes]) -> bytes:
        count = pop_count(arguments)
        found = ranked(session, arguments[1])[::step][:count]
        remove(session, arguments[1], [member for _, member in found])
        if len(arguments) == 3:
            return listed(session, found, with_scores=True)
        return array([part for score, member in found for part in (bulk(member), as_score(session, score))])

    return Command(name, -2, run, KEY, writes=True, events=(f"z {name}",))


COMMANDS = (
    Command("zadd", -4, zadd, KEY, writes=True, events=("z zadd",)),
    Command(
        "zincrby", 4, lambda at, it: zadd(at, it, frozenset([b"INCR"])), KEY, writes=True, events=("z zincr",)
    ),
    Command(
        "zrem", -3, lambda at, it: number(remove(at, it[1], it[2:])), KEY, writes=True, events=("z zrem",)
    ),
    Command("zmpop", -4, zmpop, key_count_at=1, writes=True, events=("z zpopmin",)),
    Command("zcard", 2, lambda at, it: number(len(scores(at, it[1]))), KEY),
    Command("zscore", 3, lambda at, it: as_score(at, scores(at, it[1]).get(it[2])), KEY),
    Command("zmscore", -3, zmscore, KEY),
    Command("zrandmember", -2, zrandmember, KEY),
    Command("zscan", -3, lambda at, it: scanned(it, lambda: scores(at, it[1])), KEY),
    Command("zrangestore", -5, zrangestore, (1, 2, 1), writes=True, events=("z zrangestore",)),
    listing("zrange", None, None),
    listing("zrevrange", "rank", True),
    listing("zrangebyscore", "score", False),
    listing("zrevrangebyscore", "score", True),
    listing("zrangebylex", "name", False),
    listing("zrevrangebylex", "name", True),
    counting("zcount", "score"),
    counting("zlexcount", "name"),
    removing("zremrangebyrank", "rank"),
    removing("zremrangebyscore", "score"),
    removing("zremrangebylex", "name"),
    placing("zrank", 1),
    placing("zrevrank", -1),
    popping("zpopmin", 1),
    popping("zpopmax", -1),
)
