"""A responder as a service: what its commands inherit, how it ends, and how it is removed."""

import signal
from pathlib import Path

import pytest

from peernode.cli import unit_files
from peernode.cli.root import run

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemons
from ..harness.leaves import await_uplink, invite_leaf, start_leaf
from ..harness.patched_daemon import patched
from ..harness.responders import replying, request
from .installing import install

__all__ = ["install"]

NO_GRACE = "import peernode.admin.claims.bridges as it; it.RETURN_S = 0"


def expected_commands(daemons: Daemons) -> str:
    return "".join(it.read_text() for it in daemons.home.rglob("own-bridges"))


@pytest.mark.long
def test_a_responder_hides_its_unit_and_is_dismissed_by_its_name(install, daemons: Daemons, monkeypatch):
    """A command must not inherit NOTIFY_SOCKET, with which `podman run` waits for its container to report."""
    monkeypatch.setattr(unit_files, "SETTLE_S", 0)
    node = daemons("a").start(prefix=patched(NO_GRACE))
    Path("my docs").mkdir()
    for line in ("--unit shop reply shop -- sh", "--unit docs files 'my docs' -k docs"):
        code, errors = install(line)
        assert code == 0, errors
    answer = request(
        node, "shop", "echo ${NOTIFY_SOCKET-none}", "--to=a", f"--timeout={DEADLINE_S:g}s"
    ).stdout
    wait_until(lambda: all(it in expected_commands(daemons) for it in ("shop", "my docs")))
    (elsewhere := Path("elsewhere")).mkdir()
    monkeypatch.chdir(elsewhere)
    assert [run(["service", "--uninstall", "--unit", it]) for it in ("shop", "docs", "docs")] == [0, 0, 3]
    with node.connect() as client:
        assert (answer, client.health()["reasons"]) == ("a  none\n", [])


def test_a_member_that_has_just_started_reports_a_failure(daemons: Daemons):
    """The time that it allows for commands to return excuses only their absence."""
    endless_grace = patched("import peernode.admin.claims.bridges as it; it.RETURN_S = 1e9")
    node = daemons("a").start(prefix=endless_grace)
    bridge = {"kind": "reply", "place": "shop", "keyspace": "", "role": "replies"}
    with node.connect() as client:
        client.call("bridge.state", bridge=bridge, exit="no such program", is_service=True)
        assert "it has stopped (no such program)" in str(client.health()["reasons"])
    node.terminate()
    with node.start(prefix=endless_grace).connect() as client:
        (reason,) = client.health()["warnings"]
        assert reason.startswith("`reply shop`: waiting for it")
        assert client.call("members.problems")[0]["site_problems"] == []


@pytest.mark.long
def test_a_leaf_forgets_a_responder_that_a_person_has_ended(daemons: Daemons):
    """`kill` and a closed terminal count like Ctrl-C, and the process still ends with that signal."""
    start_leaf(leaf := daemons("box"), "--ticket", invite_leaf(daemons("hub").start(), "north"))
    await_uplink(leaf)
    for signum in (signal.SIGTERM, signal.SIGHUP):
        with replying(leaf, "shop", "true") as responder, leaf.connect() as client:
            wait_until(lambda: "shop" in expected_commands(daemons))
            responder.send_signal(signum)
            assert responder.wait() == -signum
            client.health()
            assert "shop" not in expected_commands(daemons)


@pytest.mark.fast
def test_a_unit_gives_back_the_words_of_its_command(tmp_path, monkeypatch, capsys):
    """Quotes, specifiers and variables are escaped in the file."""
    words = ("reply", "shop", "--", "sh", "-c", "echo \"$$ 100%%\" \\x41\n'é'", "", "-m", "peernode")
    (directory := tmp_path / "100% mine").mkdir()
    monkeypatch.chdir(directory)
    monkeypatch.setattr(unit_files, "DIRECTORY", tmp_path)
    assert run(["service", *words]) == 0
    (tmp_path / "shop.service").write_text(capsys.readouterr().out)
    assert unit_files.command_of("shop") == (words, str(directory))
