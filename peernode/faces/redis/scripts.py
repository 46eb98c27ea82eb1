"""EVAL and EVALSHA for the scripts that packages send: each is written here as a function, and no other one runs.

Scripts are known by the SHA-1 of their words: without comments, and whatever stands between the words. So a release
that only lays out its script in another way is still known. A client may load any script, and hears when it calls one
that is not known what to do instead.
"""

from __future__ import annotations

import re
from collections import OrderedDict
from collections.abc import Callable, Iterator
from hashlib import sha1
from typing import TYPE_CHECKING

from peernode.protocol.life import TIME_MS_MAX

from .command import Command, Later, container
from .expiry import invalid_time
from .globs import beginning, compiled
from .keys import all_keys
from .numbers import integer
from .reply import NOTHING, OK, ONE, ZERO, Failure, array, bulk, number
from .requests import whole
from .strings import incrby

if TYPE_CHECKING:
    from .session import Session

Script = Callable[["Session", list[bytes], list[bytes]], bytes]
"""Answers a call with these keys and arguments. Raises Failure."""

LOADED_MAX = 1000
NOT_KNOWN = (
    "ERR this script is not known here, and there is no Lua: only the scripts of some packages run (see the guide). "
    "For a lock use `peernode lock`, for several keys at once MULTI and WATCH, or `peernode txn`"
)
WORDS = re.compile(rb"\w+|[^\w\s]")
COMMENT = re.compile(rb"--[^\n]*")


def essence(text: bytes) -> str:
    """The SHA-1 of a script's words."""
    plain = COMMENT.sub(b"", text).replace(b"'", b'"')
    return sha1(b" ".join(WORDS.findall(plain))).hexdigest()


# What the scripts are made of


def left_ms(session: Session, key: bytes) -> int:
    """As PTTL says it: -1 for ever, -2 there is none."""
    found = session.database.find(key)
    if found is None:
        return -2
    return found.expires_ms - session.face.time_ms if found.is_timed else -1


def end_of(session: Session, ttl_ms: int) -> int:
    """Raises Failure if no key can end then."""
    ends_ms = session.face.time_ms + ttl_ms
    if ttl_ms <= 0 or ends_ms > TIME_MS_MAX:
        raise invalid_time("set")
    return ends_ms


def live_for(session: Session, key: bytes, ttl_ms: int) -> None:
    found = session.database.find(key)
    if found is not None and ttl_ms > 0:
        session.database.renew(found, end_of(session, ttl_ms))
    elif found is not None:
        session.database.delete(key)


def put_for(session: Session, key: bytes, value: bytes, ttl_ms: int) -> None:
    session.database.put(key, value, end_of(session, ttl_ms))


def add(session: Session, key: bytes, by: bytes) -> int:
    return int(incrby(session, [b"incrby", key, by])[1:-2])


def count_of(session: Session, key: bytes) -> int:
    return whole(session.database.get(key) or b"") or 0


# Locks: redis-py, coredis, redlock, Laravel, Nextcloud


def release(session: Session, keys: list[bytes], arguments: list[bytes]) -> bytes:
    """Delete what still has this value."""
    mine = [key for key in keys if session.database.get(key) == arguments[0]]
    return number(sum(map(session.database.delete, mine)))


def extend(session: Session, keys: list[bytes], arguments: list[bytes]) -> bytes:
    """Live longer by so many ms, or, if the third argument is not 0, for so many from now on."""
    left = left_ms(session, keys[0])
    if session.database.get(keys[0]) != arguments[0] or left < 0:
        return ZERO
    ttl_ms = integer(arguments[1]) + (left if arguments[2:3] in ([], [b"0"]) else 0)
    if ttl_ms > 0:
        live_for(session, keys[0], ttl_ms)
    return ONE


def renew(session: Session, keys: list[bytes], arguments: list[bytes]) -> bytes:
    """Live for so many ms from now on."""
    if session.database.get(keys[0]) != arguments[0]:
        return ZERO
    if integer(arguments[1]) > 0:
        live_for(session, keys[0], integer(arguments[1]))
    return ONE


