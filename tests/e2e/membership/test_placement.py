"""An operator creates, inspects and shrinks a sharded keyspace on real daemons."""

import re
from functools import partial
from pathlib import Path

import pytest

from peernode.client import Client, NotAllowed, PeernodeError

from ...waiting import wait_until
from ..harness.daemons import Daemons, cut
from ..harness.patched_daemon import patched
from ..harness.shard_deadlines import LONGER_DEADLINES, TOLERATES_STALLS
from ..http.http_client import HttpClient


def await_state(node: Client, state: str) -> None:
    wait_until(lambda: (it := node.keyspace("big")["placement"]) and it["state"] == state, what=state)


@pytest.mark.timeout(180)
def test_status_follows_a_departure_and_a_failure(daemons: Daemons, tmp_path: Path) -> None:
    """`leave` moves all keys first, and a lost replica shows in health, sync status and the metrics."""
    web = HttpClient(daemons("a")).start("--tag", "zone=eu", prefix=TOLERATES_STALLS)
    b, c = (
        daemons(name).start("--seed", web.daemon.address, "--tag", "zone=eu", prefix=TOLERATES_STALLS)
        for name in "bc"
    )
    daemons.await_links()

    def run(line: str) -> str:
        result = daemons.command("--node", "a", *line.split())
        return result.stdout + result.stderr

    with web.daemon.connect() as node:
        wait_until(lambda: node.status()["members"] == {"alive": 3})
        run("keyspace create big --shards 2 --replicas 2 --on zone=us,eu")
        await_state(node, "ok")
        node.put_many(((f"k{number}", "v") for number in range(20)), keyspace="big")
        assert "2 shards, 2 replicas on zone=eu,us" in run("keyspace show big --shards")
        assert node.locate("big", "{foo}1")["slot"] == 12182
        assert "is sharded" in run(f"files {tmp_path / 'files'} --keyspace big")
        wait_until(lambda: re.search(r"(?s)share a zone.*fewer shards \(2\)", run("doctor")))

        assert daemons.command("leave", "--node", "c", timeout_s=120).returncode == 0
        assert c.wait() == 0
        wait_until(lambda: node.health()["healthy"] and node.sync_status()["in_sync"])
        status = node.status()
        assert (status["shard_replicas"], status["shard_keys"], status["keys"]) == (2, 20, 0)
        with pytest.raises(NotAllowed, match="fewer eligible members"):
            node.call("cluster.leave")

        b.kill()
        await_state(node, "degraded")
        assert "shards 0, 1 (waiting for b)" in str(node.health()["reasons"])
        wait_until(lambda: node.sync_status()["peers"][0].get("pending_shards") == 2)
        assert not node.sync_status()["in_sync"]
        metrics = web.get("/metrics").body.decode()
        assert 'peernode_shards{keyspace="big",state="degraded"} 2.0' in metrics
        assert 'peernode_shard_keys{keyspace="big"} 20.0' in metrics
        assert web.get("/readyz").status == 200


def test_keys_written_by_an_uninformed_member_are_reported(daemons: Daemons) -> None:
    """`create` names a member that is cut off, and `doctor` says how to read the keys that it accepted."""
    a, b = daemons.start("ab", may_be_cut=True)
    with a.connect() as on_a, b.connect() as on_b:
        wait_until(lambda: on_b.health()["healthy"] and a.state_of("b") == "alive")
        cut(a, b)
        cut(b, a)
        wait_until(lambda: a.state_of("b") != "alive")
        assert on_a.create_keyspace("big", replicas=1)["unconfirmed"] == ["b"]
        on_b.put("k", "v", keyspace="big")
        cut(a)
        cut(b)
        wait_until(lambda: on_a.status()["keys"] == 1)
        found = wait_until(
            lambda: re.search(r"--keyspace (\w{16})", daemons.command("doctor", "--node", "a").stdout)
        )
        assert found is not None
        assert [it.key for it in on_a.scan(keyspace=found[1])] == [b"k"]


