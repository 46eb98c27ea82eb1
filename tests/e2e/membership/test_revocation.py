"""Revoking a live member removes it from all nodes immediately and permanently, but keeps its writes."""

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from peernode.client.errors import TimedOut
from peernode.protocol.errors import CloseReason
from peernode.protocol.identity.keys import Ed25519Keys, NodeKey
from peernode.runtime.data_dir import DataDir

from ...waiting import wait_until
from ..harness.daemons import Daemon, Daemons, daemons_in
from .closed_links import close_reason

REVOKED_REASON = "revoked permanently with the cluster key"


class Cluster(NamedTuple):
    """A cluster whose founder a revoked x while b was up and c was down. Only b and c are running."""

    daemons: Daemons
    a: Daemon
    b: Daemon
    c: Daemon
    x: Daemon


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with daemons_in(tmp_path_factory.mktemp("home")) as daemons:
        a = daemons("a").start()
        b, c, x = (daemons(name).start("--seed", a.address) for name in ("b", "c", "x"))
        wait_until(lambda: [c.state_of(name) for name in ("b", "x")] == ["alive"] * 2)
        daemons.await_links()
        c.kill()
        with x.connect() as client:
            client.put("by-x", "stays", acks=2)
        with a.connect() as client, pytest.raises(TimedOut, match=r"not confirmed .* by: (b, )?c\n"):
            client.call("cluster.revoke", name="x", wait_ms=50)
        wait_until(lambda: b.state_of("x") == "left")
        assert x.wait() == 7, "it is told, and ends"
        a.kill()
        yield Cluster(daemons, a, b, c.start(), x)


@pytest.mark.fast
def test_revoked_node_exits_with_a_hint(cluster: Cluster) -> None:
    """A revoked node exits at each later start, with a hint to join as a new node."""
    cluster.x.launch()
    assert cluster.x.wait() == 7
    error, hint = cluster.x.log.read_text().splitlines()[-2:]
    assert error == f"peernode: error: this node is no longer a member: {REVOKED_REASON}"
    assert "join as a new node" in hint


def test_revoked_members_writes_are_kept(cluster: Cluster) -> None:
    """A revoked member's writes stay readable, even on a node that receives them later from others."""
    for daemon in (cluster.b, cluster.c):
        with daemon.connect() as client:
            assert wait_until(lambda it=client: it.get("by-x")).value == b"stays"


def test_revoked_member_is_not_called_unreachable(cluster: Cluster) -> None:
    """A backup names the member that is down, but not the one that can never return."""
    with cluster.b.connect() as client:
        assert client.call("sync.wait", keyspaces=[], timeout_ms=0)["unreachable"] == ["a"]


def test_all_nodes_reject_the_revoked_key(cluster: Cluster) -> None:
    """Every node rejects the revoked member, including one that was down during the revocation."""
    wait_until(lambda: cluster.c.state_of("x") == "left")
    for daemon in (cluster.b, cluster.c):
        assert close_reason(cluster.x.directory, daemon) == (CloseReason.REVOKED, REVOKED_REASON)


def test_nodes_admitted_by_revoked_member_are_rejected(cluster: Cluster, tmp_path: Path) -> None:
    """A revoked member can still sign certificates that pass TLS, but their holders are rejected."""
    directory = DataDir(cluster.x.directory)
    keys = Ed25519Keys(directory.node_key(b""), directory.chains())
    directory.close()
    puppet = DataDir(tmp_path / "puppet")
    puppet.save_membership(keys.issue(puppet.node_key(bytes(32)).node_id))
    puppet.close()

    assert close_reason(tmp_path / "puppet", cluster.b) == (
        CloseReason.REVOKED,
        "admitted by x, which was revoked",
    )


@pytest.mark.parametrize(
    ("mode", "code", "says"),
    [(0o644, 7, "is accessible to other users"), (0o600, 7, "this is not the key of this cluster")],
)
def test_revoke_rejects_bad_key_file(
    cluster: Cluster, tmp_path: Path, mode: int, code: int, says: str
) -> None:
    """`revoke` fails if the key file is readable by others or belongs to another cluster."""
    file = tmp_path / "cluster.key"
    file.write_bytes(NodeKey.from_seed(bytes(32)).to_pem())
    file.chmod(mode)
    refused = cluster.daemons.command("revoke", "c", "--node", "b", "--key", str(file))
    assert (refused.returncode, says in refused.stderr) == (code, True)
    wait_until(lambda: cluster.b.state_of("c") == "alive")


def test_revoke_without_cluster_key_prints_a_hint(cluster: Cluster) -> None:
    """Only the founder has the cluster key, so `revoke` on another node fails and suggests --key."""
    refused = cluster.daemons.command("revoke", "c", "--node", "b")
    assert refused.returncode == 7
    assert "peernode revoke NAME --key FILE" in refused.stderr


def test_a_dead_member_is_forgotten_everywhere_until_it_comes_back(cluster: Cluster) -> None:
    """`forget` removes a dead member on all nodes until it restarts, and fails for a live member."""
    wait_until(lambda: cluster.b.state_of("a") == "dead")
    forgotten = cluster.daemons.command("forget", "a", "--node", "b")
    assert (forgotten.returncode, forgotten.stderr[:8]) == (0, "forgot a")
    wait_until(lambda: (cluster.b.state_of("a"), cluster.c.state_of("a")) == (None, None))
    cluster.a.start()
    wait_until(lambda: (cluster.b.state_of("a"), cluster.c.state_of("a")) == ("alive", "alive"))
    refused = cluster.daemons.command("forget", "a", "--node", "b")
    assert (refused.returncode, "peernode revoke" in refused.stderr) == (6, True)
