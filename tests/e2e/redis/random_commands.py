"""Generates random Redis requests that use every command and option, in valid and invalid positions."""

from collections.abc import Callable
from random import Random

KEYS = ("a", "b", "c", "key:1", "key:2", "key:10", "k[1]", "\x00\xff")
VALUES = (
    "", "0", "1", "-1", "10", "007", " 1", "1 ", "+1", "-0", "3.0", "0.1", "1e3", "5.0e3", ".5", "-.25", "1.", "inf",
    "nan", "abc", "9223372036854775807", "-9223372036854775808", "9223372036854775806", "1000000000000000000",
    "x" * 44, "x" * 45, "line\r\nline", "\x00\x01", "17179869184", "-12345678901234567890",
)  # fmt: skip
INTEGERS = (
    "0",
    "1",
    "-1",
    "2",
    "3",
    "-2",
    "5",
    "-100",
    "100",
    "9223372036854775807",
    "-9223372036854775808",
    "x",
    "1.5",
)
PATTERNS = (
    "*",
    "a",
    "key:*",
    "key:?",
    "key:1*",
    "k[1]",
    "k\\[1\\]",
    "[a-c]",
    "[^a]",
    "[c-a]",
    "*:*",
    "",
    "[",
    "[a",
    "a\\",
    "**1",
)
FAR_FUTURE_S = 4102444800  # in the year 2100

NAMES = ("a", "b", "c", "10", "9", "")
SCORES = ("0", "1", "-1", "2.5", "1e3", "-0.25", "inf", "-inf", "+inf", "nan", "x", "")
"""Sorted-set scores that all Redis versions format with the same digits."""
BOUNDS = ("-inf", "+inf", "0", "1", "(1", "2.5", "(2.5", "-1", "x", "(inf")
NAME_BOUNDS = ("-", "+", "[a", "(a", "[c", "(b", "[", "a")
LUA_EXPRESSIONS = (
    "1", "-2.7", "'text'", "true", "false", "nil", "{}", "{1, 'a', {2}, nil, 3}", "KEYS", "ARGV", "ARGV[1]", "#KEYS",
    "tonumber(ARGV[1])", "{err = 'MY error'}", "{ok = 'FINE'}", "{double = 1.5}",
    "{map = {a = 1}}", "{set = {a = 1}}",
    "redis.error_reply('MY error')", "redis.error_reply('x')", "redis.status_reply('FINE')", "redis.sha1hex(ARGV[1])",
    "cjson.encode({1, 'a/b', {x = 0.1}, {}})", "cjson.encode(ARGV)", "cjson.decode('[1, null, {\"a\": [2]}]')",
    "cjson.decode('{\"a\": null}').a == cjson.null", "cmsgpack.pack({1, 'a', 1.5, {x = -300}}, true)",
    "{cmsgpack.unpack(cmsgpack.pack(ARGV, 7))}", "{bit.band(12, 10), bit.lshift(1, 31), bit.tohex(-2)}",
    "bit.rshift(-1, 28)", "unknown", "nil + 1", "error('mine')", "error({err = 'MY error'})", "redis.call()",
    "redis.call('nothing')", "redis.sha1hex()",
    "redis.call('get')", "redis.call('multi')", "redis.call('get', {})", "redis.pcall('nothing')", "1 +",
    "(function() made = 1 end)()", "(function() redis.call = 1 end)()", "{pcall(redis.call, 'incr', KEYS[1])}",
    "redis.call('set', KEYS[1], 1.5)", "redis.call('incrby', KEYS[1], 3)", "redis.call('select', 1)",
)  # fmt: skip
IN_SCRIPTS = (
    "GET",
    "SET",
    "INCRBY",
    "MGET",
    "DEL",
    "TYPE",
    "HSET",
    "HGETALL",
    "SISMEMBER",
    "ZADD",
    "ZRANGE",
    "ZSCORE",
)

NEVER_MUTATED = (
    "WAIT",
    "SCAN",
    "EVAL",
    "EVAL_RO",
    "SPOP",
    "ZRANK",
    "ZREVRANK",
    "ZADD",
    "ZINCRBY",
    "ZADD alike 0",
)
"""Commands whose generated arguments are never mutated.

With other arguments they could block forever, return cursors or random results, or depend on the Redis version.
"""


