"""What the members show of their leaves: `leaf list`, the metrics and the dashboard."""

import json
import re
import signal
from pathlib import Path
from typing import Any

import pytest

from ...waiting import wait_until
from ..access.users import add_user, grant_params
from ..bridges.bridge_processes import bridge_process
from ..harness.daemons import Daemon, Daemons
from ..harness.leaves import invite_leaf, start_leaf
from ..http.http_client import HttpClient


def listed(member: Daemon, *fields: str) -> list[tuple[Any, ...]]:
    with member.connect() as node:
        return [tuple(it[name] for name in fields) for it in node.call("leaf.list")["items"]]


def test_every_member_lists_a_leaf_and_its_absence(daemons: Daemons) -> None:
    """The leaf is away once its member has died, although that member could not record it."""
    members = {it.name: it for it in daemons.start("abc")}
    leaf = start_leaf(daemons("shop"), "--ticket", invite_leaf(members["a"], "shop"), "--tag", "city=bath")
    for member in members.values():
        expected = [("shop", True, {"city": "bath"}, True)]
        wait_until(lambda it=member: listed(it, "user", "current", "tags", "healthy") == expected)  # noqa: B023
    assert daemons.command("leaf", "list", "--away", "1ms", "--node", "a").returncode == 0

    ((name,),) = listed(members["a"], "member")
    leaf.process.send_signal(signal.SIGSTOP)  # so that the leaf neither closes its link nor moves
    members.pop(name).kill()
    for member in members.values():
        wait_until(lambda it=member: listed(it, "connected", "current") == [(False, False)])
        wait_until(lambda it=member: listed(it, "away_ms")[0][0] > 1)
    away = daemons.command("leaf", "list", "--away", "1ms", "--node", member.name)
    assert (away.returncode, away.stdout.splitlines()[1].split()[:3]) == (8, ["shop", "away", name])
    assert daemons.command("leaf", "list", "--away", "1h", "--json", "--node", member.name).stdout == "[]\n"
    with member.connect() as node:
        node.call("user.remove", name="shop", wait_ms=0)
    assert listed(member, "user") == []


def test_a_leafs_text_is_escaped_and_needs_a_grant(daemons: Daemons) -> None:
    """A problem can name a file, so `read --status` shows only that there is one."""
    hub = HttpClient(daemons("hub")).start()
    leaf = start_leaf(daemons("shop"), "--ticket", invite_leaf(hub.daemon, "shop"))
    with leaf.connect() as node, hub.daemon.connect() as owner:
        node.call("bridge.heartbeat", name="files /srv", pid=1, problems=["\x1b[2J\nsalary.txt"])
        wait_until(lambda: listed(hub.daemon, "healthy") == [(False,)])
        table = daemons.command("leaf", "list", "--node", "hub").stdout
        assert (table.count("\n"), "\\x1b[2J\\nsalary.txt" in table) == (2, True)
        login = {"authorization": f"Bearer {add_user(owner, 'monitor', 'read --status')}"}
        for response in (
            hub.ask("POST", "/v1/rpc/leaf.list", "{}", **login),
            hub.get("/v1/overview/leaves", **login),
        ):
            assert (response.json["items"][0]["healthy"], b"salary" in response.body) == (False, False)
        metrics = hub.get("/metrics").body.decode()
        assert ('peernode_leaves{state="current"} 1.0' in metrics, "salary" in metrics) == (True, False)


def test_a_long_problem_keeps_its_remedy(daemons: Daemons) -> None:
    """It loses its middle, and the reader can tell that the leaf's own `health` has more."""
    remedy = "to undo all such changes: peernode files verify --repair /srv"
    hub = daemons("hub").start()
    with start_leaf(daemons("shop"), "--ticket", invite_leaf(hub, "shop")).connect() as node:
        node.call("bridge.heartbeat", name="files /srv", pid=1, problems=["troublesome " * 40 + remedy])
        wait_until(lambda: "troublesome" in str(listed(hub, "problems")))
        table = daemons.command("leaf", "list", "--problems", "0s", "--node", "hub").stdout
        assert ("..." in table, table.endswith(f"{remedy}\n")) == (True, True)


