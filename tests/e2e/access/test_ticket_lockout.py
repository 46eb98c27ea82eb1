"""Revoking the ticket with which a leaf has joined is never a surprise."""

import os
import pty
import subprocess
import sys

import pytest

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemons, environment
from ..harness.leaves import invite_leaf, start_leaf


def answered_on_terminal(daemons: Daemons, answer: bytes, *arguments: str) -> tuple[int, str]:
    """Run a command on a terminal, and return its exit code and what it has shown."""
    keyboard, terminal = pty.openpty()
    try:
        os.write(keyboard, answer)
        code = subprocess.call(
            [sys.executable, "-P", "-m", "peernode", "--node", "hub", *arguments],
            stdin=terminal,
            stderr=terminal,
            env=environment(daemons.home),
            timeout=DEADLINE_S,
        )
        os.write(terminal, b"END")
        shown = b""
        while not shown.endswith(b"END"):
            shown += os.read(keyboard, 4096)
    finally:
        os.close(terminal)
        os.close(keyboard)
    return code, shown.decode()


@pytest.mark.parametrize("words", [("ticket", "revoke"), ("user", "revoke", "shop17")], ids=" ".join)
def test_a_lockout_is_announced_and_can_be_declined(daemons: Daemons, words: tuple[str, ...]) -> None:
    """An unused ticket needs no answer. A used one is revoked after a yes, or with a warning without a terminal."""
    hub = daemons("hub").start()
    with hub.connect() as node:

        def tickets() -> dict[str, list[str]]:
            return {row["id"]: row["admitted"] for row in node.call("ticket.list")}

        def leaves() -> set[str]:
            return {row["name"] for row in node.call("leaf.list")["items"]}

        ids = {}
        for name in ("till", "office", "spare"):
            ticket = invite_leaf(hub, "shop17")
            (ids[name],) = tickets().keys() - ids.values()
            if name != "spare":
                start_leaf(daemons(name), "--ticket", ticket)
        wait_until(lambda: leaves() == {"till", "office"})

        code, shown = answered_on_terminal(daemons, b"", *words, ids["spare"])
        assert (code, "warning" in shown) == (0, False)
        code, shown = answered_on_terminal(daemons, b"\n", *words, ids["till"], "--quiet")
        assert (code, "the leaf till" in shown, "office" in shown) == (6, True, False)
        assert leaves() == {"till", "office"}
        assert answered_on_terminal(daemons, b"y\n", *words, ids["till"])[0] == 0
        unasked = daemons.command("--node", "hub", *words, ids["office"])
        assert (unasked.returncode, "the leaf office" in unasked.stderr, tickets()) == (0, True, {})
