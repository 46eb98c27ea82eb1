"""What a cluster says after a member has started from a copy that holds a shard which it has since given away."""

import shutil
from contextlib import suppress
from pathlib import Path

import pytest

from peernode.client import Client, PeernodeError

from ...waiting import wait_until
from ..harness.daemons import Daemons
from ..harness.shard_deadlines import TOLERATES_STALLS


def holds(node: Client, keys: list[str]) -> bool:
    with suppress(PeernodeError):
        return all(node.get(key, keyspace="big") for key in keys)
    return False


@pytest.mark.long
@pytest.mark.timeout(180)
def test_old_copy_of_a_moved_shard_is_no_evidence(daemons: Daemons, tmp_path: Path) -> None:
    """The shard is unavailable until the member that received it is back, and then has all its keys."""
    a = daemons("a").start("--tag", "weight=0", prefix=TOLERATES_STALLS)
    b = daemons("b").start("--seed", a.address, prefix=TOLERATES_STALLS)
    daemons.await_links()
    keys = [f"k{number}" for number in range(600)]
    with a.connect() as node:
        node.create_keyspace("big", shards=1, replicas=1)
        node.put("early", "v", keyspace="big")
        assert b.terminate() == 0
        shutil.copytree(b.directory, tmp_path / "copy")
        b.start(prefix=TOLERATES_STALLS)
        c = daemons("c").start("--seed", a.address, prefix=TOLERATES_STALLS)
        daemons.await_links()
        assert daemons.command("--node", "b", "tags", "set", "weight=0").returncode == 0
        with b.connect() as on_b:
            wait_until(lambda: not on_b.status()["shard_replicas"], timeout_s=60, what="the move")
        node.put_many(((key, "v") for key in keys), keyspace="big")
        assert c.terminate() == b.terminate() == 0
        shutil.rmtree(b.directory)
        (tmp_path / "copy").rename(b.directory)

        with b.start(prefix=TOLERATES_STALLS).connect() as on_b:
            wait_until(lambda: "first sync" not in str(on_b.health()["reasons"]), what="b to compare with a")
            for client in (on_b, node):
                with pytest.raises(PeernodeError) as refused:
                    client.get(keys[0], keyspace="big")
                assert refused.value.code == "unavailable"
        assert not node.health()["healthy"]
        assert daemons.command("--node", "a", "backup", str(tmp_path / "all.jsonl")).returncode != 0

        c.start(prefix=TOLERATES_STALLS)
        wait_until(lambda: node.health()["healthy"] and holds(node, ["early", *keys]), timeout_s=60)
