"""Differential test: run random scripts on a node with the daemon's evaluator, and on one with Lua alone.

    python -m tests.e2e.redis.random_scripts --scripts 20000

Most expressions have the type that their place requires, so that a script gets far. The others cause errors, or
make the evaluator give up halfway.
"""

import argparse
import re
import tempfile
from pathlib import Path
from random import Random

from ..harness.daemons import Daemons, daemons_in
from ..harness.patched_daemon import patched
from .resp import Request, RespClient
from .servers import free_port

PATCH = """
import os
from peernode.frontends.redis.lua import process
process.EVALUATES_IN_DAEMON = {evaluates}
file = os.open({path!r}, os.O_WRONLY | os.O_CREAT)
def exchange(worker, message, real=process.LuaProcess.exchange):
    os.write(file, b".")
    return real(worker, message)
process.LuaProcess.exchange = exchange
"""

NUMBERS = (
    *("0", "1", "2", "3", "7", "-0", "-1", "0.5", "-0.5", "2.75", "0.1"),
    *("1e14", "1e15", "123456789012345678", "2^53", "2^63", "1e308", "1e999", "n", "m", "#ARGV"),
)
STRINGS = (
    *("''", "'a'", "'1'", "'-0'", "'010'", "'1.50'", "'\\0\\255\\r\\n'"),
    *("'ok'", "'err'", "s", "ARGV[1]", "ARGV[2]", "KEYS[1]"),
)
OTHERS = (
    *("nil", "true", "false", "x", "y", "KEYS", "{}"),
    *("ARGV[0]", "ARGV[9]", "ARGV[1.5]", "ARGV[true]", "ARGV['1']", "redis", "math.min"),
)
ARGUMENTS = ("1", "5", "-3", "0", "2.5", "-0.0", "9007199254740993") * 4
ODD_ARGUMENTS = (
    "",
    "a",
    " 1",
    "1\n",
    "0x10",
    "1e2",
    "1_0",
    "inf",
    "nan",
    "1.",
    "+1",
    "9" * 400,
    "v" * 40_000,
)
KEYS = ("a", "b", "counter", "hash")

GRAMMAR = {
    "N": (
        *(
            "(<N> + <N>)",
            "(<N> - <N>)",
            "(<N> * <N>)",
            "(<N> / <N>)",
            "(- <N>)",
            "(<N> + ARGV[1])",
            "#<S>",
            "#<T>",
        ),
        *(
            "tonumber(ARGV[2])",
            "(tonumber(<C>) or <N>)",
            "(<B> and <N> or <N>)",
            "redis.call('incr', 'counter')",
        ),
        *("math.floor(<N>)", "math.ceil(<N>)", "math.min(<N>, <N>)", "math.max(<N>, ARGV[1], <N>)"),
    ),
    "S": ("(<S> .. <S>)", "(<S> .. <N> .. <S>)", "tostring(<N> * 1)", "(redis.call('get', 'a') or <S>)"),
    "B": (
        *("(<N> < <N>)", "(<N> <= <N>)", "(<N> > <N>)", "(<N> >= <N>)", "(<N> == <N>)", "(<A> == <A>)"),
        *("(<A> ~= <A>)", "(not <A>)", "(<B> and <B>)", "(<B> or <B>)", "(x == y)", "((<B>) == 1)"),
    ),
    "T": (
        *("{<N>, <S>}", "{<B>, <A>, <C>}", "{math.min(<N>)}", "ARGV", "redis.call('hgetall', 'hash')"),
        *("redis.call('mget', 'a', 'none', KEYS[1])", "redis.call('set', 'b', <N>)", "redis.pcall('none')"),
    ),
    "C": (
        *("redis.call('get', KEYS[1])", "redis.call('set', 'a', <S>)", "redis.pcall('incrby', KEYS[1], <N>)"),
        *("redis.call('del', KEYS[1])", "redis.call('hset', 'hash', 'f', <N>)", "redis.call('exists', <S>)"),
        *(
            "redis.call('expire', KEYS[1], 9000)",
            "redis.call('persist', KEYS[1])",
            "redis.pcall('echo', <A>)",
        ),
        *("redis.call('publish', 'channel', <S>)", "redis.call('append', 'b', tostring(<N> * 1))"),
    ),
    "A": ("<N>", "<S>", "<B>", "<T>", "<C>", "(<A> and <A>)", "(<A> or <A>)", "(<T>)[<N>]", "(<T>)[<S>]"),
    "X": (
        *(
            "n = <N>",
            "m = <N>",
            "s = <S>",
            "x = <A>",
            "y = x or <A>",
            "x, y = <C>",
            "x, y = nil",
            "<C>",
            "<C>",
        ),
        *(
            "x, y = y, <T>",
            "local x, y",
            "if <B> then <X> end",
            "if <A> then <X> elseif <B> then <X> else <X> end",
        ),
        *("if <B> then return <A> end", "if <B> then return end"),
    ),
}
"""The productions for numbers, strings, booleans, tables, commands, any values and statements."""
LEAVES = {"N": NUMBERS, "S": STRINGS, "B": ("true", "false"), "A": (*NUMBERS, *STRINGS, *OTHERS)}
ODD_EXPRESSIONS = (
    *(
        "<A>",
        "(<N> % <N>)",
        "(<S> < <S>)",
        "(<S>):upper()",
        "tonumber(<S>, 16)",
        "tonumber(<A>)",
        "tonumber()",
    ),
    *("math.max()", "math.pi", "{err = <S>}", "{<T>}", "unknown", "redis.call()", "redis.setresp(3)", "x()"),
    *("{" + "1, " * 60 + "}", "(function() return <C> end)()", "redis.call('hincrby', KEYS[1], 'f', <N>)"),
)
ODD_STATEMENTS = (
    *("for i = 1, 2 do <X> end", "local i = 0 while i < 2 do i = i + 1 <C> end", "ARGV[1] = <S>", "z = 1"),
    *("local i = 0 repeat i = i + 1 <C> until i == 2", "error(<S>)"),
)


