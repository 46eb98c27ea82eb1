"""Removals name the members that may lack them, and what a ban or a partition leaves behind is reported."""

import os
import time

import pytest

from peernode.client import PeernodeError
from peernode.protocol.identity.cluster_secret import ClusterSecret
from peernode.protocol.identity.keys import NodeKey
from peernode.protocol.types import node_text

from ...waiting import wait_until
from ..harness.daemons import cut
from ..harness.ordering import await_first_syncs
from .users import PATIENT, add_user, grant_params

UNKNOWN_ID = "a" * 52
"""The id of a node that is no member."""


def failure_of(node, method, **params):
    with pytest.raises(PeernodeError) as raised:
        node.call(method, **params)
    return raised.value


def create_secret(founder, name):
    """Write a secret of the founder's cluster, and return the options that start a node with it, and its id."""
    key = NodeKey.from_pem((founder.directory / "cluster.key").read_bytes())
    secret = ClusterSecret.create(key, os.urandom(32), int(time.time() * 1000))
    (path := founder.home / name).touch(0o600)
    path.write_text(secret.text())
    return ("--secret-file", str(path), "--seed", founder.address), node_text(secret.id)


@pytest.mark.long
def test_stopped_member_is_named_until_it_has_left(daemons):
    """Every removal names a member that was only stopped. None names it once it has run `leave`."""
    a, b = daemons.start("ab")
    await_first_syncs(a, b)
    with a.connect() as node:
        add_user(node, "app", "read --status")
        password = node.call("user.password", name="app")["id"]
        removals = [
            ("user.ungrant", {"name": "app", **grant_params("read --status")}),
            ("user.revoke", {"name": "app", "id": password}),
            ("ticket.revoke", {"id": node.call("ticket.create", user="app")["id"]}),
            ("user.remove", {"name": "app"}),
            ("cluster.revoke", {"name": UNKNOWN_ID}),
        ]
        assert b.terminate() == 0
        wait_until(lambda: a.state_of("b") == "left")
        for method, params in removals:
            error = failure_of(node, method, **params, wait_ms=20)
            assert (error.code, error.details["members"]) == ("timeout", ["b"]), method
            assert error.hint.startswith("start the stopped members (b)")
        assert "unreachable: b" in failure_of(node, "secret.retire", id="b" * 51 + "a").message
        assert node.call("secret.retire", id="b" * 51 + "a", force=True, wait_ms=20)["unconfirmed"] == ["b"]

        b.start()
        wait_until(lambda: a.state_of("b") == "alive")
        node.call("cluster.revoke", name=UNKNOWN_ID, **PATIENT)
        with b.connect() as leaving:
            leaving.call("cluster.leave", force=True)
        assert b.wait() == 0
        wait_until(lambda: a.state_of("b") == "left")
        add_user(node, "app")
        node.call("user.remove", name="app", wait_ms=20)
        node.call("cluster.revoke", name="c" * 51 + "a", wait_ms=20)


def test_ban_waits_for_a_stopped_member_whose_name_is_taken(daemons):
    """A thief can join under any name, so a namesake's confirmation does not count for a stopped member."""
    a, b = daemons.start("ab")
    await_first_syncs(a, b)
    with a.connect() as node:
        assert b.terminate() == 0
        wait_until(lambda: a.state_of("b") == "left")
        namesake = daemons("b", "other").start("--ticket", node.call("ticket.create")["ticket"])
        await_first_syncs(a, namesake)
        error = failure_of(node, "cluster.revoke", name=UNKNOWN_ID, wait_ms=500)
        assert any(it.startswith("b (the former member ") for it in error.details["members"])
        node.call("cluster.forget", name="b")
        node.call("cluster.revoke", name=UNKNOWN_ID, **PATIENT)


def test_ban_waits_for_a_witness(daemons):
    """A witness can admit nodes and relay changes of users, so it must confirm a ban too."""
    a = daemons("a").start()
    witness = daemons("w").start("--witness", "--seed", a.address)
    wait_until(lambda: a.state_of("w") == "alive")
    with a.connect() as node:
        node.call("cluster.revoke", name=UNKNOWN_ID, **PATIENT)
        witness.kill()
        error = failure_of(node, "cluster.revoke", name="c" * 51 + "a", wait_ms=20)
        assert error.details["members"] == ["w"]


