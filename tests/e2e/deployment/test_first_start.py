"""Tests that a first start which ends early leaves nothing that spoils the next one."""

import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from ...waiting import DEADLINE_S
from ..harness.daemons import Daemon, Daemons, environment

RUN = ("run", "--name", "a", "--listen", "127.0.0.1:0")
SIGNALLED_AT_THE_STORE = """
import os, sys
from peernode.cli import main
sys.addaudithook(lambda event, _: event == "sqlite3.connect" and os.kill(os.getpid(), int(sys.argv[1])))
main(sys.argv[2:])
"""


@pytest.fixture
def taken() -> Iterator[str]:
    """An address at which another program listens."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"127.0.0.1:{listener.getsockname()[1]}"


def assert_serves(daemon: Daemon) -> None:
    assert "lost" not in daemon.log.read_text()
    with daemon.connect() as node:
        assert node.get("key") is None
        node.put("key", "value")


def test_no_refused_option_creates_a_cluster(daemons: Daemons, taken: str, tmp_path: Path) -> None:
    """After every kind of refusal, the directory can still become any node, here the first of a new cluster."""
    missing = str(tmp_path / "missing" / "file")
    for options in (
        *([port, taken] for port in ("--redis", "--redis-cluster", "--dns", "--http", "--listen")),
        ["--socket", missing],
        ["--redis", "127.0.0.1:0", "--redis-password-file", missing],
        ["--redis", "127.0.0.1:0", "--tls-cert", missing, "--tls-key", missing],
        ["--dns-domain", "example"],
        ["--ticket", "nonsense"],
    ):
        assert daemons.command(*RUN, *options).returncode != 0
        assert [file.name for file in (daemons.home / "dev" / "a").iterdir()] == ["lock"], options

    second = daemons("a").start()

    assert second.ready.endswith("(new)")
    assert_serves(second)


@pytest.mark.parametrize("number", [9, 15], ids=["SIGKILL", "SIGTERM"])
def test_signal_before_the_database_exists(daemons: Daemons, number: int) -> None:
    """A node that has created its cluster, but never had a database, has not lost one."""
    command = [sys.executable, "-c", SIGNALLED_AT_THE_STORE, str(number), *RUN]
    subprocess.run(command, env=environment(daemons.home), timeout=DEADLINE_S, check=False)
    assert (daemons.home / "dev" / "a" / "chain.pem").exists()

    assert_serves(daemons("a").start())


@pytest.mark.parametrize("had_cluster", [False, True])
def test_port_in_use_after_a_join(daemons: Daemons, taken: str, had_cluster: bool) -> None:
    """The same ticket starts a node that has used it up and then failed, also after it has left a cluster."""
    if had_cluster:
        daemons("a").start().terminate()
    with daemons("seed").start().connect() as node:
        ticket = node.call("ticket.create", ttl_ms=600_000, uses=1)["ticket"]
    assert "in use" in daemons.command(*RUN, "--ticket", ticket, "--redis", taken).stderr

    assert_serves(daemons("a").start("--ticket", ticket))
