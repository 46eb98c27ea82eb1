"""Tests of resource limits and sandboxing for Lua scripts. test_differential.py covers ordinary scripts."""

from pathlib import Path

import pytest

from peernode.system.daemon_registry import process_started

from ...waiting import wait_until
from ..harness.daemons import Daemons
from .resp import RespClient
from .script_errors import KILLED
from .servers import free_port

pytestmark = pytest.mark.fast

RUNAWAY_SCRIPTS = {
    "loops": ("while true do end", KILLED),
    "loops, and catches that": ("while true do pcall(function() while true do end end) end", KILLED),
    "calls for ever": ("while true do redis.call('get', 'k') end", KILLED),
    "backtracks": ("return string.find(string.rep('a', 5000), '.-.-.-.-.-b')", KILLED),
    "allocates": ("local all = 'x' while true do all = all .. all end", KILLED),
    "calls itself": ("local function again() return 1 + again() end return again()", b"stack overflow"),
    "nests a pattern": ("return string.find(string.rep('a', 3e5), string.rep('a?', 3e5))", KILLED),
    "returns too much": ("local s, t = ('x'):rep(1e6), {} for i = 1, 5000 do t[i] = s end return t", KILLED),
    "writes too much": ("for i = 1, 5000 do redis.pcall('set', i, ('x'):rep(25e4)) end", KILLED),
    "publishes too much": ("for i = 1, 5000 do redis.pcall('publish', 'c', ('x'):rep(25e4)) end", KILLED),
    "returns itself": ("local it = {} it[1] = it return cjson.encode(it)", b"excessive nesting"),
}


@pytest.mark.long
@pytest.mark.parametrize("how", RUNAWAY_SCRIPTS)
def test_runaway_script_fails_without_affecting_the_next(how: str, redis: RespClient) -> None:
    """A script that exhausts a resource gets an error, and the next script runs normally.

    As in Redis, a script that fails keeps its writes. A script that the node stops is rolled back.
    """
    script, error = RUNAWAY_SCRIPTS[how]
    name = redis("SCRIPT", "LOAD", "return redis.call('get', 'k')").split(b"\r\n")[1]
    assert error in redis("EVAL", f"redis.call('set', 'k', 'v') {script}", 0)
    assert redis("EVALSHA", name, 0) == (b"$-1\r\n" if error == KILLED else b"$1\r\nv\r\n")


@pytest.mark.parametrize(
    "script",
    [
        "return io.open('/etc/passwd')",
        "return os.execute('true')",
        "return python.builtins",
        "return getfenv(0)",
        "return loadstring('return debug')()",
        "return assert(loadstring('\\27Lua'))",
        "return ('').dump(pcall)",
        "getmetatable('').__index.len = nil",
        "rawset(redis, 'call', 1)",
        "setmetatable(_G, nil)",
        "table.insert(math, 1)",
    ],
)
def test_script_cannot_escape_its_sandbox(script: str, redis: RespClient) -> None:
    """A script can neither access the host nor modify the environment of later scripts."""
    assert redis("EVAL", script, 0).startswith(b"-ERR ")


@pytest.mark.long
@pytest.mark.slow
def test_endless_scripts_do_not_block_heartbeats(daemons: Daemons) -> None:
    """Scripts that loop forever do not get their node declared dead.

    In a pipeline, the node does other work between them. In a transaction, they share one time budget.
    """
    port, loop = free_port(), ("EVAL", "while true do end", 0)
    a = daemons("a").start("--redis", f"127.0.0.1:{port}")
    b = daemons("b").start("--seed", a.address)
    with RespClient(port, 60) as client:
        assert all(it.startswith(KILLED) for it in client.ask(*[loop] * 6))
        assert client.ask(("MULTI",), *[loop] * 100, ("EXEC",))[-1].count(KILLED) == 100
        client("EVAL", "return 1", 0)
    assert "member.dead" not in b.log.read_text()
    (worker,) = Path(f"/proc/{a.pid}/task/{a.pid}/children").read_text().split()
    a.kill()
    wait_until(lambda: process_started(int(worker)) is None, what="Lua to end with its daemon")


def test_client_reply_skip_applies_to_a_delayed_reply(redis: RespClient) -> None:
    """CLIENT REPLY SKIP also drops a delayed reply, which would be mistaken for the reply to the next request."""
    redis.sock.sendall(b"CLIENT REPLY SKIP\r\nWAIT 1 10\r\n")
    assert redis("PING") == b"+PONG\r\n"
