"""Tests that a client never guesses between two clusters, and waits for its user's own node."""

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from peernode import Cluster, connect_sync
from peernode.client import NoDaemon, find_socket
from peernode.sandbox import ClusterError, LocalCluster
from peernode.system import daemon_registry, socket_group

from ..harness.daemons import Daemons, daemons_in


@pytest.fixture
def own(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Daemons]:
    """The daemons in a user's default home, on a machine whose system directories are in `tmp_path`."""
    for name in [name for name in os.environ if name.startswith("PEERNODE_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(daemon_registry, "SYSTEM_HOME", tmp_path / "system")
    monkeypatch.setattr(socket_group, "DIRECTORY", tmp_path)
    (tmp_path / "peernode").mkdir(mode=0o700)
    with daemons_in(tmp_path / "peernode") as daemons:
        yield daemons


@pytest.fixture
def system(tmp_path: Path) -> Iterator[Daemons]:
    (tmp_path / "system").mkdir(mode=0o700)
    with daemons_in(tmp_path / "system") as daemons:
        yield daemons


@pytest.fixture
def sandbox(own: Daemons) -> Iterator[LocalCluster]:
    cluster = LocalCluster()
    yield cluster
    cluster.down()


def test_cluster_up_captures_no_client_of_a_real_node(own: Daemons, sandbox: LocalCluster) -> None:
    """Whether the real node runs or is down, a client must name its node until the other cluster is gone."""
    web = own("web").start()
    real = find_socket()
    sandbox.up(1)

    refused = own.command("set", "key", "value")
    assert refused.returncode == NoDaemon("").exit_code
    assert "n1 of dev, web of dev" in refused.stderr and "--node" in refused.stderr
    with pytest.raises(NoDaemon, match="different clusters"):
        find_socket(cluster="dev")
    with Cluster() as pool, pytest.raises(NoDaemon, match="different clusters"):
        pool.put("key", "value")
    assert find_socket(node="web") == real

    web.terminate()
    with pytest.raises(NoDaemon, match=r"web of dev is not running.* n1 of dev") as caught:
        find_socket()
    assert caught.value.retryable
    assert find_socket(node="n1") == Path(sandbox.node("n1")["socket"])

    sandbox.down()
    web.start()
    assert find_socket() == real


@pytest.mark.parametrize("options", [(), ("--cluster", "staging")], ids=["same name", "other name"])
def test_second_cluster_captures_no_client_of_a_stopped_node(own: Daemons, options: tuple[str, ...]) -> None:
    """While a node is down, a node of another cluster in the same home does not stand in. A fellow member does."""
    web, fellow = own.start(["web", "web2"])
    web.terminate()
    assert own.command("set", "key", "value").returncode == 0
    own("other").start(*options)
    fellow.terminate()
    with pytest.raises(NoDaemon, match=r"web2? of dev is not running.* other of"):
        find_socket()
    find_socket(node="other")


def test_node_with_its_own_data_directory_counts_while_it_is_down(
    own: Daemons, sandbox: LocalCluster, tmp_path: Path
) -> None:
    """The home remembers where the node's data is, until that is deleted."""
    own("web").start("--data-dir", str(tmp_path / "data")).terminate()
    sandbox.up(1)
    with pytest.raises(NoDaemon, match=r"web of dev is not running"):
        find_socket()
    shutil.rmtree(tmp_path / "data")
    find_socket()


def test_cluster_up_captures_no_client_of_a_shared_daemon(sandbox: LocalCluster, tmp_path: Path) -> None:
    """A user without a node, whose clients use a shared daemon, keeps them out of an experiment."""
    (shared := tmp_path / "shop.web.sock").touch()
    assert find_socket() == shared
    sandbox.up(1)
    with pytest.raises(NoDaemon, match="n1 of dev, web of shop"):
        find_socket()
    sandbox.down(purge=True)
    assert find_socket() == shared


def test_cluster_up_does_not_take_over_a_real_node(own: Daemons, sandbox: LocalCluster) -> None:
    """A node that happens to be called n1 does not become part of the experiment, which `--purge` deletes."""
    real = own("n1").start()
    with pytest.raises(ClusterError, match="did not create"):
        sandbox.up(1)
    sandbox.down(purge=True)
    with real.connect() as node:
        node.put("key", "value")


def test_leaves_belong_to_the_cluster_of_their_member(sandbox: LocalCluster) -> None:
    """A leaf has certificates of its own, but does not count as a second cluster."""
    sandbox.up(1, leaves=1)
    assert find_socket() == Path(sandbox.node("leaf1")["socket"])


def test_certificate_of_a_remote_client_is_no_node(own: Daemons) -> None:
    """A client that has redeemed a ticket in this home does not count as a stopped node of another cluster."""
    own("web").start()
    connect_sync(ticket=own.command("invite", "--client").stdout.split()[-1]).close()
    find_socket()


def test_stopped_node_is_not_replaced(own: Daemons, system: Daemons, tmp_path: Path) -> None:
    """While the user's node is down, only another name leads to the system's daemon or to a shared one."""
    system("a").start()
    system("b").start("--seed", system.all[0].address)
    (shared := tmp_path / "shop.c.sock").touch()
    assert own.command("run", "--name", "a", "--dns-domain", "example").returncode == 2
    assert find_socket() == daemon_registry.socket_path(system.all[0].directory)

    own("a").start().terminate()

    for selection in ({}, {"node": "a"}, {"cluster": "dev"}):
        with pytest.raises(NoDaemon, match=r"a of dev is not running.* a of dev"):
            find_socket(**selection)
    assert find_socket(node="b") == daemon_registry.socket_path(system.all[1].directory)
    assert find_socket(node="c") == find_socket(cluster="shop") == shared


def test_two_shared_daemons_need_a_name(own: Daemons, tmp_path: Path) -> None:
    """Most clusters are called dev, so that name does not show that two shared daemons have the same data."""
    for name in "ab":
        (tmp_path / f"dev.{name}.sock").touch()
    with pytest.raises(NoDaemon, match="a of dev, b of dev"):
        find_socket()