def acquire_all(session: Session, keys: list[bytes], arguments: list[bytes]) -> bytes:
    if any(session.database.find(key) for key in keys):
        return ZERO
    return _put_all(session, keys, arguments)


def extend_all(session: Session, keys: list[bytes], arguments: list[bytes]) -> bytes:
    if any(session.database.get(key) != arguments[0] for key in keys):
        return ZERO
    return _put_all(session, keys, arguments)


def _put_all(session: Session, keys: list[bytes], arguments: list[bytes]) -> bytes:
    for key in keys:
        put_for(session, key, arguments[0], integer(arguments[1]))
    return number(len(keys))


# Caches: django-redis, Laravel, Nextcloud, Rails


def add_to_old(session: Session, keys: list[bytes], arguments: list[bytes]) -> bytes:
    if session.database.find(keys[0]) is None:
        return session.null
    return incrby(session, [b"incrby", keys[0], arguments[0]])


def add_to_any(session: Session, keys: list[bytes], arguments: list[bytes]) -> bytes:
    return incrby(session, [b"incrby", keys[0], arguments[0]])


def take_from_old(session: Session, keys: list[bytes], arguments: list[bytes]) -> bytes:
    if session.database.find(keys[0]) is None:
        return bulk(b"NEX")
    return number(add(session, keys[0], b"%d" % -integer(arguments[0])))


def put_new(session: Session, keys: list[bytes], arguments: list[bytes]) -> bytes:
    if session.database.find(keys[0]) is not None:
        return session.null
    put_for(session, keys[0], arguments[0], integer(arguments[1]) * 1000)
    return b"+OK\r\n"


def swap(session: Session, keys: list[bytes], arguments: list[bytes]) -> bytes:
    if session.database.get(keys[0]) != arguments[0]:
        return ZERO
    session.database.put(keys[0], arguments[1])
    return ONE


def delete_others(session: Session, keys: list[bytes], arguments: list[bytes]) -> bytes:
    """Delete what has another value."""
    return ZERO if session.database.get(keys[0]) == arguments[0] else number(session.database.delete(keys[0]))


def renew_s(session: Session, keys: list[bytes], arguments: list[bytes]) -> bytes:
    if session.database.get(keys[0]) != arguments[0]:
        return ZERO
    live_for(session, keys[0], integer(arguments[1]) * 1000)
    return ONE


def _matching(session: Session, pattern: bytes) -> Iterator[bytes]:
    matches = compiled(pattern).fullmatch
    for page in all_keys(session.database, beginning(pattern)):
        yield from (entry.key for entry in page if matches(entry.key))


def delete_matching(session: Session, _: list[bytes], arguments: list[bytes]) -> bytes:
    for key in list(_matching(session, arguments[0])):
        session.database.delete(key)
    return session.null


def delete_matching_key(session: Session, keys: list[bytes], _: list[bytes]) -> bytes:
    return number(sum(map(session.database.delete, list(_matching(session, keys[0])))))


# Rate limits: limits, rate-limit-redis, rate-limiter-flexible


def count_in_window(session: Session, keys: list[bytes], arguments: list[bytes]) -> bytes:
    total = add(session, keys[0], arguments[1])
    if total == integer(arguments[1]):
        live_for(session, keys[0], integer(arguments[0]) * 1000)
    return number(total)


def shift(session: Session, keys: list[bytes], window_ms: int) -> None:
    """If the window of the second key is over, it becomes the one before."""
    end_of(session, window_ms)
    old, current = keys
    left = left_ms(session, current)
    if 0 < left < window_ms:
        found = session.database.find(current)
        assert found is not None
        session.database.put(old, found.value or b"", found.expires_ms)
        put_for(session, current, b"0", left + window_ms)


def sliding_window(session: Session, keys: list[bytes], arguments: list[bytes]) -> bytes:
    keys = keys[:2]
    shift(session, keys, integer(arguments[0]) * 1000)
    return array(
        [
            part
            for key in keys
            for part in (session.found(session.database.get(key)), number(left_ms(session, key)))
        ]
    )