class RequestGenerator:
    """A generator of random requests that is deterministic for a given seed."""

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self._unique = 1000

    def __call__(self) -> list[str]:
        """Return a random request. One in twenty has an extra, a missing or a replaced argument."""
        name = self.rng.choice(tuple(REQUESTS))
        words = name.split() + REQUESTS[name](self)
        words[0] = self.rng.choice((words[0], words[0].lower(), words[0].title()))
        match self.rng.randrange(60) if name not in NEVER_MUTATED else None:
            case 0 if len(words) > 1:
                words.pop()
            case 1:
                words.append(self.value())
            case 2 if len(words) > 1:
                words[self.rng.randrange(1, len(words))] = self.value() or "x"  # avoid empty keys
        return words

    def key(self) -> str:
        return self.rng.choice(KEYS)

    def several_keys(self) -> list[str]:
        return [self.key() for _ in range(self.rng.randint(1, 4))]

    def value(self) -> str:
        return self.rng.choice(VALUES)

    def integer(self) -> str:
        return self.rng.choice(INTEGERS)

    def some(self, *options: str) -> list[str]:
        """Return a random subset of `options` in random order and case, split into words."""
        drawn = self.rng.sample(options, self.rng.choice((0, 0, 1, 1, 1, 2, 3)) % (len(options) + 1))
        return [self.rng.choice((word, word.lower())) for option in drawn for word in option.split()]

    def ttl_s(self) -> str:
        """Return a TTL in seconds, or sometimes an edge-case value.

        Regular TTLs are unique, 10 s apart and longer than a test, so results do not depend on when a server receives
        the request.
        """
        self._unique += 10
        regular = str(self._unique)
        drawn = self.rng.choice((regular, regular, regular, self.integer()))
        return regular if drawn.isdigit() and 0 < int(drawn) < self._unique else drawn

    def expiry_s(self) -> str:
        return str(FAR_FUTURE_S + self.rng.randrange(5))

    def names(self) -> list[str]:
        return self.rng.choices(NAMES, k=self.rng.randint(1, 3))

    def pairs(self, firsts: tuple[str, ...], seconds: tuple[str, ...]) -> list[str]:
        return [self.rng.choice(of) for _ in range(self.rng.choice((1, 1, 3))) for of in (firsts, seconds)]

    def two(self, of: tuple[str, ...]) -> list[str]:
        return [self.key(), *self.rng.choices(of, k=2)]

    def script(self) -> list[str]:
        """Return EVAL arguments for a script that returns a Lua expression or the reply to a command."""
        begin = self.rng.choice(("", "", "", "redis.setresp(3) "))
        if self.rng.random() < 0.5:
            return [
                f"{begin}return {self.rng.choice(LUA_EXPRESSIONS)}",
                "1",
                self.key(),
                self.rng.choice(NAMES),
            ]
        name, call = self.rng.choice(IN_SCRIPTS), self.rng.choice(("call", "pcall"))
        begin = "" if name == "HGETALL" else begin  # Lua would reorder a RESP3 map
        return [f"{begin}return redis.{call}(unpack(ARGV))", "0", name, *REQUESTS[name](self)]

    def expiry_options(self) -> tuple[str, ...]:
        return (
            f"EX {self.ttl_s()}",
            f"PX {self.ttl_s()}000",
            f"EXAT {self.expiry_s()}",
            f"PXAT {self.expiry_s()}000",
        )


def expiry(span: Callable[[RequestGenerator], str]) -> Callable[[RequestGenerator], list[str]]:
    return lambda it: [it.key(), span(it), *it.some("NX", "XX", "GT", "LT")]


