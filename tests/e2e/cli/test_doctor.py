"""Tests that `doctor` finds each injected fault, and finds nothing once its advice has been followed."""

import json
import os
import socket
import sqlite3
from contextlib import ExitStack, closing
from functools import partial

import pytest

from peernode.cli.commands.doctor import make_finding, merge_findings
from peernode.limits import RESTART_LOOP_MIN, WAL_BYTES_PINNED
from peernode.net.tcp_info import PathStats
from peernode.runtime.link_quality import degradation_reason

from ...waiting import wait_until
from ..harness.daemons import Daemons
from ..harness.hostile_peer import dial
from ..harness.journal import await_applied
from ..harness.leaves import add_leaf
from ..harness.network_namespaces import hosts
from ..harness.patched_daemon import patched
from ..harness.wrong_clock import Clock
from ..http.http_client import HttpClient

SLOW_SYNC = "import os, threading; os.fsync = lambda _: threading.Event().wait(0.3)"
LOW_DISK_SPACE = "import shutil; shutil.disk_usage = lambda _: shutil._ntuple_diskusage(10**11, 0, 10**8)"
IGNORES_REPLICATION = """
from peernode.protocol.replica import replica
from peernode.protocol.antientropy import missing_heads
replica.Replica.merge_batch = lambda *_: False
missing_heads.MissingHeads.links_to_pull = lambda self, now_s: self.postpone(now_s) or ()
"""
OLDER = "from peernode.daemon import serve; serve.VERSION = '0.1.9'"


def findings(daemons: Daemons, level: str = "problem") -> dict[str, dict]:
    """Run `doctor`, and return the last finding of each check at the given level."""
    result = daemons.command("--node", "a", "doctor", "--json")
    report = json.loads(result.stdout)
    assert result.returncode == (0 if report["healthy"] else 8)
    return {it["check"]: it for it in report["findings"] if it["level"] == level}


@pytest.mark.long
def test_faults_local_to_other_members_are_reported(daemons: Daemons) -> None:
    """`doctor` reports faults of other members before they block writes, such as a wrong clock or key mode."""
    clock = Clock(daemons.home, "b", 0)
    a = daemons("a").start()
    b = daemons("b").start("--seed", a.address, prefix=clock.prefix)
    c = daemons("c").start("--seed", a.address, prefix=patched(OLDER))
    daemons.await_links()
    wait_until(lambda: not findings(daemons))
    assert "0.1.9 on c" in findings(daemons, "warning")["versions"]["text"]

    clock.set(600)
    (c.directory / "node.key").chmod(0o644)
    assert (
        daemons.command(
            "--node", "a", "keyspace", "create", "bank", "--policy", "coordinated", "--voters", "b"
        ).returncode
        == 0
    )
    wait_until(lambda: set(findings(daemons)) == {"clock", "key files"})
    problems = findings(daemons)
    assert (problems["clock"]["nodes"], problems["key files"]["nodes"]) == (["b"], ["c"])
    assert f"chmod 600 {c.directory}/node.key" in problems["key files"]["text"]
    assert findings(daemons, "warning")["keyspaces"]["mend"] == "peernode keyspace voters bank A,B,C"

    (c.directory / "node.key").chmod(0o600)
    for _ in range(RESTART_LOOP_MIN):
        assert "restarting" not in daemons.command("--node", "a", "doctor").stdout
        c.terminate()
        c.start()
        daemons.await_links()  # so that a sees each run
    assert findings(daemons, "warning")["members"]["text"].startswith("c keeps restarting")

    b.kill()
    wait_until(lambda: a.state_of("b") == "dead")
    text = daemons.command("--node", "a", "doctor").stdout
    assert (
        text.count("b is dead"),
        "-> start b again; if it is permanently gone, run: peernode forget b" in text,
    ) == (1, True)
    assert ("bank cannot accept writes" in text, text.endswith("examined: a, c (2 of 3)\n")) == (True, True)


def test_disks_are_probed_while_idle(daemons: Daemons) -> None:
    """`doctor` probes idle disks and finds a slow, nearly full one, which `health` would not notice."""
    a = daemons("a").start()
    b = daemons("b").start("--seed", a.address, prefix=patched(f"{SLOW_SYNC}\n{LOW_DISK_SPACE}"))
    daemons.await_links()
    report = json.loads(daemons.command("--node", "a", "doctor", "--json").stdout)["findings"]
    of_b = [it["text"].partition(":")[0] for it in report if (it["check"], it["nodes"]) == ("disk", ["b"])]
    assert sorted(of_b) == ["the disk is nearly full", "the disk is slow"]
    assert {it.name for it in b.directory.iterdir() if it.name.startswith("tmp")} == set()