@pytest.mark.parametrize("absence", ["cut off", "stopped", "killed"])
def test_keyspace_for_certain_members_needs_all_members(daemons: Daemons, absence: str) -> None:
    """A member that missed the definition would spread its writes to all members, so creation is refused."""
    a, b = daemons.start("ab", may_be_cut=True)
    daemons.await_links()
    with a.connect() as node:
        node.set_tags({"zone": "eu"})
        assert node.create_keyspace("early", replicas=1, on="zone=eu")["created"]
        {"cut off": lambda: (cut(a, b), cut(b, a)), "stopped": b.terminate, "killed": b.kill}[absence]()
        with pytest.raises(PeernodeError, match="no answer from b") as refusal:
            node.create_keyspace("people", replicas=1, on="zone=eu")
        assert refusal.value.code == "unavailable"
        assert "people" not in [it["name"] for it in node.keyspaces()]
        assert not node.create_keyspace("early", replicas=1, on="zone=eu")["created"]
    forced = daemons.command("--node", "a", "keyspace", "create", "people", "--on", "zone=eu", "--force")
    assert (forced.returncode, "not confirmed by b" in forced.stderr) == (0, True)


def test_refused_restore_gives_the_command_that_keeps_the_tag_rules(daemons: Daemons, tmp_path: Path) -> None:
    """An operator who follows the hint must not end up with a keyspace that all members store."""
    a, b = daemons.start("ab")
    daemons.await_links()
    run, backup = partial(daemons.command, "--cluster", "dev", "--node", "a"), tmp_path / "backup.jsonl"
    with daemons("source", "other").start("--tag", "zone=eu").connect() as node:
        node.create_keyspace("users", shards=2, replicas=1, on="zone=eu")
        node.put("name", "Ada", keyspace="users")
    assert daemons.command("--cluster", "other", "backup", str(backup)).returncode == 0
    with a.connect() as node:
        node.set_tags({"zone": "eu"})
        b.kill()
        refused = run("restore", str(backup))
        assert "cannot restore the keyspace users: no answer from b" in refused.stderr
        command = refused.stderr.rpartition("peernode ")[2].split()
        assert "--force needs --on" in run(*command[:3], "--force").stderr
        assert run(*command, "--force").returncode == 0
        wait_until(lambda: node.keyspace("users")["placement"]["state"] == "ok")
        assert run("restore", str(backup)).returncode == 0
        placement = node.keyspace("users")["placement"]
        assert (placement["shards"], placement["replicas"], placement["on"]) == (2, 1, ["zone=eu"])
        assert node.get("name", keyspace="users").value == b"Ada"


def test_a_member_that_has_departed_prevents_no_keyspace(daemons: Daemons) -> None:
    """A member that has run `leave` is still listed, but is not expected back."""
    a, b = daemons.start("ab")
    daemons.await_links()
    assert daemons.command("--node", "b", "leave").returncode == 0
    wait_until(lambda: a.state_of(b.name) == "left")
    with a.connect() as node:
        node.set_tags({"zone": "eu"})
        assert node.create_keyspace("people", replicas=1, on="zone=eu")["created"]


def test_a_lost_shard_is_diagnosed_and_restarted_by_force(daemons: Daemons) -> None:
    """`doctor` reports the copy that cannot start and a disk without room for it. `show` records the restart."""
    impatient_with_full_disk = patched(
        f"{LONGER_DEADLINES}"
        "from types import SimpleNamespace as Fake\n"
        "from peernode.features.sharding import placement_checks\n"
        "from peernode.protocol.features.sharding.placement import move_monitor\n"
        "placement_checks.SHARD_MOVE_STUCK_S = move_monitor.SAMPLE_INTERVAL_S = 0.2\n"
        "placement_checks.disk_usage = lambda _: Fake(free=0)"
    )
    a = daemons("a").start(prefix=impatient_with_full_disk)
    b = daemons("b").start("--seed", a.address, prefix=TOLERATES_STALLS)

    def await_finding(pattern: str) -> None:
        wait_until(
            lambda: re.search(pattern, daemons.command("doctor", "--node", "a").stdout, re.S), what=pattern
        )

    with a.connect() as node:
        node.create_keyspace("big", shards=2, replicas=1)
        wait_until(lambda: node.rebalance("big") and node.status()["shard_replicas"] == 1)
        await_state(node, "ok")
        node.put_many(((f"{number}-key", "v" * 1000) for number in range(100)), keyspace="big")
        b.kill()
        wait_until(lambda: a.state_of("b") == "dead")
        node.call("cluster.forget", name="b")
        await_finding(
            "disk is too small.*big is unavailable.*no progress in receiving.*for a reachable replica"
        )

        assert (
            "restarted by force"
            in daemons.command("keyspace", "rebalance", "big", "--force", "--node", "a").stdout
        )
        await_state(node, "ok")
        node.set_tags({"weight": "0"})
        await_finding("not eligible: a")
