"""`members --away` and `members watch --away` report absent members, across restarts of the daemon."""

import json
import shutil

import pytest

from ...waiting import wait_until
from ..harness.daemons import Daemons
from ..harness.leaves import add_leaf, start_leaf
from .absences import away
from .member_watches import watching

HANDLER = ("sh", "-c", 'echo "$PEERNODE_MEMBER_NAME $PEERNODE_MEMBER_STATE"')


@pytest.mark.long
def test_stopped_member_is_listed_until_it_is_forgotten(daemons: Daemons) -> None:
    """A clean shutdown is an absence, which sets the exit code until `forget`."""
    a, b = daemons.start("ab")
    assert daemons.command("members", "--away", "1ms", "--node", "a").returncode == 0
    b.terminate()
    wait_until(lambda: away(a, 1), what="the absence")

    listed = daemons.command("members", "--away", "1ms", "--node", "a")
    assert (listed.returncode, listed.stdout.splitlines()[1].split()[:2]) == (8, ["b", "left"])
    assert daemons.command("members", "--away", "1h", "--node", "a", "--json").stdout == "[]\n"
    assert daemons.command("forget", "b", "--node", "a").returncode == 0
    a.kill()
    with a.start().connect() as node:
        assert [it["name"] for it in node.roster()] == ["a"]


def test_watch_reports_each_absence_once(daemons: Daemons) -> None:
    """A restart of the daemon repeats nothing, and a machine that is reinstalled under its name has returned."""
    a, b = daemons.start("ab")
    with a.connect() as node:
        wait_until(lambda: all(it["present"] for it in node.roster()), what="b is heard")
    with watching(daemons, "--away", "1s", "--", *HANDLER) as (out, _):
        b.terminate()
        wait_until(out.read_text, what="the absence")
        before = away(a)["b"]
        a.terminate()
        a.start()
        after = wait_until(lambda: away(a, before["away_ms"] + 1000))["b"]
        assert after["last_seen_ms"] == pytest.approx(before["last_seen_ms"], abs=1000)

        shutil.rmtree(b.directory)
        b.start("--seed", a.address)
        wait_until(lambda: "returned" in out.read_text(), what="the return")
        assert out.read_text().splitlines() == ["b away", "b returned"]
    with a.connect() as node:
        assert [(it["name"], it["present"]) for it in node.roster()] == [("a", True), ("b", True)]


def test_watch_reports_leaves(daemons: Daemons) -> None:
    """A leaf is reported under the name of its user."""
    leaf = add_leaf(daemons, daemons("a").start(), "shop")
    with watching(daemons, "--away", "1s", "--", *HANDLER) as (out, _):
        leaf.kill()
        wait_until(out.read_text, what="the absence")
        start_leaf(leaf)
        wait_until(lambda: "returned" in out.read_text(), what="the return")
        assert out.read_text().splitlines() == ["shop away", "shop returned"]


@pytest.mark.long
def test_new_watch_reports_those_that_are_already_away(daemons: Daemons) -> None:
    """A watch that starts late reports a member that was killed, and `revoke` removes that from the roster."""
    a, b = daemons.start("ab")
    b.kill()
    wait_until(lambda: away(a, 1), what="the absence")
    with watching(daemons, "--away", "1ms", "--json") as (out, _):
        change = json.loads(wait_until(out.read_text, what="the report"))
    assert (change["name"], change["state"]) == ("b", "away")
    with a.connect() as node:
        node.call("cluster.revoke", name="b")
        assert [it["name"] for it in node.roster()] == ["a"]
