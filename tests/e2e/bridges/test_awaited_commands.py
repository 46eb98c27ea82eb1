"""A member that has just started warns until its commands are back, but raises no alarm about them."""

import pytest

from peernode.limits import BRIDGE_PROBLEMS_SHOWN_MAX

from ...waiting import wait_until
from ..harness.daemons import Daemon, Daemons
from ..harness.patched_daemon import patched


def restart_without(node: Daemon, kind: str, count: int = 1, grace_s: float = 1e9) -> dict[str, str]:
    """Restart a member as a reboot does, after `count` services have run on it. Return the identity of the last."""
    with node.connect() as client:
        for number in range(count):
            bridge = {"kind": kind, "place": f"/srv/{number}", "keyspace": "default", "role": "sends"}
            client.call("bridge.state", bridge=bridge, has_started=True)
            client.call("bridge.state", bridge=bridge, exit="SIGTERM", is_orderly=True, is_service=True)
    node.terminate()
    node.start(prefix=patched(f"import peernode.admin.claims.bridges as it; it.RETURN_S = {grace_s}"))
    return bridge


@pytest.mark.fast
def test_health_names_the_command_that_it_waits_for(daemons: Daemons):
    """The member is ready meanwhile, so a service manager goes on to start that command."""
    bridge = restart_without(node := daemons("a").start(), "keep")
    health = daemons.command("health")
    assert health.returncode == 0 and "warning: `sql keep /srv/0`: waiting for it" in health.stdout
    with node.connect() as client:
        assert client.call("members.problems")[0]["site_problems"] == []
        client.call("bridge.state", bridge=bridge, has_started=True)
        assert "warnings" not in client.health()


@pytest.mark.long
def test_another_member_raises_no_alarm(daemons: Daemons):
    """That holds also for more commands than `health` lists."""
    node, other = daemons.start("ab")
    restart_without(node, "files", BRIDGE_PROBLEMS_SHOWN_MAX + 1)
    wait_until(lambda: daemons.command("health", "--all", "--node", "b").returncode == 0)
    assert "waiting for it" in daemons.command("health", "--node", "a").stdout
    with other.connect() as client:
        assert "file" not in str(client.call("members.problems"))


def test_a_command_that_stays_away_raises_an_alarm(daemons: Daemons):
    """The grace period has ended."""
    restart_without(node := daemons("a").start(), "sync", grace_s=0)
    with node.connect() as client:
        (problem,) = client.call("members.problems")[0]["site_problems"]
        assert "it has stopped" in problem and client.health()["reasons"] == [problem]
