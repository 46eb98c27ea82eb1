"""`members watch` and its client API report every membership change with its reason."""

import json
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from peernode.client import Client, Notices
from peernode.system.daemon_registry import process_started

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemons, daemons_in
from .deadlines import IGNORES_STALLS
from .member_watches import watching


@pytest.fixture
def daemons(tmp_path: Path) -> Iterator[Daemons]:
    """A cluster in which only the founder, a, is running."""
    with daemons_in(tmp_path) as started:
        started("a").start(prefix=IGNORES_STALLS)
        yield started


def member_b(client: Client) -> dict[str, Any]:
    return next(member for member in client.members() if member["name"] == "b")


def receive_until(notices: Notices, state: str) -> list[dict[str, Any]]:
    """Return the membership changes received up to and including the first change to `state`."""
    changes: list[dict[str, Any]] = []
    while not changes or changes[-1]["state"] != state:
        notice = notices.hear(DEADLINE_S)
        assert notice is not None, f"heard of {changes}, not of {state}"
        changes.append(notice.params)
    return changes


def lines(out: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in out.read_text().splitlines()]


def test_subscriber_is_notified_of_join_death_and_leave(daemons: Daemons) -> None:
    """Each change arrives once and in order, with the member, its run, state, time and reason."""
    (a,) = daemons.all
    with a.connect() as client, client.members_subscribe() as notices:
        b = daemons("b").start("--seed", a.address)
        changes = receive_until(notices, "alive")
        wait_until(
            lambda: member_b(client)["reached"], what="a to have seen that b's address takes connections"
        )
        b.kill()
        changes += receive_until(notices, "dead")
        b.start()
        changes += receive_until(notices, "alive")
        b.terminate()
        changes += receive_until(notices, "left")
        changes = [change for change in changes if change["state"] != "suspect"]  # suspect may precede dead
        assert len(changes) == 4
        assert {(params["name"], params["address"]) for params in changes} == {("b", b.address)}
        assert "refuses connections" in changes[1]["why"]
        assert changes[0]["run"] == changes[1]["run"] < changes[2]["run"]
        now = member_b(client)
        assert (now["id"], now["since_ms"], now["why"]) == tuple(
            changes[3][key] for key in ("id", "at_ms", "why")
        )
        assert client.status()["members"]["left"] == 1


@pytest.mark.fast
def test_cli_prints_one_line_per_change(daemons: Daemons) -> None:
    """`members watch --json` prints each change immediately as one line, and exits on Ctrl-C."""
    (a,) = daemons.all
    with watching(daemons, "--json") as (out, process):
        b = daemons("b").start("--seed", a.address)
        wait_until(lambda: len(lines(out)) == 1, what="b to be told of")
        b.terminate()
        wait_until(lambda: len(lines(out)) == 2, what="its leaving to be told of")
        assert [(line["name"], line["state"]) for line in lines(out)] == [("b", "alive"), ("b", "left")]
        process.send_signal(signal.SIGINT)
        assert process.wait(DEADLINE_S) == 130


def test_handler_runs_for_each_matching_change(daemons: Daemons) -> None:
    """The handler gets the change in its environment. A failure is reported, and the watch continues."""
    (a,) = daemons.all
    script = 'echo "$PEERNODE_MEMBER_NAME $PEERNODE_MEMBER_STATE: $PEERNODE_MEMBER_WHY"; exit 3'
    with watching(daemons, "--state", "left", "--state", "dead", "--", "sh", "-c", script) as (out, _):
        b, c = daemons("b"), daemons("c")
        b.start("--seed", a.address)
        c.start("--seed", a.address)
        b.terminate()
        wait_until(lambda: out.read_text() == "b left: its daemon was shut down\n", what="b's leaving")
        c.terminate()
        wait_until(
            lambda: out.read_text().endswith("\nc left: its daemon was shut down\n"), what="c's leaving"
        )
        err = (daemons.home / "watch.err").read_text()
        assert "sh failed for b, left: exit 3" in err


def test_watch_exits_if_handler_does_not_exist(daemons: Daemons) -> None:
    """The watch exits with 2 at the first change if its handler command cannot be run."""
    (a,) = daemons.all
    with watching(daemons, "--", "./no-such-command") as (_, process):
        daemons("b").start("--seed", a.address)
        assert process.wait(DEADLINE_S) == 2
        assert "cannot run ./no-such-command" in (daemons.home / "watch.err").read_text()


def test_watch_survives_daemon_restart(daemons: Daemons) -> None:
    """The watch prints one notice while the daemon is down, and then only the changes that it missed."""
    (a,) = daemons.all
    b, c = (daemons(name).start("--seed", a.address) for name in "bc")
    daemons.await_links()
    wait_until(lambda: a.state_of("b") == a.state_of("c") == "alive")
    with watching(daemons, "--json") as (out, process):
        a.kill()
        wait_until(lambda: "waiting for it" in (daemons.home / "watch.err").read_text())
        b.terminate()
        a.start(prefix=IGNORES_STALLS)
        wait_until(lambda: a.state_of("b") == "left")  # only c can tell it
        c.terminate()
        wait_until(lambda: len(lines(out)) == 2, what=f"the changes, not {out.read_text()}")
        process.send_signal(signal.SIGINT)
        assert process.wait(DEADLINE_S) == 130

    assert sorted((line["name"], line["state"]) for line in lines(out)) == [("b", "left"), ("c", "left")]
    err = (daemons.home / "watch.err").read_text()
    assert (err.count("is gone; waiting for it"), err.count("is back")) == (1, 1)


def test_watch_stops_waiting_at_timeout_or_deleted_data_dir(daemons: Daemons) -> None:
    """The watch waits for a dead daemon only until --timeout expires or the data directory is deleted."""
    (a,) = daemons.all
    with watching(daemons, "--timeout", "2s") as (_, process):
        a.kill()
        assert process.wait(DEADLINE_S) == 5
    a.start()
    with watching(daemons) as (_, process):
        a.kill()
        shutil.rmtree(a.directory)
        assert process.wait(DEADLINE_S) == 4


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP, signal.SIGINT])
def test_signal_to_watcher_stops_its_handler(daemons: Daemons, number: signal.Signals) -> None:
    """On a signal, the watcher stops the handler and its descendants, then exits as it normally would."""
    (a,) = daemons.all
    script = "trap '' HUP INT; sleep 600 & echo $!; wait; sleep 600"
    with watching(daemons, "--", "sh", "-c", script) as (out, process):
        daemons("b").start("--seed", a.address)
        sleeper = int(wait_until(out.read_text, what="the handler to run"))
        process.send_signal(number)
        assert process.wait(DEADLINE_S) == (130 if number is signal.SIGINT else -number)
        assert process_started(sleeper) is None
