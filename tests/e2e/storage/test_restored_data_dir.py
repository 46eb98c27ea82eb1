"""No committed write is lost when data directories are restored from copies or moved."""

import shutil
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from peernode.client import Client, PeernodeError

from ...waiting import wait_until
from ..harness.clusters import value
from ..harness.daemons import Daemons, daemons_in
from ..harness.journal import await_applied

Restore = Callable[[Path, Path], object]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Daemons]:
    """Nodes a, b and c, the voters of the keyspace `bank`, in which x is 100 on all of them."""
    with daemons_in(tmp_path) as daemons:
        a, *_ = daemons.start("abc")
        with a.connect() as client:
            client.create_keyspace("bank", "coordinated", voters=["a", "b", "c"])
            client.put("x", "100", keyspace="bank")
        for daemon in daemons.all:
            with daemon.connect() as client:
                wait_until(lambda c=client: bank_value(c, "x") == b"100")
        yield daemons


def bank_value(client: Client, key: str) -> bytes | None:
    item = client.get(key, keyspace="bank")
    return item.value if item is not None else None


def active_voters(client: Client) -> set[str]:
    """Return the voters of `bank` that still have the database with which they became voters."""
    return {voter["name"] for voter in client.keyspace("bank")["voters"] if voter["has_store"]}


def restore_in_place(backup: Path, directory: Path) -> None:
    subprocess.run(["cp", "-a", f"{backup}/.", directory], check=True)


def restore_database_only(backup: Path, directory: Path) -> None:
    for file in directory.glob("store.sqlite*"):
        file.unlink()
    for file in backup.glob("store.sqlite*"):
        shutil.copy(file, directory)


@pytest.mark.long(except_for=["restore_in_place"])
@pytest.mark.parametrize("restore", [restore_in_place, restore_database_only])
def test_restored_voter_cannot_vote(cluster: Daemons, restore: Restore, tmp_path: Path) -> None:
    """A voter restored from an old copy must not form a quorum with a voter that missed the last write.

    The copy is made while the node runs. The keyspace recovers automatically when the third voter returns.
    """
    a, b, c = cluster.all
    await_applied(a)
    subprocess.run(["cp", "-a", a.directory, tmp_path / "backup"], check=True)
    c.kill()
    with a.connect(10) as client:
        client.put("x", "70", keyspace="bank")
    a.kill()
    b.kill()
    restore(tmp_path / "backup", a.directory)
    c.launch()
    a.start()
    with a.connect() as client:
        wait_until(lambda: client.status()["links"] == 1)
        for level in ("quorum", None):
            with pytest.raises(PeernodeError) as refused:
                if level:
                    client.get("x", keyspace="bank", level="quorum")
                else:
                    client.put("x", "50", keyspace="bank", if_version=item_version(client))
            assert refused.value.code in ("unavailable", "timeout", "unknown_outcome")
        assert "peernode keyspace vouch" in str(client.health()["reasons"])
        b.start()
        wait_until(lambda: active_voters(client) == {"a", "b", "c"})
        wait_until(lambda: try_write(client))
        item = client.get("x", keyspace="bank", level="quorum")
        assert item is not None and item.value == b"70"


def try_write(client: Client) -> bool:
    """Try to write y, and return whether that succeeded. A reinstated voter may still be catching up."""
    try:
        client.put("y", "1", keyspace="bank", request_id=b"the same request")
    except PeernodeError as failure:
        assert failure.retryable
        return False
    return True


def item_version(client: Client) -> str:
    item = client.get("x", keyspace="bank")
    assert item is not None
    return item.version


@pytest.mark.long
def test_vouch_reinstates_voters_whose_data_dirs_were_moved(cluster: Daemons) -> None:
    """If all data directories move at once, no voter can vote until the operator runs `keyspace vouch`."""
    for daemon in cluster.all:
        assert daemon.terminate() == 0
        original = daemon.directory.rename(daemon.directory.with_name(f"{daemon.name}.old"))
        subprocess.run(["cp", "-a", original, daemon.directory], check=True)
    for daemon in cluster.all:
        daemon.launch()
    a, b, _ = cluster.all
    for daemon in cluster.all:
        daemon.await_ready()
    with a.connect() as client:
        wait_until(lambda: client.status()["links"] == 2)
        wait_until(lambda: active_voters(client) == set())
        with ThreadPoolExecutor() as threads:
            calls = [("set", "y", "1"), ("get", "x", "--level", "quorum")]
            for result in threads.map(lambda it: cluster.command(*it, "--keyspace", "bank"), calls):
                assert "cannot vote on the keyspace bank" in result.stderr
                assert "only moved, run: peernode keyspace vouch" in result.stderr
        for daemon in (a, b):
            result = cluster.command("keyspace", "vouch", "--node", daemon.name)
            assert (result.returncode, result.stderr) == (0, "this node can vote again\n")
        wait_until(lambda: active_voters(client) >= {"a", "b"})
        item = client.get("x", keyspace="bank", level="quorum")
        assert item is not None and item.value == b"100"
        wait_until(lambda: active_voters(client) == {"a", "b", "c"})
    refused = cluster.command("keyspace", "vouch", "--node", "c")
    assert refused.returncode == 6


def test_writes_before_and_after_restore_reach_all_nodes(cluster: Daemons, tmp_path: Path) -> None:
    """All nodes get a restored node's new writes, and its earlier writes that only a peer still had."""
    a, b, c = cluster.all
    await_applied(a)
    subprocess.run(["cp", "-a", a.directory, tmp_path / "backup"], check=True)
    c.kill()
    with a.connect() as client:
        for number in range(11):
            client.put(f"lost/{number}", "v", acks=1)
    b.kill()
    a.kill()
    restore_database_only(tmp_path / "backup", a.directory)
    c.launch()
    a.start()
    with a.connect() as client:
        for number in range(11):
            client.put(f"new/{number}", "v")
    b.start()
    for daemon in cluster.all:
        with daemon.connect() as client:
            for key in [f"{kind}/{number}" for kind in ("lost", "new") for number in range(11)]:
                wait_until(lambda c=client, k=key: value(c, k) == b"v", what=f"{key} on {daemon.name}")