def count_in_sliding_window(session: Session, keys: list[bytes], arguments: list[bytes]) -> bytes:
    most, window_ms, amount = integer(arguments[0]), integer(arguments[1]) * 1000, integer(arguments[2])
    if amount > most:
        return session.null
    old, current = keys = keys[:2]
    shift(session, keys, window_ms)
    before = count_of(session, old) * max(0, left_ms(session, old)) // window_ms
    if before + count_of(session, current) + amount > most:
        return session.null
    if session.database.find(current) is not None:
        add(session, current, arguments[2])
    else:
        put_for(session, current, arguments[2], window_ms * 2)
    return ONE


def count_hit(session: Session, keys: list[bytes], arguments: list[bytes]) -> bytes:
    left = left_ms(session, keys[0])
    if left <= 0:
        put_for(session, keys[0], b"1", integer(arguments[0]))
        return array([ONE, number(integer(arguments[0]))])
    return array([number(add(session, keys[0], b"1")), number(left)])


def hits(session: Session, keys: list[bytes], _: list[bytes]) -> bytes:
    return array([session.found(session.database.get(keys[0])), number(left_ms(session, keys[0]))])


def consume(session: Session, keys: list[bytes], arguments: list[bytes]) -> bytes:
    ttl_ms = integer(arguments[1]) * 1000
    if session.database.find(keys[0]) is None:
        put_for(session, keys[0], b"0", ttl_ms)
    consumed, left = add(session, keys[0], arguments[0]), left_ms(session, keys[0])
    if left == -1:
        live_for(session, keys[0], ttl_ms)
        left = ttl_ms
    return array([number(consumed), number(left)])


SCRIPTS: dict[str, tuple[Script, int, int]] = {
    "ee34b679d8e838deffd5bb5463da34be18f86c4e": (release, 1, 1),
    "d23345adef2ec36d7c607d286f8cc208251c7176": (release, 1, 1),
    "05a7bcf80c462645dd3105a43ffa3bbc3ffbd67d": (release, 1, 1),
    "3702a5098e3b513c20da6629eee60a928e8afd6a": (extend, 1, 3),
    "f868e4cd76cc7dbab68fb4a9e56029c32ba6636f": (extend, 1, 2),
    "0858800e5ae826d8756aea7d66cdc51d2236c793": (renew, 1, 2),
    "2e0939ea326d82c65eb4d2f1404b4ec2901061fe": (renew, 1, 2),
    "e8ff9522a279029bd1fb2aac9ae21fc1e56cadb1": (acquire_all, 1, 2),
    "81b02b6e1afcccc32357dc8216b10648b4e4f2ba": (extend_all, 1, 2),
    "226b899eba7e347d764f1c9877746cb56083cc3f": (add_to_old, 1, 1),
    "cbe522f2453c1b2e5b44ab28f2fafc8229eb0612": (add_to_any, 1, 1),
    "7a527a07550b18861379b0a4191f5c0ef64b1003": (take_from_old, 1, 1),
    "2cc173a871a3f7133f5a602ea0644dc23d834a72": (put_new, 1, 2),
    "394167882e44d68110a139129b476febcd50d972": (swap, 1, 2),
    "e64b871ecc503e8f8aa3927832a4dec4dcf690d7": (delete_others, 1, 1),
    "9031ca755794c4497b5de438093daeefd1a522da": (renew_s, 1, 2),
    "72f25f16b4a3a53de2645002c9a47def25846238": (delete_matching, 0, 1),
    "eaac6478361d266999bbd3fcd4421082f17caa9a": (delete_matching_key, 1, 0),
    "e6be61ab694c1df1c54e101de48dc31f85f37ac3": (count_in_window, 1, 2),
    "17703ace3e959c24c6200f47614d3bec9cea78a5": (sliding_window, 2, 1),
    "b9a6b7a622537ceaf932145a12a5a0fc0fcfe7a0": (count_in_sliding_window, 2, 3),
    "8a9406babdf7c6c27191247ae5f8d0a330dc5eb2": (count_hit, 1, 1),
    "f81e362719998bd6c39f1126ba9ed1e25633d2df": (hits, 1, 0),
    "91fb6ec5c584e280d549775df592b7ca9766efa2": (consume, 1, 2),
}
"""By `essence`, with how many keys and arguments it needs at least."""


