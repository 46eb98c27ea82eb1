"""What an operator sees while members are replaced and added."""

import re

import pytest

from peernode.protocol.config import Config

from ...waiting import wait_until
from ..claims.testbed import await_none
from ..harness.daemons import Daemons
from ..harness.shard_deadlines import TOLERATES_STALLS
from ..sharding.zoned_cluster import is_placed


@pytest.mark.long
def test_messages_tell_a_dead_member_from_its_replacement(daemons: Daemons) -> None:
    """No report about the dead member reads as if it were about the new one, even on that node itself."""
    a = daemons("a").start("--require-user", prefix=TOLERATES_STALLS)
    options = ("--seed", a.address)
    daemons("b").start(*options, "--require-user", prefix=TOLERATES_STALLS)
    old = daemons("m3").start(*options, prefix=TOLERATES_STALLS)
    daemons.await_links()
    with a.connect() as node:
        wait_until(lambda: "m3 lacks --require-user" in str(node.health()["reasons"]))
        old_id = next(it["id"] for it in node.members() if it["name"] == "m3")[:8]
        old.kill()
        wait_until(lambda: a.state_of("m3") == "dead")
        old.directory.rename(daemons.home / "lost")
        new = old.start(*options, "--require-user", prefix=TOLERATES_STALLS)
        node.put("k", "v")

    for daemon in (a, new):
        with daemon.connect() as node:

            def misleading() -> list[str]:
                texts = [*node.health()["reasons"], *node.sync_status()["reasons"]]
                return [it for it in texts if re.search(r"\bm3\b", it) and old_id not in it]

            await_none(misleading, "the reports")
            assert f"m3 (the former member {old_id})" in str(node.sync_status()["reasons"])
            assert f"peernode forget {old_id}" in str(node.health()["reasons"])


@pytest.mark.long
def test_new_member_without_a_zone_is_explained(daemons: Daemons) -> None:
    """`keyspace show` names the delay and how to skip it, and `doctor` the missing tag."""
    a = daemons("a").start("--tag", "zone=eu", prefix=TOLERATES_STALLS)
    daemons("b").start("--seed", a.address, "--tag", "zone=us", prefix=TOLERATES_STALLS)

    def run(line: str) -> str:
        return " ".join(daemons.command("--node", "a", *line.split()).stdout.split())

    with a.connect() as node:
        wait_until(lambda: node.status()["members"] == {"alive": 2})
        node.create_keyspace("big", shards=6, replicas=2)
        c = daemons("c").start("--seed", a.address, prefix=TOLERATES_STALLS)
        wait_until(lambda: is_placed(node, "big") and len(node.keyspace("big")["placement"]["members"]) == 3)
        shown = run("keyspace show big")
        assert (
            f"to c: a new member gets its share after {Config('', '').shard_join_s / 60:g} minutes" in shown
        )
        assert "peernode keyspace rebalance big" in shown
        assert "have no zone tag: c;" in run("doctor")
        assert [it["assigned"] for it in node.rebalance("big")["placement"]["members"]] == [6, 6, 0]

        with c.connect() as other:
            other.set_tags({"zone": "eu"})
        wait_until(
            lambda: [it["assigned"] for it in node.rebalance("big")["placement"]["members"]] == [3, 6, 3]
        )
        wait_until(lambda: is_placed(node, "big"))
        assert "minutes" not in run("keyspace show big")
        assert "zone tag" not in run("doctor")