REQUESTS: dict[str, Callable[[RequestGenerator], list[str]]] = {
    "GET": lambda it: [it.key()],
    "SET": lambda it: [it.key(), it.value(), *it.some("NX", "XX", "GET", "KEEPTTL", *it.expiry_options())],
    "SETNX": lambda it: [it.key(), it.value()],
    "SETEX": lambda it: [it.key(), it.ttl_s(), it.value()],
    "PSETEX": lambda it: [it.key(), it.ttl_s() + "000", it.value()],
    "GETSET": lambda it: [it.key(), it.value()],
    "GETDEL": lambda it: [it.key()],
    "GETEX": lambda it: [it.key(), *it.some("PERSIST", *it.expiry_options())],
    "MGET": lambda it: it.several_keys(),
    "MSET": lambda it: [word for key in it.several_keys() for word in (key, it.value())],
    "MSETNX": lambda it: [word for key in it.several_keys() for word in (key, it.value())],
    "STRLEN": lambda it: [it.key()],
    "APPEND": lambda it: [it.key(), it.value()],
    "GETRANGE": lambda it: [it.key(), it.integer(), it.integer()],
    "SUBSTR": lambda it: [it.key(), it.integer(), it.integer()],
    "SETRANGE": lambda it: [it.key(), it.rng.choice(("0", "1", "5", "-1", "50", "x")), it.value()],
    "GETBIT": lambda it: [it.key(), it.integer()],
    "SETBIT": lambda it: [
        it.key(),
        it.rng.choice(("0", "7", "8", "100", "-1", "x")),
        it.rng.choice("0122x"),
    ],
    "BITCOUNT": lambda it: [
        it.key(),
        *([it.integer(), it.integer(), *it.some("BIT", "BYTE")] if it.rng.random() < 0.7 else []),
    ],
    "INCR": lambda it: [it.key()],
    "DECR": lambda it: [it.key()],
    "INCRBY": lambda it: [it.key(), it.integer()],
    "DECRBY": lambda it: [it.key(), it.integer()],
    "INCRBYFLOAT": lambda it: [it.key(), it.value()],
    "DEL": lambda it: it.several_keys(),
    "UNLINK": lambda it: it.several_keys(),
    "EXISTS": lambda it: it.several_keys(),
    "TOUCH": lambda it: it.several_keys(),
    "TYPE": lambda it: [it.key()],
    "RENAME": lambda it: [it.key(), it.key()],
    "RENAMENX": lambda it: [it.key(), it.key()],
    "COPY": lambda it: [it.key(), it.key(), *it.some("REPLACE", "DB 0", "DB 1", "DB 99", "DB x")],
    "MOVE": lambda it: [it.key(), it.rng.choice(("0", "1", "99", "x"))],
    "EXPIRE": expiry(RequestGenerator.ttl_s),
    "PEXPIRE": expiry(lambda it: it.ttl_s() + "000"),
    "EXPIREAT": expiry(RequestGenerator.expiry_s),
    "PEXPIREAT": expiry(lambda it: it.expiry_s() + "000"),
    "PERSIST": lambda it: [it.key()],
    "TTL": lambda it: [it.key()],
    "PTTL": lambda it: [it.key()],
    "EXPIRETIME": lambda it: [it.key()],
    "PEXPIRETIME": lambda it: [it.key()],
    "HSET": lambda it: [it.key(), *it.pairs(NAMES, VALUES)],
    "HDEL": lambda it: [it.key(), *it.names()],
    "HGETALL": lambda it: [it.key()],
    "HINCRBY": lambda it: [it.key(), it.names()[0], it.integer()],
    "SADD": lambda it: [it.key(), *it.names()],
    "SREM": lambda it: [it.key(), *it.names()],
    "SCARD": lambda it: [it.key()],
    "SMEMBERS": lambda it: [it.key()],
    "SISMEMBER": lambda it: [it.key(), it.names()[0]],
    "SMISMEMBER": lambda it: [it.key(), *it.names()],
    "SMOVE": lambda it: [it.key(), it.key(), it.names()[0]],
    "SPOP": lambda it: [it.key(), it.rng.choice(("0", "100", "-1", "x"))],
    "SSCAN": lambda it: [it.key(), "0", *it.some("MATCH [a-b]"), "COUNT", "1000"],
    **{name: lambda it: it.several_keys() for name in ("SUNION", "SINTER", "SDIFF")},
    **{f"{name}STORE": lambda it: [it.key(), *it.several_keys()] for name in ("SUNION", "SINTER", "SDIFF")},
    "SINTERCARD": lambda it: ["2", it.key(), it.key(), *it.some("LIMIT 1", "LIMIT -1")],
    "ZADD": lambda it: [it.key(), *it.some("NX", "XX", "GT", "LT", "CH", "INCR"), *it.pairs(SCORES, NAMES)],
    "ZINCRBY": lambda it: [it.key(), it.rng.choice(SCORES), it.names()[0]],
    "ZREM": lambda it: [it.key(), *it.names()],
    "ZCARD": lambda it: [it.key()],
    "ZMSCORE": lambda it: [it.key(), *it.names()],
    **{name: lambda it: [it.key(), it.names()[0]] for name in ("ZSCORE", "ZRANK", "ZREVRANK")},
    "ZRANGE": lambda it: [*it.two(INTEGERS + BOUNDS), *it.some("BYSCORE", "REV", "WITHSCORES", "LIMIT 1 2")],
    "ZREVRANGE": lambda it: [*it.two(INTEGERS), *it.some("WITHSCORES")],
    "ZRANGEBYSCORE": lambda it: [*it.two(BOUNDS), *it.some("WITHSCORES", "LIMIT 1 -1", "LIMIT 0 1")],
    "ZREVRANGEBYSCORE": lambda it: [*it.two(BOUNDS), *it.some("WITHSCORES", "LIMIT 1 2")],
    "ZRANGEBYLEX": lambda it: ["alike", *it.two(NAME_BOUNDS)[1:], *it.some("LIMIT 1 2")],
    "ZADD alike 0": lambda it: it.names()[:1],
    **{
        name: lambda it: [
            "2",
            it.key(),
            it.key(),
            *it.some("WEIGHTS 2 0", "AGGREGATE MAX", "WITHSCORES", "LIMIT 1"),
        ]
        for name in ("ZUNION", "ZINTER", "ZDIFF", "ZINTERCARD")
    },
    "ZUNIONSTORE": lambda it: [it.key(), "2", it.key(), it.key(), *it.some("AGGREGATE MIN")],
    "ZMPOP": lambda it: ["2", it.key(), it.key(), *it.some("MIN", "MAX", "COUNT 2")],
    "ZCOUNT": lambda it: it.two(BOUNDS),
    "ZREMRANGEBYSCORE": lambda it: it.two(BOUNDS),
    "ZREMRANGEBYRANK": lambda it: it.two(INTEGERS),
    **{name: lambda it: [it.key(), *it.some("2", "0", "-1")[:1]] for name in ("ZPOPMIN", "ZPOPMAX")},
    "EVAL": RequestGenerator.script,
    "EVAL_RO": RequestGenerator.script,
    "KEYS": lambda it: [it.rng.choice(PATTERNS)],
    "SCAN": lambda it: [
        "0",
        *it.some(f"MATCH {it.rng.choice(('*', 'key:*', '[a-c]'))}", "TYPE string", "TYPE list"),
        "COUNT",
        "1000",
    ],
    "DBSIZE": lambda it: [],
    "RANDOMKEY": lambda it: [],
    "FLUSHDB": lambda it: it.some("ASYNC") if it.rng.random() < 0.1 else ["x"],
    "FLUSHALL": lambda it: it.some("SYNC") if it.rng.random() < 0.1 else ["ASYNC", "SYNC"],
    "SELECT": lambda it: [it.rng.choice(("0", "0", "0", "1", "-1", "16", "x", "99999999999"))],
    "OBJECT REFCOUNT": lambda it: [it.key()],
    "OBJECT FREQ": lambda it: [it.key()],
    "OBJECT IDLETIME": lambda it: [it.key()],
    "OBJECT NOTHING": lambda it: [it.key()],
    "PING": lambda it: it.some("hello"),
    "ECHO": lambda it: [it.value()],
    "AUTH": lambda it: [it.value()],
    "CLIENT GETNAME": lambda it: [],
    "CLIENT SETNAME": lambda it: [it.value()],
    "CLIENT NO-EVICT": lambda it: [it.rng.choice(("on", "off", "x"))],
    "CLIENT LIST": lambda it: ["TYPE", "x"],
    "CLIENT UNBLOCK": lambda it: [it.rng.choice(("0", "x"))],
    "COMMAND GETKEYS": lambda it: it(),
    "MULTI": lambda it: [],
    "EXEC": lambda it: [],
    "DISCARD": lambda it: [],
    "WATCH": lambda it: it.several_keys(),
    "UNWATCH": lambda it: [],
    "RESET": lambda it: ["x"] if it.rng.random() < 0.8 else [],
    "TIME": lambda it: ["x"],
    "WAIT": lambda it: ["0", "0"],
    "ROLE": lambda it: ["x"],
    "NOTHING": lambda it: [it.value(), it.value()],
}
"""For each command, a function that generates random arguments."""