class Loaded:
    """The latest scripts that clients have sent: the SHA-1 of their text, by which they are called, and `essence`."""

    def __init__(self) -> None:
        self._essences: OrderedDict[bytes, str] = OrderedDict()

    def load(self, text: bytes) -> bytes:
        name = sha1(text).hexdigest().encode()
        if name not in self._essences:
            self._essences[name] = essence(text)
            if len(self._essences) > LOADED_MAX:
                self._essences.popitem(last=False)
        return name

    def find(self, name: bytes) -> str | None:
        return self._essences.get(name.lower())

    def clear(self) -> None:
        self._essences.clear()


# Commands


def evaluate(session: Session, arguments: list[bytes]) -> bytes | Later:
    return call(session, session.face.scripts.load(arguments[1]), arguments)


def evalsha(session: Session, arguments: list[bytes]) -> bytes | Later:
    return call(session, arguments[1], arguments)


def call(session: Session, name: bytes, arguments: list[bytes]) -> bytes | Later:
    script, keys, given = called(session, name, arguments)
    return script(session, keys, given)


def called(session: Session, name: bytes, arguments: list[bytes]) -> tuple[Script, list[bytes], list[bytes]]:
    """The script that is meant, its keys and arguments. Raises Failure."""
    count = integer(arguments[2])
    if count > len(arguments) - 3:
        raise Failure("ERR Number of keys can't be greater than number of args")
    if count < 0:
        raise Failure("ERR Number of keys can't be negative")
    found = session.face.scripts.find(name)
    if found is None:
        raise Failure("NOSCRIPT No matching script. Please use EVAL.")
    if found not in SCRIPTS:
        raise Failure(NOT_KNOWN)
    script, keys_min, arguments_min = SCRIPTS[found]
    keys, given = arguments[3 : 3 + count], arguments[3 + count :]
    if len(keys) < keys_min or len(given) < arguments_min:
        raise Failure(f"ERR this script takes {keys_min} keys and {arguments_min} arguments")
    return script, keys, given


def load(session: Session, arguments: list[bytes]) -> bytes:
    return bulk(session.face.scripts.load(arguments[2]))


def exists(session: Session, arguments: list[bytes]) -> bytes:
    return array([ZERO if session.face.scripts.find(name) is None else ONE for name in arguments[2:]])


def flush(session: Session, arguments: list[bytes]) -> bytes:
    if len(arguments) > 3 or (len(arguments) == 3 and arguments[2].upper() not in (b"ASYNC", b"SYNC")):
        raise Failure("ERR SCRIPT FLUSH only support SYNC|ASYNC option")
    session.face.scripts.clear()
    return b"+OK\r\n"


def kill(_: Session, __: list[bytes]) -> bytes:
    raise Failure("NOTBUSY No scripts in execution right now.")


def function(_: Session, __: list[bytes]) -> bytes:
    raise Failure(NOT_KNOWN.replace("this script is", "functions are"))


COMMANDS = (
    Command("eval", -3, evaluate, key_count_at=2),
    Command("evalsha", -3, evalsha, key_count_at=2),
    Command("eval_ro", -3, evaluate, key_count_at=2),
    Command("evalsha_ro", -3, evalsha, key_count_at=2),
    Command("fcall", -3, function),
    Command("fcall_ro", -3, function),
    container(
        "function",
        Command("function|load", -3, function),
        Command("function|flush", -2, lambda *_: OK),  # there are none
        Command("function|list", -2, lambda *_: NOTHING),
    ),
    container(
        "script",
        Command("script|load", 3, load),
        Command("script|exists", -3, exists),
        Command("script|flush", -2, flush),
        Command("script|kill", 2, kill),
    ),
)
