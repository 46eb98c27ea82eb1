"""The Python versions of packages' scripts, which a node without Lua runs, behave like the scripts themselves."""

from __future__ import annotations

import re
from random import Random

import pytest

from peernode.frontends.redis.lua.builtin_scripts import BUILTIN_SCRIPTS
from peernode.frontends.redis.lua.script_cache import script_fingerprint

from ...harness.daemons import Daemons
from ...harness.patched_daemon import patched
from ..resp import RespClient
from ..servers import NO_LUPA, free_port
from .installed import INSTALL_S_MAX, installed

SOURCES = {
    "python": ("lib/**/*.lua", "**/redis/lock.py", "lib/**/django_redis/client/default.py"),
    "node": (
        "node_modules/redlock/redlock.js",
        "node_modules/rate-limit*/dist/index.cjs",
        "node_modules/rate-limiter-flexible/lib/RateLimiterRedis.js",
    ),
}
STRINGS = re.compile(rb'"""(.*?)"""|`(.*?)`', re.DOTALL)
NUMBERS = (100, 200, 100_000)
"""Values used as lock tokens, amounts and durations in script arguments."""


def builtin_texts() -> dict[str, bytes]:
    """The scripts of the installed packages that have a Python version."""
    files = [path for it, globs in SOURCES.items() for glob in globs for path in installed(it).glob(glob)]
    sources = [path.read_bytes().replace(b"\\\n", b"") for path in files]
    texts = [*sources, *(b"".join(found) for source in sources for found in STRINGS.findall(source))]
    return {
        fingerprint: text for text in texts if (fingerprint := script_fingerprint(text)) in BUILTIN_SCRIPTS
    }


def outcome(redis: RespClient, start: list[tuple[object, ...]], request: tuple[object, ...]) -> bytes:
    """Run `request` after the setup commands `start`. Return its reply and the resulting values and TTLs.

    A transaction freezes the clock, so the TTLs are exact. The reply to DEL is left out, because the keys of the
    previous request may have expired on one node only.
    """
    reads = [(name, key) for name in ("GET", "PTTL") for key in "ab"]
    return redis.ask(("DEL", "a", "b"), ("MULTI",), *start, request, *reads, ("EXEC",))[-1]


@pytest.mark.long
@pytest.mark.timeout(2 * INSTALL_S_MAX + 120)
def test_builtin_scripts_do_what_their_lua_does(daemons: Daemons, port: int) -> None:
    """With random keys, TTLs and arguments, a node without Lua gives the same replies and leaves the same keys."""
    texts, rng, bare_port = builtin_texts(), Random(1), free_port()
    assert {"release", "extend", "renew", "acquire_all", "extend_all"} <= {
        BUILTIN_SCRIPTS[it].function.__name__ for it in texts
    }
    daemons("bare").start("--redis", str(bare_port), prefix=patched(NO_LUPA))
    with RespClient(port) as lua, RespClient(bare_port) as bare:
        for fingerprint, text in [*texts.items()] * 20:
            _, keys, arguments = BUILTIN_SCRIPTS[fingerprint]
            start = [
                ("SET", key, rng.choice(NUMBERS), *rng.choice(((), ("EX", 50), ("EX", 150))))
                for key in "ab"
                if rng.random() < 0.8
            ]
            request = ("EVAL", text, keys, *"ab"[:keys], *rng.choices(NUMBERS, k=arguments))
            assert outcome(bare, start, request) == outcome(lua, start, request), (start, request)