def test_secret_that_no_member_had_used_before_the_ban(daemons):
    """Its age shows when a node joins with it under a new name. A secret from after the ban is not reported."""
    (a,) = daemons.start("a")
    # The secret must be clearly older than the ban, whose time comes from the cluster's clock.
    old_options, old_id = create_secret(a, "old")
    daemons.start("x")
    wait_until(lambda: a.state_of("x") == "alive")
    with a.connect() as node:
        node.call("cluster.revoke", name="x")
        daemons("thief").start(*old_options)
        new_options, new_id = create_secret(a, "new")
        daemons("own").start(*new_options)
        wait_until(lambda: a.state_of("thief") == a.state_of("own") == "alive")
        reasons = str(node.health()["reasons"])
        assert f"the secret {old_id[:8]} is older than the revocation of x" in reasons
        assert new_id[:8] not in reasons
        assert failure_of(node, "secret.retire", id=old_id).code == "conflict"
        (kept,) = node.call("secret.retire", id=old_id, force=True, **PATIENT)["kept"]
        assert (kept["name"], kept["after_ban"]) == ("thief", "x")
        assert "older than" not in str(node.health()["reasons"])
        assert node.call("secret.retire", id=new_id, **PATIENT)["kept"][0]["after_ban"] is None


def test_marks_follow_the_id_and_not_the_name(daemons):
    """Only what the revoked member added is marked, and nothing that its successor of the same name adds."""
    a, x = daemons.start("ax")
    await_first_syncs(a, x)
    with a.connect() as node:
        add_user(node, "app", "read --status")
        with x.connect() as stolen:
            wait_until(lambda: len(stolen.call("user.log")) == 3)
            stolen.call("user.grant", name="app", **grant_params("admin --all-keyspaces"))
            password = stolen.call("user.password", name="app")["id"]
        wait_until(lambda: len(node.call("user.log")) == 5)
        node.call("cluster.revoke", name="x")
        assert x.wait() == 7
        successor = daemons("x", "other").start("--ticket", node.call("ticket.create")["ticket"])
        await_first_syncs(a, successor)
        with successor.connect() as replacement:
            add_user(replacement, "new")
        wait_until(lambda: len(node.call("user.log")) == 7)

        shown = daemons.command("--node", "a", "--cluster", "dev", "user", "show", "app").stdout.splitlines()
        marked = [it.split()[1] for it in shown if "(from a revoked member)" in it]
        assert marked == ["admin", password]
        node.call("user.ungrant", name="app", **grant_params("admin --all-keyspaces"), wait_ms=0)
        node.call("user.revoke", name="app", id=password, wait_ms=0)
        assert "from_revoked" not in str(node.call("user.list"))


def grant_reading(node, prefix):
    node.call(
        "user.grant", name="app", level="read", scope="keys", keyspace="default", prefix=prefix, wait_ms=0
    )


def granted_prefixes(node):
    return [grant["prefix"] for grant in node.call("user.list")[0]["grants"]]


def test_name_added_on_both_sides_of_a_partition(daemons):
    """Only the grant that both sides gave is in force. `user list` and `doctor` report the merged user."""
    a, b = daemons.start("ab", may_be_cut=True)
    await_first_syncs(a, b)
    cut(a, b)
    cut(b, a)
    for daemon in (a, b):
        with daemon.connect() as node:
            for method in ("user.add", "user.password"):
                node.call(method, name="app", wait_ms=0)
            for prefix in ("shared/", f"{daemon.name}/"):
                grant_reading(node, prefix)
    cut(a)
    cut(b)
    with a.connect() as node:
        wait_until(lambda: len(node.call("user.log")) == 8)
        assert granted_prefixes(node) == [b"shared/"]
        grant_reading(node, "b/")
        assert granted_prefixes(node) == [b"b/", b"shared/"]
        assert "added separately on a, b" in daemons.command("--node", "a", "user", "list").stdout
        assert "the user app was added separately" in daemons.command("--node", "a", "doctor").stdout
        node.call("user.remove", name="app", wait_ms=0)
        add_user(node, "app")
        assert "added_on" not in node.call("user.list")[0]
