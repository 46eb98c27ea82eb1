"""Tests that the check in silence.py detects a busy daemon that sends no keepalives."""

from contextlib import nullcontext

import pytest

from ..harness.daemons import Daemons
from ..harness.patched_daemon import patched
from .resp import RespClient
from .servers import free_port
from .silence import RECORDS_SILENCE, assert_never_silent

MORE_TIME = """
from peernode import limits
limits.REQUEST_CPU_S = 1.3
"""
"""A patch that lets a request run for longer than a peer's stall timeout, however fast the machine is."""
NO_KEEPALIVES = """
from peernode.runtime.keepalives import Keepalives
Keepalives.send = lambda self: None
"""


@pytest.mark.long
@pytest.mark.parametrize("mutation", ["", NO_KEEPALIVES], ids=["unchanged", "without keepalives"])
def test_the_check_fails_only_without_keepalives(daemons: Daemons, mutation: str) -> None:
    """After a transaction uses up its CPU budget, `assert_never_silent` fails only if keepalives are disabled."""
    port, code = free_port(), patched(MORE_TIME + mutation + RECORDS_SILENCE)
    a = daemons("a").start("--redis", f"127.0.0.1:{port}", prefix=code)
    daemons("b").start("--seed", a.address)
    daemons.await_links()
    with RespClient(port, 60) as client:
        client("SADD", "set", *range(5000))
        reply = client.ask(("MULTI",), *[("SDIFF", "set", "set")] * 20_000, ("EXEC",))[-1]
    assert b"its CPU time" in reply
    with pytest.raises(AssertionError, match="without sending") if mutation else nullcontext():
        assert_never_silent(a)
