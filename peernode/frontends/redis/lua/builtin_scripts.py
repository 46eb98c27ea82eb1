"""Python versions of the scripts of common lock, cache and rate limit packages, for nodes that have no Lua.

These scripts must work even where lupa cannot be installed. They are recognized by `Script.fingerprint`. Like a Lua
script, each one only calls commands, so it also works on keys that are cluster locks.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from ..resp.encoder import OK, ONE, ZERO, CommandError, array, bulk, number
from ..resp.numbers import parse_int
from ..resp.parser import try_parse_int
from .process import CommandCallback

NULL = b"$-1\r\n"


class CommandCaller:
    """The equivalent of `redis.call` for built-in scripts. A command that fails raises `CommandError`."""

    def __init__(self, call: CommandCallback, null: bytes) -> None:
        self._call = call
        self.null = null
        """The null reply in the client's protocol."""

    def __call__(self, *arguments: bytes | int) -> bytes:
        """Execute a Redis command, and return its reply encoded in RESP2."""
        reply = self._call(
            [argument if isinstance(argument, bytes) else b"%d" % argument for argument in arguments], 2
        )
        if reply.startswith(b"-"):
            raise CommandError(reply[1:-2].decode(errors="surrogateescape"))
        return reply

    def call_int(self, *arguments: bytes | int) -> int:
        return int(self(*arguments)[1:])

    def get(self, key: bytes) -> bytes | None:
        reply = self(b"get", key)
        return None if reply == NULL else reply.partition(b"\r\n")[2][:-2]

    def value_and_ttl(self, key: bytes) -> list[bytes]:
        value = self.get(key)
        return [self.null if value is None else bulk(value), self(b"pttl", key)]


# Locks: redis-py, coredis, redlock, Laravel, Nextcloud


def release(redis: CommandCaller, keys: list[bytes], argv: list[bytes]) -> bytes:
    """Release locks: delete each key whose value is still the token `argv[0]`, and reply with the count."""
    return number(sum(redis.call_int(b"del", key) for key in keys if redis.get(key) == argv[0]))


def extend(redis: CommandCaller, keys: list[bytes], argv: list[bytes]) -> bytes:
    """Add `argv[1]` milliseconds to a lock's TTL, if the lock's value is still the token `argv[0]`.

    If `argv[2]` is present and not 0, replace the TTL instead of adding to it.
    """
    if redis.get(keys[0]) != argv[0] or (remaining_ms := redis.call_int(b"pttl", keys[0])) < 0:
        return ZERO
    redis(b"pexpire", keys[0], parse_int(argv[1]) + (remaining_ms if argv[2:3] in ([], [b"0"]) else 0))
    return ONE


def renew(redis: CommandCaller, keys: list[bytes], argv: list[bytes]) -> bytes:
    return redis(b"pexpire", keys[0], argv[1]) if redis.get(keys[0]) == argv[0] else ZERO


def renew_seconds(redis: CommandCaller, keys: list[bytes], argv: list[bytes]) -> bytes:
    return redis(b"expire", keys[0], argv[1]) if redis.get(keys[0]) == argv[0] else ZERO


def acquire_all(redis: CommandCaller, keys: list[bytes], argv: list[bytes]) -> bytes:
    return ZERO if any(redis.call_int(b"exists", key) for key in keys) else _set_all(redis, keys, argv)


def extend_all(redis: CommandCaller, keys: list[bytes], argv: list[bytes]) -> bytes:
    return ZERO if any(redis.get(key) != argv[0] for key in keys) else _set_all(redis, keys, argv)


def _set_all(redis: CommandCaller, keys: list[bytes], argv: list[bytes]) -> bytes:
    for key in keys:
        redis(b"set", key, argv[0], b"px", argv[1])
    return number(len(keys))


# Caches: django-redis, Laravel, Nextcloud


