"""Tests of `peernode cluster`: it runs local daemons, injects faults, and leaves no process behind.

The effect of cutting a link is read from the kernel (/proc/net/tcp), not from the daemons.
"""

import fcntl
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from peernode.net.address import split_address
from peernode.sandbox import ClusterError, LocalCluster, NodeView
from peernode.sandbox.network_faults import partition
from peernode.system import daemon_registry

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemons, daemons_in, environment

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc, and cuts with socket filters")


ESTABLISHED, SYN_SENT = "01", "02"
"""States in /proc/net/tcp."""


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalCluster]:
    """A local cluster with its own PEERNODE_HOME, stopped and removed after the test."""
    monkeypatch.setenv("PEERNODE_HOME", str(tmp_path))
    made = LocalCluster()
    try:
        yield made
    finally:
        made.down(purge=True)
        assert processes_of(tmp_path) == []


def processes_of(home: Path) -> list[int]:
    """Return the ids of all processes whose PEERNODE_HOME is `home`, or that log to a file below it.

    /proc shows a forked daemon with the environment of its fork server.
    """
    found = []
    for directory in Path("/proc").glob("[0-9]*"):
        try:
            variables = (directory / "environ").read_bytes().split(b"\0")
            log = (directory / "fd" / "2").resolve()
        except OSError:
            continue  # another user's process, or it has exited
        if f"PEERNODE_HOME={home}".encode() in variables or log.is_relative_to(home):
            found.append(int(directory.name))
    return found


