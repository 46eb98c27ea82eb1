"""Tests of `run --leaf`: tickets, data directories and exit codes."""

import subprocess

import pytest

from ...waiting import wait_until
from ..harness.daemons import Daemon, Daemons
from ..harness.leaves import await_uplink, invite_leaf, start_leaf


def failure_of(daemon: Daemon, *options: str) -> tuple[int, str]:
    """Return the exit code and the error of a start that fails."""
    daemon.launch(*options, listen=None)
    return daemon.wait(), daemon.log.read_text().rpartition("error: ")[2]


def test_only_the_first_start_needs_a_ticket_and_a_member(daemons: Daemons) -> None:
    """The used ticket may stay in the configuration. A leaf listens on no port, and never starts as a member."""
    hub, leaf = daemons("hub").start(), daemons("shop")
    config = daemons.home / "leaf.toml"
    config.write_text(f'leaf = true\nticket = "{invite_leaf(hub, "shop")}"\n')
    hub.kill()
    leaf.launch("--config", str(config))
    wait_until(lambda: "join.waiting" in leaf.log.read_text())
    hub.start()
    assert leaf.await_ready().ready.endswith("(leaf)")
    await_uplink(leaf)
    assert f"pid={leaf.pid}," not in subprocess.check_output(["ss", "-Htlnp"], text=True)
    hub.kill()
    assert leaf.terminate() == 0
    leaf.start("--config", str(config)).kill()
    code, error = failure_of(leaf)
    assert (code, "start it with --leaf" in error) == (2, True)
    leaf.start(prefix=("env", "PEERNODE_LEAF=true"))
    hub.start()
    await_uplink(leaf)


@pytest.mark.long
def test_wrong_tickets_and_directories_are_refused(daemons: Daemons) -> None:
    """No certificate without a user stays on the site's disk."""
    hub, leaf = daemons("hub").start(), daemons("shop")
    with hub.connect() as owner:
        tickets = [owner.call("ticket.create", client=it)["ticket"] for it in (False, True)]
    for ticket in tickets:
        code, error = failure_of(leaf, "--leaf", "--ticket", ticket)
        assert (code, "ticket of a user" in error) == (2, True)
    assert not list(leaf.directory.rglob("chain.pem"))
    assert failure_of(leaf, "--leaf")[0] == 2
    ticket = invite_leaf(hub, "shop")
    assert failure_of(leaf, "--leaf", "--witness", "--ticket", ticket)[0] == 2
    start_leaf(leaf, "--ticket", f" {ticket.upper()}\n")
    code, error = failure_of(daemons("other"), "--leaf", "--ticket", ticket)
    assert (code, "used up" in error) == (7, True)
    hub.kill()
    code, error = failure_of(hub, "--leaf", "--ticket", ticket)
    assert (code, "directory of a member" in error) == (2, True)


@pytest.mark.long
def test_a_new_ticket_enrolls_the_leaf_again(daemons: Daemons) -> None:
    """That also works in another cluster. The earlier ticket does not take the leaf back, and its key is gone."""
    old, new = daemons("old").start(), daemons("new", "other").start()
    first, leaf = invite_leaf(old, "shop"), daemons("shop")
    start_leaf(leaf, "--ticket", first).kill()
    for ticket in (invite_leaf(new, "shop"), first):
        await_uplink(start_leaf(leaf, "--ticket", ticket))
        assert (
            f"uplink.connected address={new.address}" in leaf.log.read_text().rpartition("daemon.started")[2]
        )
        leaf.kill()
        assert len(list(leaf.directory.glob("uplink/*/key.pem"))) == 1


def test_service_prints_a_unit_for_a_leaf(daemons: Daemons) -> None:
    """The unit does not restart a leaf whose ticket is refused."""
    unit = daemons.command("service", "run", "--leaf", "--network", "metered").stdout
    assert " run --leaf --network metered\n" in unit
    assert "RestartPreventExitStatus=2 7" in unit