def increment(redis: CommandCaller, keys: list[bytes], argv: list[bytes]) -> bytes:
    return redis(b"incrby", keys[0], argv[0])


def increment_existing(redis: CommandCaller, keys: list[bytes], argv: list[bytes]) -> bytes:
    return increment(redis, keys, argv) if redis.call_int(b"exists", keys[0]) else redis.null


def decrement_existing(redis: CommandCaller, keys: list[bytes], argv: list[bytes]) -> bytes:
    return redis(b"decrby", keys[0], argv[0]) if redis.call_int(b"exists", keys[0]) else bulk(b"NEX")


def add(redis: CommandCaller, keys: list[bytes], argv: list[bytes]) -> bytes:
    return redis.null if redis.call_int(b"exists", keys[0]) else redis(b"setex", keys[0], argv[1], argv[0])


def compare_and_set(redis: CommandCaller, keys: list[bytes], argv: list[bytes]) -> bytes:
    return ONE if redis.get(keys[0]) == argv[0] and redis(b"set", keys[0], argv[1]) == OK else ZERO


def delete_unless_equal(redis: CommandCaller, keys: list[bytes], argv: list[bytes]) -> bytes:
    return ZERO if redis.get(keys[0]) == argv[0] else redis(b"del", keys[0])


# Rate limits: limits, rate-limit-redis, rate-limiter-flexible


def count_in_fixed_window(redis: CommandCaller, keys: list[bytes], argv: list[bytes]) -> bytes:
    total = redis.call_int(b"incrby", keys[0], argv[1])
    if total == parse_int(argv[1]):
        redis(b"expire", keys[0], argv[0])
    return number(total)


def read_sliding_window(redis: CommandCaller, keys: list[bytes], argv: list[bytes]) -> bytes:
    _slide_window(redis, keys[0], keys[1], parse_int(argv[0]) * 1000)
    return array([*redis.value_and_ttl(keys[0]), *redis.value_and_ttl(keys[1])])


def count_in_sliding_window(redis: CommandCaller, keys: list[bytes], argv: list[bytes]) -> bytes:
    limit = parse_int(argv[0])
    window_ms = parse_int(argv[1]) * 1000
    amount = parse_int(argv[2])
    if amount > limit:
        return redis.null
    _slide_window(redis, keys[0], keys[1], window_ms)
    previous, current = (try_parse_int(redis.get(key) or b"") or 0 for key in keys[:2])
    if previous * max(0, redis.call_int(b"pttl", keys[0])) // window_ms + current + amount > limit:
        return redis.null
    if redis.call_int(b"exists", keys[1]):
        redis(b"incrby", keys[1], amount)
    else:
        redis(b"set", keys[1], amount, b"px", 2 * window_ms)
    return ONE


def _slide_window(redis: CommandCaller, previous: bytes, current: bytes, window_ms: int) -> None:
    """If a rate limiter's current window has ended, make it the previous window and start a new one."""
    if window_ms <= 0:
        raise CommandError("ERR invalid expire time in 'set' command")
    if 0 < (remaining_ms := redis.call_int(b"pttl", current)) < window_ms:
        redis(b"rename", current, previous)
        redis(b"set", current, 0, b"px", remaining_ms + window_ms)


def count_hit(redis: CommandCaller, keys: list[bytes], argv: list[bytes]) -> bytes:
    if (remaining_ms := redis.call_int(b"pttl", keys[0])) > 0:
        return array([redis(b"incr", keys[0]), number(remaining_ms)])
    redis(b"set", keys[0], 1, b"px", argv[0])
    return array([ONE, number(parse_int(argv[0]))])


def read_hits(redis: CommandCaller, keys: list[bytes], _: list[bytes]) -> bytes:
    return array(redis.value_and_ttl(keys[0]))