@pytest.mark.long
def test_firewall_is_distinguished_from_a_wrong_address(daemons: Daemons) -> None:
    """`doctor` distinguishes a firewalled node from one that advertises a wrong address.

    Both can dial the first node, but not each other, so that it relays between them.
    """
    with hosts(3) as machines:
        a = daemons("a").start(listen=f"{machines[0].address}:7755", prefix=machines[0].prefix)
        machines[1].reject_inbound()
        daemons("b").start(
            "--seed", a.address, listen=f"{machines[1].address}:7755", prefix=machines[1].prefix
        )
        c, there = daemons("c"), {"listen": f"{machines[2].address}:7755", "prefix": machines[2].prefix}
        c.start("--seed", a.address, "--advertise", "10.77.0.99:7755", **there)
        problems = wait_until(lambda: set(it := findings(daemons)) == {"address"} and it)
        assert (
            "behind NAT or a firewall: b, c; relayed by: a" in daemons.command("--node", "a", "doctor").stdout
        )
        assert problems["address"]["mend"].startswith(
            f"restart c with --advertise {machines[2].address}:7755"
        )
        machines[1].reject()
        c.terminate()
        c.start(**there)
        wait_until(lambda: not findings(daemons))
        assert findings(daemons, "warning")["key files"]["text"].startswith(f"{a.directory}/cluster.key")


def test_lagging_node_is_reported(daemons: Daemons) -> None:
    """`doctor` reports a lagging node, simulated by one that ignores replicated entries."""
    a = daemons("a").start()
    daemons("b").start("--seed", a.address, prefix=patched(IGNORES_REPLICATION))
    with a.connect() as node:
        node.put("new", "v")
    assert wait_until(lambda: findings(daemons).get("sync"))["nodes"] == ["b"]


def test_connection_leak_is_reported_and_contained(daemons: Daemons) -> None:
    """A client that leaks connections is reported, and cannot exhaust the daemon's file descriptors.

    With a limit of 128 files, the daemon must still accept a new peer link and serve its dashboard. Idle
    unauthenticated connections to the peer port must not use the reserve either.
    """
    a, b = daemons("a").start(), daemons("b")
    web = HttpClient(b).start("--seed", a.address, prefix=("prlimit", "--nofile=128"))
    with ExitStack() as leaked:
        for _ in range(200):
            leaked.enter_context(socket.socket(socket.AF_UNIX)).connect(str(b.directory / "sock"))
        for _ in range(100):
            leaked.enter_context(dial(b.address))
        here = daemons.command("--node", "b", "doctor")  # may get a connection slot that was just freed
        daemons("c").start("--seed", b.address)
        report = findings(daemons)["clients"]
        for text in (
            here.stdout + here.stderr,
            report["text"] + report["mend"],
            web.get("/v1/overview").body.decode(),
        ):
            assert ("limit of 128 open files" in text, f"process {os.getpid()}" in text) == (True, True), text
        assert web.get("/").status == 200
        assert "not_accepted" not in b.log.read_text()
    wait_until(lambda: daemons.command("--node", "b", "set", "k", "v").returncode == 0)


def test_each_port_is_judged_by_its_own_limit(daemons: Daemons) -> None:
    """Leaves do not use up the connections of the local socket, so `doctor` warns only when that is nearly full."""
    hub = daemons("a").start(prefix=patched("from peernode import limits\nlimits.CLIENTS_MAX = 8"))
    for name in ("shop1", "shop2", "shop3"):
        add_leaf(daemons, hub, name)
    with ExitStack() as clients:

        def warning_after(connections: int) -> str:
            for _ in range(connections):
                clients.enter_context(hub.connect()).status()
            return findings(daemons, "warning").get("clients", {}).get("text", "")

        assert warning_after(4) == ""
        assert "connected to the local socket, which is close to its limit of 8" in warning_after(2)


def test_connections_near_the_limit_of_open_files_are_reported(daemons: Daemons) -> None:
    """The warning comes before any connection is refused, and says how to raise the limit."""
    daemon = daemons("a").start(prefix=("prlimit", "--nofile=512"))
    with ExitStack() as clients:
        for _ in range(300):
            clients.enter_context(daemon.connect()).status()
        assert "LimitNOFILE" in findings(daemons, "warning")["clients"]["mend"]