def test_equal_needs_a_confirmation_from_the_members_directory(daemons: Daemons, tmp_path: Path) -> None:
    """The stored report of the hub's bridge lacks a new price, as it does for a moment after each change."""

    def equality() -> list[bool | None]:
        rows = json.loads(daemons.command("leaf", "list", "--json", "--node", "hub").stdout)
        return [it["equal"] for row in rows for it in row["bridges"]]

    (hub,), prices = daemons.start(["hub"]), tmp_path / "prices"
    prices.mkdir()
    (prices / "tea").write_text("3")
    ticket = invite_leaf(hub, "shop")
    with bridge_process(daemons, "--node", "hub", "files", str(prices)) as bridge, hub.connect() as owner:
        wait_until(lambda: any(it["name"] == "files" for it in owner.keyspaces()))
        owner.call("user.grant", name="shop", **grant_params("read --keyspace files"))
        start_leaf(daemons("shop"), "--ticket", ticket)
        with bridge_process(daemons, "--node", "shop", "files", str(tmp_path / "copy"), "--receive-only"):
            wait_until(lambda: equality() == [True])
            bridge.send_signal(signal.SIGSTOP)
            try:
                (prices / "tea").write_text("4")
                assert equality() == [None]
            finally:
                bridge.send_signal(signal.SIGCONT)
            wait_until(lambda: equality() == [True])
            assert (tmp_path / "copy/tea").read_text() == "4"


def test_a_server_that_is_down_does_not_prevent_equal(daemons: Daemons, tmp_path: Path) -> None:
    """Its last report has the old prices, and stays until the member is declared dead."""

    def equality() -> list[bool | None]:
        rows = json.loads(daemons.command("leaf", "list", "--json", "--node", "hub").stdout)
        return [it["equal"] for row in rows for it in row["bridges"]]

    hub, prices = daemons("hub").start(), tmp_path / "prices"
    prices.mkdir()
    (prices / "tea").write_text("3")
    with hub.connect() as owner:
        owner.create_keyspace("files", "manual")
    start_leaf(daemons("shop"), "--ticket", invite_leaf(hub, "shop", "read files"))
    second = daemons("second").start("--seed", hub.address, "--dead-after", "1h")
    with (
        bridge_process(daemons, "--node", "hub", "files", str(prices)),
        bridge_process(daemons, "--node", "second", "files", str(tmp_path / "second")),
        bridge_process(daemons, "--node", "shop", "files", str(tmp_path / "copy"), "--receive-only"),
    ):
        wait_until(lambda: (tmp_path / "second/tea").exists() and equality() == [True])
        second.process.send_signal(signal.SIGSTOP)  # a machine without power refuses no connection either
        try:
            (prices / "tea").write_text("4")
            wait_until(lambda: (tmp_path / "copy/tea").read_text() == "4" and equality() == [True])
        finally:
            second.kill()


def test_a_bridge_that_has_exited_is_listed_as_stopped(daemons: Daemons, tmp_path: Path) -> None:
    """The command, the metrics and the dashboard show it, although the leaf itself is current."""

    def states() -> list[str]:
        return [it["state"] for (bridges,) in listed(hub.daemon, "bridges") for it in bridges]

    hub = HttpClient(daemons("hub")).start()
    with hub.daemon.connect() as owner:
        owner.create_keyspace("docs", "manual")
    start_leaf(daemons("shop"), "--ticket", invite_leaf(hub.daemon, "shop", "write docs"))
    with bridge_process(daemons, "--node", "shop", "files", str(tmp_path / "docs"), "-k", "docs"):
        wait_until(states)
    wait_until(lambda: states() == ["stopped"])
    assert "docs: stopped" in daemons.command("leaf", "list", "--node", "hub").stdout
    assert re.search(r"^peernode_leaf_stopped_bridges{.*} 1.0$", hub.get("/metrics").body.decode(), re.M)
    overview = hub.get("/v1/overview/leaves").json
    assert (overview["attention"], overview["items"][0]["remarks"][-1][-13:]) == (1, "docs: stopped")


@pytest.mark.long
def test_a_local_cluster_keeps_its_leaves(daemons: Daemons) -> None:
    """They work as soon as `cluster up` returns, and start again without a ticket."""
    try:
        assert daemons.command("cluster", "up", "-n", "2", "--leaves", "1").returncode == 0
        assert (
            daemons.command("set", "leaf1/a", "v", "--keyspace", "sales", "--node", "leaf1").returncode == 0
        )
        daemons.command("cluster", "down")
        nodes = json.loads(daemons.command("cluster", "up", "--leaves", "2", "--json").stdout)["nodes"]
        assert [(it["name"], it["state"]) for it in nodes] == [
            (it, "running") for it in ("n1", "n2", "leaf1", "leaf2")
        ]
        assert (
            daemons.command("get", "leaf1/a", "--keyspace", "sales", "--node", "leaf1").stdout.strip() == "v"
        )
    finally:
        daemons.command("cluster", "down", "--purge")
