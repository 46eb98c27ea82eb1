"""Tests of leaves that lose their access, and of leaves and remote clients whose member is revoked."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

import peernode
from peernode.client.tunnel.client_certificate import credential_for_sync
from peernode.client.tunnel.connect import connect_member
from peernode.protocol.errors import ProtocolViolation

from ...waiting import wait_until
from ..harness.daemons import Daemon, Daemons
from ..harness.leaves import add_leaf, await_uplink, invite_leaf, start_leaf, uplink_events


def await_reason(leaf: Daemon, reason: str) -> None:
    wait_until(lambda: any(reason in line for line in uplink_events(leaf)), what=reason)


@pytest.mark.parametrize("way", ["user remove", pytest.param("revoke", marks=pytest.mark.rotating)])
def test_losing_access_closes_the_link(daemons: Daemons, way: str) -> None:
    """The leaf is refused from then on, and keeps running. The audit log has its login."""
    hub = daemons("hub").start()
    leaf = add_leaf(daemons, hub, "shop", "read default")
    with hub.connect() as owner:
        (client,) = (it["id"] for it in owner.call("user.list")[0]["credentials"] if it["kind"] == "client")
    done = daemons.command(*way.split(), client if way == "revoke" else "shop", "--node", "hub")
    assert done.returncode == 0, done.stderr
    await_reason(leaf, "revoked permanently" if way == "revoke" else "was removed")
    leaf.kill()
    await_reason(start_leaf(leaf), "revoked")
    log = hub.log.read_text()
    assert log.count(" leaf.connected ") == log.count(" leaf.disconnected ") == 1
    assert any("audit.login " in line and "frontend=leaf" in line for line in log.splitlines())


@pytest.mark.rotating
def test_a_stolen_and_revoked_member_is_refused(
    daemons: Daemons, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A leaf and a remote client refuse it after their restarts, although it is the only member that answers."""
    hub, stolen = daemons.start(("hub", "stolen"))
    leaf = add_leaf(daemons, hub, "shop", "read default")
    ticket = invite_leaf(hub, "app")
    wait_until(lambda: stolen.address in next(leaf.directory.glob("uplink/*/members")).read_text())
    monkeypatch.setenv("PEERNODE_HOME", str(tmp_path / "elsewhere"))
    stolen.kill()
    with peernode.connect_sync(ticket=ticket) as remote:
        remote.members()
        daemons.command("revoke", "stolen", "--node", "hub")
        wait_until(lambda: list(tmp_path.glob("elsewhere/.programs/revoked-*/[!.]*")))
    wait_until(lambda: list(leaf.directory.glob("uplink/revoked-*/[!.]*")))
    hub.kill()
    leaf.kill()
    stolen.start()
    await_reason(start_leaf(leaf, "--seed", stolen.address), "this member was revoked")
    with pytest.raises(ProtocolViolation, match="this member was revoked"):
        trio.run(connect_member, credential_for_sync(ticket), stolen.address)
    hub.start()
    await_uplink(leaf)
    assert "leaf.connected" not in stolen.log.read_text().rpartition("daemon.started")[2]


@pytest.mark.rotating
def test_revoking_a_member_names_the_leaves_that_it_locks_out(daemons: Daemons) -> None:
    """The leaf of another member is not named."""
    hub, stolen = daemons.start(("hub", "stolen"))
    add_leaf(daemons, hub, "north", options=("--seed", hub.address))
    with hub.connect() as owner:
        locked_out = add_leaf(daemons, stolen, "south", options=("--seed", stolen.address))
        wait_until(lambda: len(owner.call("leaf.list")["items"]) == 2)
    stolen.kill()
    done = daemons.command("revoke", "stolen", "--node", "hub")
    assert "has admitted are locked out: south;" in done.stderr
    await_reason(locked_out, "revoked")
