"""Voter reconfiguration on real daemons: replacing a dead voter, a wiped one, all voters, or a lost majority."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from peernode.client import Client, PeernodeError

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemon, Daemons, daemons_in
from ..harness.ordering import await_keyspaces


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Daemons]:
    """Nodes a, b, c and d. The first three are the voters of `bank`, which holds a few keys."""
    with daemons_in(tmp_path) as daemons:
        a, *_ = daemons.start("abcd")
        with a.connect() as client:
            client.create_keyspace("bank", "coordinated", voters=["a", "b", "c"])
            for number in range(5):
                client.put(f"key/{number}", f"before {number}", keyspace="bank")
        await_keyspaces(daemons.all, "bank")
        yield daemons


def voters(client: Client, keyspace: str = "bank") -> list[str]:
    return sorted(voter["name"] for voter in client.keyspace(keyspace)["voters"])


def is_dead(daemon: Daemon, name: str) -> bool:
    return daemon.state_of(name) == "dead"


def values(client: Client) -> list[bytes | None]:
    keys = [f"key/{number}" for number in range(5)]
    return [item.value if item else None for item in client.snapshot(keys, keyspace="bank")]


def test_a_dead_voter_is_replaced(cluster: Daemons) -> None:
    """After d replaces the dead voter c, a may die too: b and d still have every committed write."""
    a, b, c, d = cluster.all
    c.kill()
    wait_until(lambda: is_dead(b, "c"))
    shown = cluster.command("keyspace", "show", "bank", "--node", "b")
    assert "c (dead)" in shown.stdout
    with b.connect() as client:
        before = values(client)
        result = cluster.command("keyspace", "voters", "bank", "a,b,d", "--node", "b")
        assert (result.returncode, result.stderr) == (0, "")
        assert voters(client) == ["a", "b", "d"]
        assert client.keyspace("bank")["epoch"] == 2
    a.kill()
    with d.connect() as client:
        wait_until(lambda: is_dead(d, "a"))
        assert values(client) == before == [f"before {number}".encode() for number in range(5)]
        client.put("key/0", "after", keyspace="bank")
    c.start()
    with c.connect() as client:
        wait_until(lambda: voters(client) == ["a", "b", "d"], what="c to learn that it votes no more")
        assert values(client)[0] == b"after"


def test_voter_that_lost_its_disk_is_reinstated_automatically(cluster: Daemons) -> None:
    """A voter with a new database votes only after the others have reinstated it and it has caught up."""
    a, b, c, _ = cluster.all
    c.kill()
    for file in c.directory.glob("store.sqlite*"):
        file.unlink()
    c.start()
    with a.connect() as client:
        wait_until(lambda: client.keyspace("bank")["epoch"] == 2)
        assert all(voter["has_store"] for voter in client.keyspace("bank")["voters"])
    wait_until(lambda: "voter.ready" in c.log.read_text())
    b.kill()
    with c.connect() as client:
        wait_until(lambda: is_dead(c, "b"))
        client.put("key/1", "after", keyspace="bank")
        assert values(client)[:2] == [b"before 0", b"after"]


@pytest.mark.fast
def test_one_voter_becomes_three(tmp_path: Path) -> None:
    """A keyspace created on one node gains two joiners as voters, and then survives its creator's death."""
    with daemons_in(tmp_path) as daemons:
        a = daemons("a").start()
        with a.connect() as client:
            client.create_keyspace("bank", "coordinated")
            client.put("key/0", "before", keyspace="bank")
            assert voters(client) == ["a"]
            for name in "bc":
                daemons(name).start("--seed", a.address)
            wait_until(lambda: voters(client) == ["a", "b", "c"])
        b, c = daemons.all[1:]
        for daemon in (b, c):
            wait_until(lambda log=daemon.log: "voter.ready" in log.read_text())
        a.kill()
        with b.connect(10) as client:
            client.put("key/1", "after", keyspace="bank")
            assert values(client)[:2] == [b"before", b"after"]


