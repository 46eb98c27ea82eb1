"""A member that has died stays a problem after the member list has dropped it, which normally takes a day."""

import json

import pytest

from peernode import PeernodeError
from peernode.bridges.replica_freshness import has_all_writes, keys_only_here, reaches_majority

from ...waiting import wait_until
from ..harness.daemons import Daemon, Daemons
from ..harness.leaves import add_leaf
from ..harness.patched_daemon import patched

SHORT_DAY = patched("""
from peernode.protocol.lifecycle import removal
removal.DEPARTED_KEPT_MS = 0
removal.SCAN_INTERVAL_S = 0.2
""")
UNKNOWN_ID = "b" * 51 + "a"
REMOVALS = (("user.remove", "app"), ("cluster.revoke", UNKNOWN_ID))


def let_a_day_pass(daemon: Daemon) -> None:
    """Restart `daemon` so that it drops each member from all lists as soon as that is dead or has left."""
    assert daemon.terminate() == 0
    daemon.start(prefix=SHORT_DAY)


def await_away(daemon: Daemon, name: str) -> None:
    with daemon.connect() as node:
        wait_until(
            lambda: any(row["name"] == name and row["away_ms"] for row in node.roster()),
            what=f"{daemon.name} to miss {name}",
        )


def await_dropped(daemon: Daemon, *names: str) -> None:
    wait_until(lambda: not any(map(daemon.state_of, names)), what=f"{daemon.name} to drop {names}")


def reasons_of(daemon: Daemon) -> list[str]:
    with daemon.connect() as node:
        return node.call("node.health")["reasons"]


def await_reported(daemon: Daemon, *names: str) -> None:
    """Wait until the only problems of `daemon` are that these members are dead."""
    expected = [f"{name} is dead" for name in names]
    wait_until(
        lambda: [reason.partition(":")[0] for reason in reasons_of(daemon)] == expected,
        what=f"{daemon.name} to report {expected}",
    )


def test_a_dead_member_is_a_problem_until_it_returns_or_is_forgotten(daemons: Daemons) -> None:
    """`health` and `doctor` name it on every member, also after a restart of that member."""
    a, b, c = daemons.start("abc")
    c.kill()
    await_away(b, "c")
    let_a_day_pass(a)
    for daemon in (a, b):
        await_dropped(daemon, "c")
        await_reported(daemon, "c")
    assert daemons.command("health", "--node", "a").returncode == 8
    doctor = daemons.command("doctor", "--node", "a", "--json")
    assert (doctor.returncode, json.loads(doctor.stdout)["healthy"]) == (8, False)
    assert doctor.stdout.count("peernode forget c") == 1
    printed = daemons.command("doctor", "--node", "a").stdout
    assert "the examined replicas are equal" in printed and printed.endswith("examined: a, b\n")
    assert b.terminate() == 0
    await_reported(b.start(), "c")

    c.start()
    await_reported(a)
    c.kill()
    await_dropped(a, "c")
    await_reported(a, "c")
    assert daemons.command("forget", "c", "--node", "a").returncode == 0
    for daemon in (a, b):
        await_reported(daemon)


def test_a_dropped_member_prevents_a_keyspace_with_tag_rules(daemons: Daemons) -> None:
    """The member may be running offline, and would spread its writes to all members when it returns."""
    a, b = daemons.start("ab")
    b.kill()
    await_away(a, "b")
    let_a_day_pass(a)
    await_dropped(a, "b")
    with a.connect() as node:
        node.set_tags({"zone": "eu"})
        with pytest.raises(PeernodeError, match="no answer from b"):
            node.create_keyspace("people", replicas=1, on="zone=eu")
        assert node.create_keyspace("forced", replicas=1, on="zone=eu", force=True)["unconfirmed"] == ["b"]
        assert daemons.command("forget", "b", "--node", "a").returncode == 0
        assert node.create_keyspace("people", replicas=1, on="zone=eu")["unconfirmed"] == []


def test_claims_about_all_members_count_a_dropped_one(daemons: Daemons, tmp_path) -> None:
    """The member may be running offline, with writes of its own, removed users, and nodes that only it has met."""
    a, b = daemons.start("ab")
    b.kill()
    await_away(a, "b")
    let_a_day_pass(a)
    await_dropped(a, "b")

    def backup_notes(name):
        done = daemons.command("backup", str(tmp_path / name), "--node", "a", "--json")
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout).get("unreachable")

    with a.connect() as node:
        status = node.call("sync.status")
        assert not status["in_sync"]
        assert status["reasons"] == ["no report from b, which may have other writes"]
        assert backup_notes("before") == ["b"]
        with pytest.raises(PeernodeError, match="members are unreachable: b"):
            node.call("secret.retire", id=UNKNOWN_ID)
        node.call("user.add", name="app")
        for method, name in REMOVALS:
            with pytest.raises(PeernodeError, match=r"not confirmed .* by: b"):
                node.call(method, name=name, wait_ms=20)
        assert daemons.command("forget", "b", "--node", "a").returncode == 0
        assert node.call("sync.status")["in_sync"]
        assert backup_notes("after") is None
        for method, name in REMOVALS:
            node.call(method, name=name, wait_ms=20)


def test_keys_bridges_and_leaves_count_a_dropped_member(daemons: Daemons) -> None:
    """No key is synced, no bridge has all writes and no leaf is in sync, as on the first day of the absence."""
    a, b = daemons.start("ab")
    leaf = add_leaf(daemons, a, "shop", "read --keyspace default")
    b.kill()
    await_away(a, "b")
    let_a_day_pass(a)
    await_dropped(a, "b")
    with a.connect() as node, leaf.connect() as on_leaf:

        def claims():
            (key,) = node.call("sync.keys")["items"]
            peers = [(peer["name"], peer["state"]) for peer in node.sync_status()["peers"]]
            of_bridges = has_all_writes(node), reaches_majority(node), keys_only_here(node, "default")
            return key["state"], key["missing"], peers, *of_bridges

        node.put("key", "value")
        assert claims() == ("not synced", ["b"], [("b", "dead")], False, False, 1)
        wait_until(
            lambda: on_leaf.sync_status()["reasons"] == ["the member a gets no answer from b"],
            what="the leaf to name b",
        )
        assert daemons.command("forget", "b", "--node", "a").returncode == 0
        assert claims() == ("synced", [], [], True, True, 0)
        wait_until(lambda: on_leaf.sync_status()["in_sync"], what="the leaf to be in sync")


def test_a_member_that_has_stopped_or_left_is_no_problem(daemons: Daemons) -> None:
    """That also holds on b, which is off meanwhile, and so never learns how c has ended."""
    a, b, c, _ = daemons.start("abcd")
    assert b.terminate() == 0
    assert c.terminate() == 0
    assert daemons.command("leave", "--node", "d").returncode == 0
    await_away(a, "c")
    let_a_day_pass(a)
    await_dropped(a, "c", "d")
    b.start()
    await_dropped(b, "c", "d")
    for daemon in (a, b):
        await_reported(daemon)
    with a.connect() as node:
        wait_until(lambda: node.call("sync.status")["in_sync"], what="a and b to be in sync")