CLEAN_REPORT = {
    "concerns": [],
    "dials": {},
    "dial_failures": {},
    "aliases": {},
    "is_here": True,
    "hosts": [],
    "relays": {},
    "no_relay": False,
}


def member_row(name: str, state: str) -> dict[str, object]:
    member = {"name": name, "id": name, "address": f"{name}:1", "state": state, "version": "1"}
    return member | {"behind_nat": False, "aliases": []}


@pytest.mark.fast
@pytest.mark.parametrize(
    ("why", "kind", "has_bad_line", "remedies"),
    [
        ("no answer", "other", False, ["allow incoming TCP"]),
        ("connected, but no HELLO", "handshake_failed", False, ["if b responds"]),
        ("no answer", "other", True, [""]),
    ],
)
def test_firewall_is_suspected_only_for_an_unanswered_dial(
    why: str, kind: str, has_bad_line: bool, remedies: list[str]
) -> None:
    """`doctor` suspects a firewall only if a dial gets no response and the network is otherwise good.

    A firewall blocks every connection, whereas a lossy network drops one occasionally.
    """
    a, b = (member_row(it, "alive") for it in "ab")
    lines = [make_finding("network", "a", "", "")] * has_bad_line
    examined = [
        (a, CLEAN_REPORT | {"dials": {"b": why}, "dial_failures": {"b": kind}}),
        (b, CLEAN_REPORT | {"concerns": lines, "dials": {"a": ""}}),
    ]
    assert [it["mend"][: len(remedies[0])] for it in merge_findings(examined)] == remedies


@pytest.mark.fast
@pytest.mark.parametrize(
    ("state", "has_report", "level"),
    [("alive", True, "warning"), ("alive", False, "problem"), ("suspect", True, "problem")],
)
def test_slow_handshake_of_a_working_member_is_a_warning(state: str, has_report: bool, level: str) -> None:
    """A probe that times out makes the cluster unhealthy unless the member is alive and has sent its report."""
    a, b = (member_row(it, state) for it in "ab")
    timed_out = CLEAN_REPORT | {"dials": {"b": "no HELLO"}, "dial_failures": {"b": "handshake_timeout"}}
    found = merge_findings([(a, timed_out), (b, CLEAN_REPORT if has_report else None)])
    assert [it["level"] for it in found if it["check"] == "ports"] == [level]


@pytest.mark.fast
def test_packet_loss_is_judged_by_its_rate() -> None:
    """A network path counts as poor only with a high loss rate, not after a brief outage."""
    lines = PathStats(0.001, 6, 30), PathStats(0.001, 50, 10_000), PathStats(0.001, 50, 200)
    assert [degradation_reason(it)[:4] for it in lines] == ["", "", "25 %"]


@pytest.mark.long
def test_slow_network_is_not_mistaken_for_a_firewall_or_overload(daemons: Daemons) -> None:
    """`doctor` blames the network, not a firewall or a busy machine, when a large value saturates a slow link."""
    with hosts(2) as machines:
        a = daemons("a").start(listen=f"{machines[0].address}:7755", prefix=machines[0].prefix)
        b = daemons("b").start(
            "--seed", a.address, listen=f"{machines[1].address}:7755", prefix=machines[1].prefix
        )
        assert "network" not in findings(daemons, "warning")
        machines[1].run("tc qdisc add dev eth0 root tbf rate 40kbit burst 1600 latency 3s")
        with b.connect() as node:
            node.put("large", os.urandom(100_000))
        doctor = partial(daemons.command, "--node", "a", "doctor")
        wait_until(lambda: "connection to b is poor" in doctor().stdout)
        text = doctor().stdout  # the link may have become poor between two checks of the first report
        assert ("round-trip time" in text, "firewall" in text, "ps, top" in text) == (True, False, False), (
            text
        )


def test_reader_that_pins_the_wal_is_reported(daemons: Daemons) -> None:
    """`doctor` names a process whose read transaction makes the WAL grow, while that transaction lasts."""
    a = daemons("a").start()
    with (
        closing(sqlite3.connect(f"file:{a.directory}/store.sqlite?mode=ro", uri=True)) as reader,
        a.connect() as node,
    ):
        reader.execute("BEGIN").execute("SELECT 1 FROM mark").fetchall()
        for number in range(WAL_BYTES_PINNED // 200_000 + 1):
            node.put(f"k{number}", os.urandom(200_000))
        await_applied(a)
        assert findings(daemons)["disk"]["mend"].startswith(f"stop process {os.getpid()},")
        reader.rollback()
        assert node.health()["healthy"]
