"""Members that have not yet received their data neither act as if they had it, nor let others rely on them."""

import pytest

from peernode.client import Client, PeernodeError

from ...waiting import wait_until
from ..harness.full_disk import enlarge
from .testbed import Testbed, await_none

SNAPSHOT_KEYS = 25_000
"""Enough keys for a new member to be offered a snapshot."""


def start_founder(bed: Testbed) -> None:
    """Start a alone, with enough keys for a snapshot, and more data than fits on a small disk."""
    bed.start("a")
    with bed.nodes["a"].daemon.connect() as node:
        node.put_many({f"key/{number}": f"{number:0100}" for number in range(SNAPSHOT_KEYS)})


def test_new_nodes_do_not_complete_each_other(bed: Testbed) -> None:
    """Two nodes that reach only each other grant no held lock, and accept no conditional write without a vote."""
    start_founder(bed)
    with bed.nodes["a"].daemon.connect() as holder:
        holder.create_keyspace("bank", "coordinated")
        holder.put("account", "first", keyspace="bank")
        holder.acquire("job", ttl=600)
        bed.admit_without_sync("de", through="a")
        bed.nodes["d"].options += ["--seed", bed.nodes["e"].address]
        bed.cut("de", "a")
        bed.start("de")
        wait_until(lambda: "e" in bed.alive("d") and "d" in bed.alive("e"), what="the link of the new nodes")

        for name in "de":
            with bed.nodes[name].daemon.connect() as node:
                node.put(f"from/{name}", "v", acks=1)
                results = node.call_many(
                    [
                        (
                            "kv.put",
                            {"key": "account", "value": "second", "keyspace": "bank", "if_absent": True},
                        ),
                        ("lock.acquire", {"name": "job"}),
                        ("kv.get", {"key": "unwritten"}),
                        ("kv.scan", {}),
                    ]
                )
            assert [getattr(it, "code", it) for it in results] == ["unavailable"] * 4
        assert not any(bed.nodes[name].is_ready() for name in "de")

        bed.heal()
        bed.await_ready("de")
        with bed.nodes["d"].daemon.connect() as node:
            assert node.status()["keys"] >= SNAPSHOT_KEYS
            assert node.get("account", keyspace="bank").value == b"first"
            with pytest.raises(PeernodeError):
                node.acquire("job", wait=0)


def test_members_replaced_one_by_one_keep_a_sharded_keyspace(bed: Testbed) -> None:
    """A rollout that deletes each directory, and waits only for `/readyz`, loses no key."""
    keys = {f"key/{number}" for number in range(300)}
    bed.start_from_secret()
    bed.truth.replicas = {*"abc"}
    bed.insist("a", lambda it: it.create_keyspace("big", shards=6))
    bed.await_placement()
    bed.insist("a", lambda it: it.put_many(dict.fromkeys(keys, "v"), keyspace="big", acks=2))

    for name, end in zip("abc", (bed.stop, bed.kill, bed.stop), strict=True):
        end(name)
        bed.erase(name)
        bed.start(name)
        bed.await_ready(name)

    bed.kill("ab")
    assert bed.listing("c", "big") == keys


def test_only_complete_node_cannot_leave(bed: Testbed) -> None:
    """`leave` is refused while the other member cannot finish its snapshot, and succeeds once it has."""
    start_founder(bed)
    bed.stop("a")
    bed.start("a")  # what it wrote before this start counts too
    bed.use_small_disk("b")
    bed.nodes["b"].options = ["--seed", bed.nodes["a"].address]
    bed.start("b")
    wait_until(lambda: "b" in bed.alive("a"), what="b to join")

    refused = bed.command("a", "leave")
    assert refused.returncode != 0
    assert "cannot leave yet" in refused.stderr
    assert bed.command("a", "ok-to-stop").returncode == 8

    enlarge(bed.nodes["b"].daemon.directory)
    bed.await_ready("b")
    await_none(lambda: bed.command("a", "leave").returncode, "a to leave")
    assert bed.insist("b", Client.status)["keys"] == SNAPSHOT_KEYS