def test_leaving_voter_hands_over_its_vote(tmp_path: Path) -> None:
    """After two of three voters leave in turn, the last one is the only voter and still grants locks."""
    with daemons_in(tmp_path) as daemons:
        a = daemons("a").start()
        b, c = (daemons(name).start("--seed", a.address) for name in "bc")
        with a.connect() as client:
            wait_until(lambda: client.status()["links"] == 2)
            with client.lock("job"):
                pass
            wait_until(lambda: len(client.keyspace("locks")["voters"]) == 3)
            for leaving in (c, b):
                assert daemons.command("leave", "--node", leaving.name).returncode == 0
                assert leaving.wait() == 0
            with client.lock("job", wait=DEADLINE_S):
                assert voters(client, "locks") == ["a"]


def test_lagging_voter_catches_up_without_old_voters(cluster: Daemons) -> None:
    """A voter that missed a reconfiguration catches up from a new voter if the other old voters are lost."""
    a, b, c, d = cluster.all
    b.kill()
    with a.connect(10) as client:
        client.set_voters("bank", ["a", "b", "d"])
        client.put("key/0", "after", keyspace="bank")
    a.kill()
    c.kill()
    b.start("--seed", d.address)
    with d.connect(20) as client:
        client.put("key/1", "later", keyspace="bank")
        assert values(client)[:3] == [b"after", b"later", b"before 2"]


def test_reconfiguration_only_delays_clients(cluster: Daemons) -> None:
    """Writes through a node that does not know the new voters yet, and through the new ones, succeed in order."""
    a, _, _, d = cluster.all
    with a.connect(10) as here, d.connect(10) as there:
        for number, names in enumerate((["b", "c", "d"], ["a"], ["a", "c", "d"], ["a", "b", "c"])):
            there.set_voters("bank", names)
            assert voters(there) == names
            version = here.put("turn", str(number), keyspace="bank")
            item = there.get("turn", keyspace="bank", level="quorum")
            assert item is not None and (item.value, item.version) == (str(number).encode(), version)
        assert here.keyspace("bank")["epoch"] == 5


@pytest.mark.long
def test_lost_majority_requires_force(cluster: Daemons) -> None:
    """Replacing a lost majority of voters requires `force`, and the possible data loss is recorded."""
    a, b, c, d = cluster.all
    with a.connect(10) as client:
        refused = cluster.command("keyspace", "voters", "bank", "a,b,d", "--force", "--node", "a")
        assert (refused.returncode, "leave out --force" in refused.stderr) == (6, True)
        b.kill()
        c.kill()
        wait_until(lambda: is_dead(a, "b") and is_dead(a, "c"))
        with pytest.raises(PeernodeError) as unavailable:
            client.set_voters("bank", ["a"])
        assert unavailable.value.code == "unavailable"

        client.set_voters("bank", ["a"], force=True)
        assert values(client) == [f"before {number}".encode() for number in range(5)]
        client.put("key/2", "after", keyspace="bank")
        forced = client.keyspace("bank")["forced"]
        assert (forced["by"], sorted(forced["lost"])) == ("a", ["b", "c"])
        wait_until(lambda: "may be lost" in cluster.command("keyspace", "show", "bank", "--node", "d").stdout)

    shutil.rmtree(c.directory)
    b.start()
    with b.connect() as client, d.connect() as other:
        wait_until(lambda: voters(client) == ["a"])
        assert values(client)[2] == b"after"
        wait_until(
            lambda: (item := other.get("key/2", keyspace="bank")) is not None and item.value == b"after"
        )


@pytest.mark.long
@pytest.mark.parametrize(("names", "code"), [("a,b", 2), ("a,a,b", 2), ("a,b,nobody", 3)])
def test_invalid_voter_sets_are_rejected(cluster: Daemons, names: str, code: int) -> None:
    """A voter list is rejected if it has an even length, a duplicate, or an unknown member."""
    refused = cluster.command("keyspace", "voters", "bank", names, "--node", "a", "--json")
    assert (refused.returncode, refused.stdout) == (code, "")