class CountingNode:
    """A node with the evaluator on or off, which counts its messages to the Lua worker."""

    def __init__(self, daemons: Daemons, directory: Path, *, evaluates: bool) -> None:
        name = "on" if evaluates else "off"
        self.port, self._path = free_port(), directory / f"{name}.messages"
        code = PATCH.format(evaluates=evaluates, path=str(self._path))
        daemons(name).start("--cluster", name, "--redis", f"127.0.0.1:{self.port}", prefix=patched(code))

    @property
    def round_trips(self) -> int:
        return self._path.stat().st_size


def expand(rng: Random, text: str, depth: int) -> str:
    def replace(symbol: re.Match[str]) -> str:
        kind = symbol[1]
        if rng.random() < 0.02 and kind != "C":
            return expand(rng, rng.choice(ODD_STATEMENTS if kind == "X" else ODD_EXPRESSIONS), depth + 1)
        if kind in LEAVES and rng.random() < depth / 5:
            return rng.choice(LEAVES[kind])
        return expand(rng, rng.choice(GRAMMAR[kind]), depth + 1)

    return re.sub("<([A-Z])>", replace, text)


def random_requests(rng: Random) -> list[Request]:
    """Return three runs of one script, and then the requests that read all that it may have written."""
    body = "<X>;\n" * rng.randrange(4) + rng.choice(("return <A>", "return <A>", "return {n .. '', s, x}"))
    script = "local n, m, s, x, y = 1, 2, 'b';\n" + expand(rng, body, 0)
    runs = [
        (command, script, 1, rng.choice(KEYS), *rng.choices(ARGUMENTS + ODD_ARGUMENTS * is_odd, k=2))
        for command, is_odd in (("EVAL", False), ("EVAL", True), (rng.choice(("EVAL", "EVAL_RO")), False))
    ]
    return [*runs, *((read, key) for key in KEYS for read in ("GET", "HGETALL", "PERSIST"))]


def compare(on: CountingNode, off: CountingNode, seed: int, count: int) -> None:
    """Assert that both nodes give the same replies, keep the same data, and run the same number of commands."""
    rng = Random(seed)
    with RespClient(on.port) as ours, RespClient(off.port) as theirs:
        for client in (ours, theirs):
            client.ask(("HELLO", 2 + seed % 2), ("FLUSHALL",), ("CONFIG", "RESETSTAT"))
        for _ in range(count):
            requests = random_requests(rng)
            for request, mine, other in zip(
                requests, ours.ask(*requests), theirs.ask(*requests), strict=True
            ):
                assert mine == other, (
                    f"--seed {seed}: {request!r:.999} after\n{list(requests[0])[1]}\n{mine!r:.999}"
                )
                assert b"crashed" not in mine
        statistics = [re.findall(rb"cmdstat.*|keyspace_\w+:\d+", it("INFO", "all")) for it in (ours, theirs)]
        assert statistics[0] == statistics[1]


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--scripts", type=int, default=2000)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory, daemons_in(Path(directory)) as daemons:
        on, off = (CountingNode(daemons, Path(directory), evaluates=it) for it in (True, False))
        compare(on, off, options.seed, options.scripts)
        print(f"no difference; {on.round_trips} round trips with the evaluator, {off.round_trips} without")


if __name__ == "__main__":
    main()