def consume(redis: CommandCaller, keys: list[bytes], argv: list[bytes]) -> bytes:
    redis(b"set", keys[0], 0, b"ex", argv[1], b"nx")
    consumed = redis(b"incrby", keys[0], argv[0])
    if redis.call_int(b"pttl", keys[0]) == -1:
        redis(b"expire", keys[0], argv[1])
    return array([consumed, redis(b"pttl", keys[0])])


class BuiltinScript(NamedTuple):
    """The Python version of a known script, and the minimum numbers of keys and arguments that it needs."""

    function: Callable[[CommandCaller, list[bytes], list[bytes]], bytes]
    keys_min: int
    arguments_min: int

    def run(self, redis: CommandCaller, keys: list[bytes], argv: list[bytes]) -> bytes:
        """Run the script and return its reply. Raises `CommandError` for too few arguments or a failed command."""
        if len(keys) < self.keys_min or len(argv) < self.arguments_min:
            raise CommandError(
                f"ERR too few keys or arguments: this script takes {self.keys_min} in KEYS "
                f"and {self.arguments_min} in ARGV"
            )
        return self.function(redis, keys, argv)


BUILTIN_SCRIPTS = {
    "ee34b679d8e838deffd5bb5463da34be18f86c4e": BuiltinScript(release, 1, 1),
    "d23345adef2ec36d7c607d286f8cc208251c7176": BuiltinScript(release, 1, 1),
    "05a7bcf80c462645dd3105a43ffa3bbc3ffbd67d": BuiltinScript(release, 1, 1),
    "3702a5098e3b513c20da6629eee60a928e8afd6a": BuiltinScript(extend, 1, 3),
    "f868e4cd76cc7dbab68fb4a9e56029c32ba6636f": BuiltinScript(extend, 1, 2),
    "0858800e5ae826d8756aea7d66cdc51d2236c793": BuiltinScript(renew, 1, 2),
    "2e0939ea326d82c65eb4d2f1404b4ec2901061fe": BuiltinScript(renew, 1, 2),
    "9031ca755794c4497b5de438093daeefd1a522da": BuiltinScript(renew_seconds, 1, 2),
    "e8ff9522a279029bd1fb2aac9ae21fc1e56cadb1": BuiltinScript(acquire_all, 1, 2),
    "81b02b6e1afcccc32357dc8216b10648b4e4f2ba": BuiltinScript(extend_all, 1, 2),
    "cbe522f2453c1b2e5b44ab28f2fafc8229eb0612": BuiltinScript(increment, 1, 1),
    "226b899eba7e347d764f1c9877746cb56083cc3f": BuiltinScript(increment_existing, 1, 1),
    "7a527a07550b18861379b0a4191f5c0ef64b1003": BuiltinScript(decrement_existing, 1, 1),
    "2cc173a871a3f7133f5a602ea0644dc23d834a72": BuiltinScript(add, 1, 2),
    "394167882e44d68110a139129b476febcd50d972": BuiltinScript(compare_and_set, 1, 2),
    "e64b871ecc503e8f8aa3927832a4dec4dcf690d7": BuiltinScript(delete_unless_equal, 1, 1),
    "e6be61ab694c1df1c54e101de48dc31f85f37ac3": BuiltinScript(count_in_fixed_window, 1, 2),
    "17703ace3e959c24c6200f47614d3bec9cea78a5": BuiltinScript(read_sliding_window, 2, 1),
    "b9a6b7a622537ceaf932145a12a5a0fc0fcfe7a0": BuiltinScript(count_in_sliding_window, 2, 3),
    "8a9406babdf7c6c27191247ae5f8d0a330dc5eb2": BuiltinScript(count_hit, 1, 1),
    "f81e362719998bd6c39f1126ba9ed1e25633d2df": BuiltinScript(read_hits, 1, 0),
    "91fb6ec5c584e280d549775df592b7ca9766efa2": BuiltinScript(consume, 1, 2),
}
"""The built-in scripts by `Script.fingerprint`.

The two scripts that delete keys by pattern are in commands/scripts.py, because they never run in Lua.
"""
