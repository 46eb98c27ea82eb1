"""Tests that `ps` does not show the secrets in the arguments of a running command."""

import subprocess
import sys
from pathlib import Path

import pytest

from ...waiting import wait_until
from ..harness.daemons import Daemons, environment

pytestmark = pytest.mark.fresh_interpreter


def command_line(pid: int) -> str:
    return Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " ")


def test_daemon_hides_its_ticket(daemons: Daemons) -> None:
    """A ticket with a use left disappears from the command line of the node that it has admitted."""
    with daemons("a").start().connect() as node:
        ticket = node.call("ticket.create", ttl_ms=600_000, uses=2)["ticket"]
    joined = daemons("b").start("--ticket", ticket)
    assert f"peernode run --name b --cluster dev --ticket {'x' * len(ticket)} " in command_line(joined.pid)


@pytest.mark.parametrize(
    "line",
    [
        "run --listen 127.0.0.1:0 --seed 127.0.0.1:1 --ticket=sésame --config /dev/stdin",
        "sql sync postgresql://shop:sesame@127.0.0.1:1/stock --table item",
        "sql sync postgresql://127.0.0.1:1/stock?password=sesame&user=shop --table item",
        "register web --port 1 --check http://shop:sesame@127.0.0.1:1/",
    ],
)
def test_waiting_command_hides_its_secret(tmp_path: Path, line: str) -> None:
    """A command hides tickets and the passwords of URLs before it waits for anything."""
    (tmp_path / "dev" / "a").mkdir(parents=True)
    (tmp_path / "dev" / "a" / "lock").touch()  # a node has run here, so commands wait for it
    command = [sys.executable, "-P", "-m", "peernode", *line.split()]
    with subprocess.Popen(command, env=environment(tmp_path), stdin=subprocess.PIPE) as process:
        try:
            wait_until(lambda: "xxxxxx" in command_line(process.pid), what="the secret to be overwritten")
            assert "same" not in command_line(process.pid)
        finally:
            process.kill()