def command(home: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    return Daemons(home).command("cluster", *arguments)


def node(cluster: LocalCluster, name: str) -> NodeView:
    return next(view for view in cluster.nodes() if view["name"] == name)


def blocked_peers(cluster: LocalCluster) -> list[list[str]]:
    """Return, for each node, the peers whose packets are all dropped."""
    return [
        [peer for peer, fault in view["faults"].items() if fault["loss"] == 100] for view in cluster.nodes()
    ]


def states(cluster: LocalCluster) -> dict[str, str]:
    return {view["name"]: view["state"] for view in cluster.nodes()}


def members(cluster: LocalCluster, name: str) -> dict[str, str]:
    """Return the state of each member as one node sees it."""
    with cluster.connect(name) as client:
        return {member["name"]: member["state"] for member in client.members()}


def put(cluster: LocalCluster, name: str, key: str) -> None:
    with cluster.connect(name) as client:
        client.put(key, f"from {name}")


def keys(cluster: LocalCluster, name: str) -> list[bytes]:
    with cluster.connect(name) as client:
        return [item.key for item in client.scan()]


def digests(cluster: LocalCluster) -> set[str]:
    found = set()
    for view in cluster.nodes():
        with cluster.connect(view["name"]) as client:
            found.add(client.status()["digest"])
    return found


class TcpEndpoint(NamedTuple):
    """The kernel's counters for one end of a TCP connection."""

    unacknowledged_bytes: int
    retransmissions: int


def link(cluster: LocalCluster, one: str, other: str) -> list[TcpEndpoint]:
    """Both ends of each established connection between two nodes."""
    sockets: dict[tuple[str, str], tuple[str, TcpEndpoint]] = {}
    for row in tcp_table():
        _, local, remote, state, queues, _, retransmissions, _, _, inode, *_ = row
        if state == ESTABLISHED:
            sockets[local, remote] = (
                inode,
                TcpEndpoint(int(queues.split(":")[0], 16), int(retransmissions, 16)),
            )
    ones, others = inodes(node(cluster, one)["pid"]), inodes(node(cluster, other)["pid"])
    ends = []
    for (local, remote), (inode, end) in sockets.items():
        peer_inode, peer_end = sockets.get((remote, local), ("", end))
        if inode in ones and peer_inode in others:
            ends += [end, peer_end]
    return ends


def tcp_table() -> list[list[str]]:
    return [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]


def inodes(pid: int | None) -> set[str]:
    """Return the inodes of a process's open sockets."""
    targets = []
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        try:
            targets.append(str(descriptor.readlink()))
        except OSError:
            continue  # closed in the meantime
    return {
        target.removeprefix("socket:[").removesuffix("]")
        for target in targets
        if target.startswith("socket:")
    }


def is_dialling(cluster: LocalCluster, one: str, other: str) -> bool:
    """Return whether node `one` has an unanswered SYN to node `other`."""
    host, port = split_address(node(cluster, other)["address"])
    wanted = f"{int.from_bytes(socket.inet_aton(host), sys.byteorder):08X}:{port:04X}"
    own = inodes(node(cluster, one)["pid"])
    return any(row[2:4] == [wanted, SYN_SENT] and row[9] in own for row in tcp_table())


def is_silent(ends: list[TcpEndpoint]) -> bool:
    """Return whether both ends of a connection are retransmitting unacknowledged data."""
    return len(ends) == 2 and all(end.unacknowledged_bytes and end.retransmissions for end in ends)


@pytest.mark.long
def test_up_status_and_down_from_the_command_line(cluster: LocalCluster, tmp_path: Path) -> None:
    """`up` creates, grows and restarts a cluster with its data, and is idempotent. `down` leaves no process."""
    first = document(command(tmp_path, "up", "--json"))
    assert (first["cluster"], first["dir"]) == ("dev", str(tmp_path / "dev"))
    assert [(n["name"], n["state"]) for n in first["nodes"]] == [(n, "running") for n in ("n1", "n2", "n3")]
    put(cluster, "n1", "a")
    wait_until(lambda: keys(cluster, "n3") == [b"a"])

    grown = document(command(tmp_path, "up", "-n", "4", "--json"))
    assert grown["nodes"][:3] == first["nodes"]
    assert members(cluster, "n4").keys() == {"n1", "n2", "n3", "n4"}
    assert keys(cluster, "n4") == [b"a"]
    wait_until(lambda: set(members(cluster, "n4").values()) == {"alive"})
    assert document(command(tmp_path, "up", "-n", "2", "--json")) == grown

    stopped = document(command(tmp_path, "down", "--json"))
    assert [(n["state"], n["pid"]) for n in stopped["nodes"]] == [("stopped", None)] * 4
    assert processes_of(tmp_path) == []

    again = document(command(tmp_path, "up", "--json"))
    kept = ("name", "address", "socket", "data_dir", "state")
    assert [[n[k] for k in kept] for n in again["nodes"]] == [[n[k] for k in kept] for n in grown["nodes"]]
    assert keys(cluster, "n2") == [b"a"]

    document(command(tmp_path, "down", "--purge", "--json"))
    assert not (tmp_path / "dev").exists()


def document(result: subprocess.CompletedProcess[str]) -> dict[str, Any]:
    assert result.returncode == 0, result.stderr
    found: dict[str, Any] = json.loads(result.stdout)
    return found


def test_a_killed_node_is_dead_and_its_port_refuses(cluster: LocalCluster) -> None:
    """A killed node's port refuses connections, because there is no proxy. `restart` reuses its address."""
    cluster.up(3)
    before = node(cluster, "n2")
    cluster.kill(["n2"])

    assert states(cluster) == {"n1": "running", "n2": "dead", "n3": "running"}
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(split_address(before["address"]))
    wait_until(lambda: members(cluster, "n1") == {"n1": "alive", "n2": "dead", "n3": "alive"})

    cluster.restart(["n2"])
    after = node(cluster, "n2")
    assert (after["state"], after["address"]) == ("running", before["address"])
    assert after["pid"] != before["pid"]
    wait_until(lambda: members(cluster, "n1")["n2"] == "alive")


def test_paused_node_can_be_resumed_and_stopped(cluster: LocalCluster) -> None:
    """A paused node is seen as stalled, because its kernel still acknowledges packets.

    `resume` and `up` resume the node, and `down` stops it gracefully.
    """
    cluster.up(2)
    cluster.pause(["n2"])
    assert states(cluster) == {"n1": "running", "n2": "paused"}
    wait_until(lambda: members(cluster, "n1")["n2"] == "stalled")
    assert {end.retransmissions for end in wait_until(lambda: link(cluster, "n1", "n2"))} == {0}

    cluster.resume(["n2"])
    assert states(cluster) == {"n1": "running", "n2": "running"}
    wait_until(lambda: members(cluster, "n1")["n2"] == "alive")

    cluster.pause(["n2"])
    cluster.up(2)
    assert states(cluster) == {"n1": "running", "n2": "running"}

    cluster.pause(["n2"])
    pid = node(cluster, "n2")["pid"]
    cluster.down()
    assert states(cluster) == {"n1": "stopped", "n2": "stopped"}
    assert not Path(f"/proc/{pid}").exists()
    assert "daemon.stopping" in cluster.logs(["n2"])["n2"].read_text()


@pytest.mark.long
def test_cut_drops_packets_both_ways_and_survives_a_restart(cluster: LocalCluster) -> None:
    """`cut` drops all packets between two nodes, including TCP ACKs, until `heal`.

    The cut survives a restart and does not affect other links.
    """
    cluster.up(3)
    cluster.cut("n1", "n2")
    assert blocked_peers(cluster) == [["n2"], ["n1"], []]
    wait_until(lambda: is_silent(link(cluster, "n1", "n2")), what="both ends to send again and again")
    assert {end.retransmissions for end in wait_until(lambda: link(cluster, "n1", "n3"))} == {0}
    put(cluster, "n1", "a")
    put(cluster, "n2", "b")

    cluster.restart(["n1"])
    wait_until(lambda: link(cluster, "n1", "n3"), what="n1 to find n3 again")
    wait_until(lambda: is_dialling(cluster, "n1", "n2"), what="n1 to try n2")
    assert link(cluster, "n1", "n2") == []
    assert "dead" not in {
        state for view in cluster.nodes() for state in members(cluster, view["name"]).values()
    }

    cluster.heal()
    wait_until(lambda: link(cluster, "n1", "n2"), what="n1 and n2 to find each other")
    wait_until(lambda: len(digests(cluster)) == 1, what="equal digests")
    assert keys(cluster, "n2") == [b"a", b"b"]
    all_nodes = dict.fromkeys(("n1", "n2", "n3"), "alive")
    wait_until(lambda: all(members(cluster, name) == all_nodes for name in all_nodes), what="all to be alive")


def test_one_way_loss_and_delay(cluster: LocalCluster, tmp_path: Path) -> None:
    """One-way cuts, packet loss and delay take effect immediately and together, and can be healed separately."""
    cluster.up(3)
    document(command(tmp_path, "cut", "n1", "n2", "--one-way", "--json"))
    document(command(tmp_path, "cut", "n2", "n3", "--loss", "30%", "--json"))
    document(command(tmp_path, "slow", "n1", "n3", "80ms", "--json"))
    shown = command(tmp_path, "status").stdout.splitlines()
    assert [line.split("  ")[-1] for line in shown[1:]] == [
        "n3 80ms late",
        "100% lost from n1, 30% lost from n3",
        "n1 80ms late, 30% lost from n2",
    ]

    wait_until(lambda: round_trip_ms(cluster, "n1", "n3") >= 160, what="an answer to take both ways' time")
    wait_until(lambda: is_dialling(cluster, "n2", "n1"), what="n2 to hear no answer of n1")
    assert not is_dialling(cluster, "n1", "n2")
    for number in range(20):
        put(cluster, f"n{number % 3 + 1}", f"{number:02}")
    wait_until(
        lambda: len(digests(cluster)) == 1 and len(keys(cluster, "n2")) == 20, what="all to be everywhere"
    )

    cluster.heal(["n1", "n2"])
    assert [sorted(view["faults"]) for view in cluster.nodes()] == [["n3"], ["n3"], ["n1", "n2"]]
    cluster.heal()
    all_nodes = dict.fromkeys(("n1", "n2", "n3"), "alive")
    wait_until(lambda: all(members(cluster, name) == all_nodes for name in all_nodes), what="all to be alive")
    wait_until(lambda: 0 < round_trip_ms(cluster, "n1", "n3") < 80, what="answers to be quick again")


def round_trip_ms(cluster: LocalCluster, one: str, other: str) -> float:
    """Return the round-trip time that node `one` measures to `other`, or 0 if it is unknown."""
    with cluster.connect(one) as client:
        return next(member["rtt_ms"] or 0.0 for member in client.members() if member["name"] == other)


def test_a_partition_keeps_sides_apart_and_heals_to_equal_data(cluster: LocalCluster) -> None:
    """Both sides of a partition accept writes, which cross only after it heals.

    A node that is not listed forms its own side and reports itself as isolated.
    """
    cluster.up(3)
    cluster.cut("n1", "n2")
    cluster.partition([["n1", "n2"]])
    assert blocked_peers(cluster) == [["n3"], ["n3"], ["n1", "n2"]]
    for name in ("n1", "n2", "n3"):
        put(cluster, name, f"by-{name}")
    wait_until(lambda: keys(cluster, "n1") == keys(cluster, "n2") == [b"by-n1", b"by-n2"])
    for name in ("n1", "n2"):  # each closes its silent link once it has declared n3 dead, and then dials
        wait_until(lambda it=name: is_silent(link(cluster, it, "n3")) or is_dialling(cluster, it, "n3"))
    assert keys(cluster, "n1") == keys(cluster, "n2") == [b"by-n1", b"by-n2"]
    assert keys(cluster, "n3") == [b"by-n3"]
    with cluster.connect("n1") as one, cluster.connect("n3") as other:
        wait_until(lambda: other.status()["state"] == "isolated")
        assert "this node is isolated" in other.call("node.health")["reasons"][0]
        assert one.status()["state"] == "alive"

    cluster.heal(["n3"])
    assert blocked_peers(cluster) == [[], [], []]
    wait_until(lambda: len(digests(cluster)) == 1, what="equal digests")
    with cluster.connect("n3") as other:
        wait_until(lambda: other.status()["state"] == "alive")
    assert keys(cluster, "n1") == keys(cluster, "n3") == [b"by-n1", b"by-n2", b"by-n3"]


@pytest.mark.long
def test_a_node_that_is_down_can_be_cut_off(cluster: LocalCluster) -> None:
    """A node that was down when a partition began restarts on its side of the partition."""
    cluster.up(3)
    cluster.kill(["n3"])
    cluster.partition([["n1"], ["n2", "n3"]])
    cluster.restart(["n3"])
    assert blocked_peers(cluster) == [["n2", "n3"], ["n1"], ["n1"]]
    put(cluster, "n1", "by-n1")
    put(cluster, "n3", "by-n3")
    wait_until(lambda: keys(cluster, "n2") == [b"by-n3"])
    assert (keys(cluster, "n1"), keys(cluster, "n3")) == ([b"by-n1"], [b"by-n3"])


def test_failed_up_stops_only_the_nodes_it_started(cluster: LocalCluster, tmp_path: Path) -> None:
    """If a node fails to start, `up` stops the nodes it has started and leaves the others running.

    The error names the failed node, the cause and its log.
    """
    cluster.up(1)
    before = node(cluster, "n1")
    directory = tmp_path / "dev" / "n3"
    daemon_registry.make_private(directory)
    with (directory / "lock").open("w") as taken:
        fcntl.flock(taken, fcntl.LOCK_EX)
        with pytest.raises(ClusterError, match="n3 exited during startup: another daemon runs on") as failed:
            cluster.up(3)

    assert (failed.value.exit_code, failed.value.hint) == (1, "peernode cluster logs n3")
    assert processes_of(tmp_path) == [before["pid"]]
    assert (node(cluster, "n1"), states(cluster)) == (
        before,
        {"n1": "running", "n2": "stopped", "n3": "stopped"},
    )


@pytest.mark.fresh_interpreter
def test_an_interrupted_up_leaves_nothing(cluster: LocalCluster, tmp_path: Path) -> None:
    """SIGTERM during `up` stops the daemons started so far and exits with 130."""
    starting = [sys.executable, "-P", "-m", "peernode", "cluster", "up", "-n", "3"]
    up = subprocess.Popen(starting, env=environment(tmp_path), stderr=subprocess.PIPE)
    wait_until(lambda: (tmp_path / "dev" / "cluster.json").exists(), what="the first daemon")
    up.send_signal(signal.SIGTERM)
    up.communicate(timeout=DEADLINE_S)

    assert up.returncode == 130
    assert processes_of(tmp_path) == []


def test_reused_pid_is_never_signalled(cluster: LocalCluster, tmp_path: Path) -> None:
    """An unrelated process that has a former node's PID is neither shown as that node nor signalled."""
    with subprocess.Popen(["sleep", "60"]) as unrelated:
        (tmp_path / "dev").mkdir()
        n1 = (unrelated.pid, "1", "127.0.0.1:7001")
        (tmp_path / "dev" / "cluster.json").write_text(json.dumps({"nodes": {"n1": n1}, "cuts": []}))

        assert (node(cluster, "n1")["pid"], states(cluster)) == (None, {"n1": "stopped"})
        with pytest.raises(ClusterError, match="n1 is stopped"):
            cluster.kill(["n1"])
        cluster.down()
        assert unrelated.poll() is None
        unrelated.kill()


@pytest.mark.fresh_interpreter
def test_daemons_do_not_inherit_file_descriptors(cluster: LocalCluster) -> None:
    """Daemons do not inherit the locks or pipes of the script that ran `up`."""
    reading, writing = os.pipe()
    os.set_inheritable(writing, True)
    cluster.up(1)
    os.close(writing)

    os.set_blocking(reading, False)
    assert os.read(reading, 1) == b""  # EOF, because no process has the write end open
    os.close(reading)


def test_a_node_started_by_hand_is_taken_over(cluster: LocalCluster, tmp_path: Path) -> None:
    """A daemon started manually in a node's data directory is managed as that node.

    It lacks fault injection, so cutting its links fails without any partial effect. Purging the cluster keeps
    unrelated files in the cluster's directory.
    """
    messages: list[str] = []
    cluster = LocalCluster(progress=messages.append)
    cluster.up(2)
    cluster.kill(["n2"])
    with daemons_in(tmp_path) as daemons:
        by_hand, other = daemons("n2").start(), daemons("other").start()
        assert (node(cluster, "n2")["state"], node(cluster, "n2")["pid"]) == ("running", by_hand.pid)
        with by_hand.connect() as n2, cluster.connect("n1") as n1:
            assert ["faults.reload" in client.info()["methods"] for client in (n2, n1)] == [False, True]
        with pytest.raises(ClusterError, match="n2 was started by hand, so its links cannot be cut"):
            cluster.cut("n1", "n2")
        assert blocked_peers(cluster) == [[], []]
        assert json.loads((tmp_path / "dev" / "n1" / "faults.json").read_text()) == {
            "deaf_to": [],
            "loses": {},
            "late_ms": {},
        }

        cluster.down(purge=True)
        assert by_hand.wait() == 0
        assert other.state_of("other") == "alive"
    assert [path.name for path in (tmp_path / "dev").iterdir()] == ["other"]
    assert messages[-1].endswith("because `cluster up` did not create these files: other")


def test_invalid_operations_are_rejected_with_a_hint(cluster: LocalCluster, tmp_path: Path) -> None:
    """Each invalid `cluster` command has a specific exit code and message, and changes nothing."""
    assert refused(tmp_path, "status") == (4, "there is no cluster dev", "peernode cluster up")
    assert refused(tmp_path, "cut", "n1", "n2", "--cluster", "elsewhere")[0] == 4
    assert document(command(tmp_path, "down", "--json"))["nodes"] == []
    cluster.up(2)
    cluster.kill(["n2"])
    hint = "start the node with: peernode cluster restart n2"

    assert refused(tmp_path, "kill", "n2") == (4, "n2 is dead", hint)
    assert refused(tmp_path, "cut", "n1", "n9")[0] == 3
    assert refused(tmp_path, "pause", "n1", "n9") == (
        3,
        "no node n9 in cluster dev",
        "the cluster's nodes are n1, n2",
    )
    assert refused(tmp_path, "cut", "n1", "n1")[:2] == (
        2,
        "n1 has no link to itself; name two different nodes",
    )
    assert refused(tmp_path, "partition", "n1,n1")[:2] == (
        2,
        "n1 is named twice in the partition; put each node in only one group",
    )
    assert refused(tmp_path, "up", "--cluster", "run")[0] == 2
    cluster.pause(["n1"])
    cluster.restart(["n2"])
    assert refused(tmp_path, "cut", "n2", "n1")[0::2] == (
        1,
        "resume the node first: peernode cluster resume n1",
    )
    assert blocked_peers(cluster) == [[], []]


def refused(home: Path, *arguments: str) -> tuple[int, str, str]:
    result = command(home, *arguments, "--json")
    assert result.stdout == ""
    error = json.loads(result.stderr)["error"]
    return result.returncode, error["message"], error["hint"]


def test_logs_are_shown_and_followed(cluster: LocalCluster, tmp_path: Path) -> None:
    """`cluster logs` prefixes each line with its node, and --follow streams new lines."""
    cluster.up(2)
    shown = command(tmp_path, "logs").stdout.splitlines()
    assert [line for line in shown if line.startswith("n2  ready n2 ")] != []
    assert {line.split()[0] for line in shown} == {"n1", "n2"}

    follow = [sys.executable, "-P", "-m", "peernode", "cluster", "logs", "n1", "--follow", "-o", "jsonl"]
    with subprocess.Popen(follow, env=environment(tmp_path), stdout=subprocess.PIPE, text=True) as following:
        assert following.stdout is not None
        cluster.kill(["n2"])
        for line in following.stdout:
            if "member.dead member=n2" in json.loads(line)["text"]:
                break
        following.send_signal(signal.SIGINT)
        following.stdout.close()
    assert following.returncode == 130


def test_partition_cuts_every_pair_across_groups() -> None:
    """A partition cuts every pair across groups. Unlisted nodes form one more group; one group is an error."""
    all_nodes = ["n1", "n2", "n3", "n4"]
    pairs = {("n1", "n2"), ("n1", "n3"), ("n1", "n4"), ("n2", "n3"), ("n2", "n4")}
    assert partition([["n1"], ["n2"]], all_nodes) == pairs | {(other, one) for one, other in pairs}

    with pytest.raises(ClusterError, match="all nodes are in one group"):
        partition([all_nodes], all_nodes)


def test_nodes_stay_behind_nat(cluster: LocalCluster) -> None:
    """Nodes behind NAT are relayed after restarts and faults, and requests that cannot be simulated are refused."""

    def relay_to_n3() -> str | None:
        with cluster.connect("n2") as client:
            return next(it["via"] for it in client.members() if it["name"] == "n3")

    with pytest.raises(ClusterError, match="need one node that they can dial"):
        cluster.up(2, behind_nat=2)
    cluster.up(behind_nat=2)
    assert ([it["behind_nat"] for it in cluster.nodes()], relay_to_n3()) == ([False, True, True], "n1")
    with pytest.raises(ClusterError, match="n2 was created behind NAT"):
        cluster.up(behind_nat=1)
    with pytest.raises(ClusterError, match="both are behind NAT"):
        cluster.cut("n2", "n3")

    cluster.cut("n1", "n3")
    wait_until(lambda: relay_to_n3() is None, what="the loss of the path")
    cluster.up()
    cluster.heal()
    cluster.restart(["n3"])
    cluster.up()
    assert relay_to_n3() == "n1"
