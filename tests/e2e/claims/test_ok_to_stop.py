"""`peernode ok-to-stop` on real daemons. The table in test_table.py also asks it under every fault."""

import json
import subprocess
import sys

import pytest

from ...waiting import DEADLINE_S, wait_until
from ..harness.clusters import Cluster, WriteLoad
from ..harness.daemons import Daemons, cut, environment
from ..harness.ordering import await_first_syncs, await_keyspaces

WAIT = ("ok-to-stop", "--wait", "50s")
ALLOWED = {"ok": True, "reasons": [], "warnings": []}


@pytest.mark.fast
def test_exit_codes(daemons: Daemons) -> None:
    """The exit code is 0 while another member has the data, and 8 with a reason once that member has stopped."""
    a, b = daemons.start("ab")
    with a.connect() as node:
        node.put("key", "v")
    allowed = daemons.command("--node", "a", *WAIT)
    assert (allowed.returncode, allowed.stdout) == (0, "ok to stop\n")

    b.terminate()
    refused = daemons.command("--node", "a", "ok-to-stop", "--json")
    report = json.loads(refused.stdout)
    assert (refused.returncode, report["ok"], report["warnings"]) == (8, False, [])
    assert "b is stopped" in report["reasons"][0]


def test_lack_of_redundancy_is_only_a_warning(daemons: Daemons) -> None:
    """A single member, a single replica and a single voter do not prevent a stop."""
    a = daemons("a").start("--tag", "zone=eu")
    with a.connect() as node:
        node.create_keyspace("single", shards=2, replicas=1, on="zone=eu")
        node.create_keyspace("bank", "coordinated", voters=["a"])
        node.put("key", "v", keyspace="single")
    alone = daemons.command("--node", "a", *WAIT)
    assert (alone.returncode, "warning: no other member stores data" in alone.stdout) == (0, True)

    b = daemons("b").start("--seed", a.address)
    await_first_syncs(a, b)
    result = daemons.command("--node", "a", *WAIT, "--json")
    voter, replica = sorted(json.loads(result.stdout)["warnings"], key=lambda it: "single" in it)
    assert (result.returncode, "bank" in voter, "only one replica" in replica) == (0, True, True)
    other = daemons.command("--node", "b", *WAIT)
    assert (other.returncode, other.stdout) == (0, "ok to stop\n")


def test_wait_for_a_majority(daemons: Daemons) -> None:
    """With one of three voters dead, `--wait` fails when its time is up, and succeeds when that voter returns."""
    a, _, c = daemons.start("abc")
    with a.connect() as node:
        wait_until(lambda: len(node.members()) == 3, what="all member records")
        node.create_keyspace("bank", "coordinated", voters=["a", "b", "c"])
    await_keyspaces(daemons.all, "bank")
    c.kill()

    expired = daemons.command("--node", "a", "ok-to-stop", "--wait", "100ms")
    assert expired.returncode == 8
    assert "bank would have no majority of its voters (c " in expired.stdout

    command = [sys.executable, "-P", "-m", "peernode", "--node", "a", *WAIT]
    with subprocess.Popen(
        command, env=environment(daemons.home), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as waiting:
        assert waiting.stderr.readline().startswith("waiting: ")
        c.start()
        assert (waiting.communicate(timeout=DEADLINE_S)[0], waiting.returncode) == ("ok to stop\n", 0)


def test_remaining_members_must_reach_each_other(cluster: Cluster) -> None:
    """The only member that both sides of a cut link can reach is needed for majorities and for shards."""
    cluster.up(3)
    (node,) = cluster.clients("n3")
    node.timeout_s = DEADLINE_S
    node.create_keyspace("bank", "coordinated", voters=["n1", "n2", "n3"])
    node.create_keyspace("big", shards=6, replicas=2)
    wait_until(lambda: node.call("node.ok_to_stop")["ok"], what="ok-to-stop")

    cluster.cut("n1", "n2")

    def has_both_reasons() -> bool:
        reasons = [it for it in node.call("node.ok_to_stop")["reasons"] if "which cannot reach" in it]
        return any("bank" in it for it in reasons) and any("big" in it for it in reasons)

    wait_until(has_both_reasons, what="a refusal for the majority and for the shards")


@pytest.mark.long(except_for=["wan"])
@pytest.mark.parametrize("network", ["wan", "metered"])
def test_idle_links_are_tried(daemons: Daemons, network: str) -> None:
    """A link between the remaining members counts only if it works now, although it is not suspected yet."""
    a = daemons("a").start()
    b, c = daemons("b"), daemons("c")
    for daemon in (b, c):
        daemon.faults.write_text("{}")
        daemon.start("--seed", a.address, "--network", network)
    daemons.await_links()
    with a.connect() as node:
        wait_until(lambda: len(node.members()) == 3, what="all member records")
        node.create_keyspace("bank", "coordinated", voters=["a", "b", "c"])
        wait_until(lambda: node.call("node.ok_to_stop")["ok"], what="ok-to-stop")

        cut(b, c)
        cut(c, b)

        assert "which cannot reach enough of the others" in str(node.call("node.ok_to_stop")["reasons"])


def test_last_running_hub_is_needed(cluster: Cluster) -> None:
    """Voters behind NAT need one of two hubs to reach each other, although the hub has no vote."""
    cluster.up(4, behind_nat=2)
    (node,) = cluster.clients("n1")
    node.timeout_s = DEADLINE_S
    node.create_keyspace("bank", "coordinated", voters=["n2", "n3", "n4"])
    wait_until(lambda: node.call("node.ok_to_stop") == ALLOWED, what="ok-to-stop")

    cluster.kill(["n2"])

    refusal = "majority of its voters on n3, n4, which cannot reach"
    wait_until(lambda: refusal in str(node.call("node.ok_to_stop")["reasons"]), what="the refusal")


def test_only_hub_is_a_warning(cluster: Cluster) -> None:
    """A single hub has no redundancy to wait for, so it may stop, and is told what that interrupts."""
    cluster.up(3, behind_nat=2)
    hub, site = cluster.clients("n1", "n2")
    hub.timeout_s = site.timeout_s = DEADLINE_S
    hub.create_keyspace("bank", "coordinated", voters=["n1", "n2", "n3"])

    report = wait_until(lambda: (it := hub.call("node.ok_to_stop"))["ok"] and it, what="ok-to-stop")

    assert "n2, n3 would lose their paths to each other" in str(report["warnings"])
    wait_until(lambda: site.call("node.ok_to_stop") == ALLOWED, what="ok-to-stop on a site")


def test_continuous_writes(cluster: Cluster) -> None:
    """A node that never stops accepting writes may be killed, and the other has all that were acknowledged before."""
    cluster.up(2)
    cluster.slow("n1", "n2", 150)  # so that some writes are always on their way
    one, other = cluster.clients("n1", "n2")
    one.timeout_s = other.timeout_s = DEADLINE_S

    def keys_covered() -> set[bytes]:
        before = set(load.acknowledged.copy())
        return before if one.call("node.ok_to_stop")["ok"] else set()

    with WriteLoad(cluster, ["n1", "n2"]) as load:
        wait_until(lambda: len(load.acknowledged) > 200, what="the load")
        covered = wait_until(keys_covered, what="ok-to-stop")
        cluster.cut("n1", "n2")
        cluster.kill(["n1"])

    assert covered <= {it.key for it in other.scan()}
