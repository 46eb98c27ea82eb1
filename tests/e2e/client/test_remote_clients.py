"""Tests of remote clients, which use a ticket to access the cluster from a machine without a node."""

import json
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

import peernode
from peernode import NotAllowed, PeernodeError
from peernode.method_table import METHOD_TABLE

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemon, Daemons, environment
from ..harness.network_namespaces import hosts

PROGRAM = """
import asyncio, sys, peernode

async def hear(node):
    async with node.subscribe("news") as events:
        await node.publish("news", "from afar")
        async for event in events:
            return event.data.decode()

async def main():
    async with peernode.connect(ticket=sys.argv[1]) as node:
        await node.put("greeting", "hello")
        found = await node.get("greeting")
        print(found.value.decode(), await hear(node), [member["name"] for member in await node.members()])

asyncio.run(main())
"""


@pytest.fixture
def pair(daemons: Daemons) -> list[Daemon]:
    return daemons.start("ab")


def create_ticket(daemons: Daemons, *options: str) -> str:
    return daemons.command("invite", *options, "--node", "a").stdout.strip().split()[-1]


@pytest.fixture
def elsewhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A separate PEERNODE_HOME that simulates a client on another machine."""
    monkeypatch.setenv("PEERNODE_HOME", str(tmp_path / "elsewhere"))
    return tmp_path / "elsewhere"


@pytest.mark.long
def test_remote_client_needs_only_a_ticket(daemons: Daemons, tmp_path: Path) -> None:
    """A client on another host connects with only a ticket, without becoming a member.

    It can reconnect after a restart, although the ticket is used up.
    """
    with hosts(2) as (here, there):
        daemons("a").start(listen=f"{here.address}:7755", prefix=here.prefix)
        ticket = create_ticket(daemons, "--client")
        for _ in range(2):
            command = [*there.prefix, sys.executable, "-P", "-c", PROGRAM, ticket]
            env = environment(tmp_path / "elsewhere")
            result = subprocess.run(
                command, env=env, capture_output=True, text=True, timeout=DEADLINE_S, check=False
            )
            assert result.stdout == "hello from afar ['a']\n", result.stderr


def test_remote_client_cannot_call_admin_methods(
    pair: tuple[Daemon, Daemon], daemons: Daemons, elsewhere: Path
) -> None:
    """A remote client cannot call administrative methods, such as inviting, revoking or stopping nodes."""
    with peernode.connect_sync(ticket=create_ticket(daemons, "--client")) as node:
        refused = [method for method in node.info()["methods"] if not METHOD_TABLE[method].is_shared]
        assert {"ticket.create", "cluster.leave", "cluster.revoke", "node.tags"} <= set(refused)
        for method in refused:
            with pytest.raises(NotAllowed, match="only root and the user who runs the daemon"):
                node.call(method)


@pytest.mark.fast
def test_remote_client_balances_calls_over_members(
    pair: tuple[Daemon, Daemon], daemons: Daemons, elsewhere: Path
) -> None:
    """With one ticket, `Cluster` balances calls over the given addresses, or discovers and tracks the members."""
    with peernode.Cluster([it.address for it in pair], ticket=create_ticket(daemons, "--client")) as cluster:
        wait_until(lambda: {cluster.status()["name"] for _ in range(4)} == {"a", "b"})
    with peernode.Cluster(ticket=create_ticket(daemons, "--client")) as cluster:
        wait_until(lambda: {cluster.status()["name"] for _ in range(4)} == {"a", "b"})
        assert daemons.command("leave", "--node", "b").returncode == 0
        wait_until(lambda: len(cluster.nodes) == 1)


def test_node_and_client_tickets_are_not_interchangeable(daemons: Daemons, elsewhere: Path) -> None:
    """A node cannot use a client ticket, or vice versa, and the attempt does not consume the ticket."""
    a = daemons("a").start()
    for_node, for_program = create_ticket(daemons), create_ticket(daemons, "--client")
    with pytest.raises(NotAllowed, match=r"for a node; .* remote client: peernode invite --client"):
        peernode.connect_sync(ticket=for_node)
    c = Daemon(elsewhere, "c")
    elsewhere.mkdir(exist_ok=True)
    c.launch("--ticket", for_program)
    assert c.wait() == 7
    assert (
        "this ticket is for a remote client; to create one for a node: peernode invite" in c.log.read_text()
    )
    with peernode.connect_sync(ticket=for_program) as node:
        node.put("k", "v")
    c.start("--ticket", for_node)
    c.terminate()
    assert a.state_of("c") is not None


def test_revoked_client_loses_access(pair: tuple[Daemon, Daemon], daemons: Daemons, elsewhere: Path) -> None:
    """Revoking a remote client terminates its subscription and rejects its later calls."""
    ticket = create_ticket(daemons, "--client")
    with peernode.connect_sync(ticket=ticket) as node, node.subscribe("news") as events:
        tickets = json.loads(daemons.command("ticket", "list", "--json", "--node", "a").stdout)
        (used,) = (it for it in tickets if it["client"])
        assert daemons.command("revoke", *used["used_by"], "--node", "a").returncode == 0
        with pytest.raises(NotAllowed, match="revoked permanently"):
            events.hear(DEADLINE_S)
        with pytest.raises(PeernodeError, match="no longer has access to the cluster"):
            node.get("k")


def tunnel_at(path: Path, daemons: Daemons) -> list[str | Path]:
    return [
        sys.executable,
        "-P",
        "-m",
        "peernode",
        "tunnel",
        "--ticket",
        create_ticket(daemons, "--client"),
        path,
    ]


def test_a_tunnel_serves_programs_in_any_language(daemons: Daemons, elsewhere: Path, tmp_path: Path) -> None:
    """`peernode tunnel` provides a local socket that works like a node's socket."""
    daemons("a").start()
    path = tmp_path / "tunnel.sock"
    command = tunnel_at(path, daemons)
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as tunnel:
        assert tunnel.stderr is not None
        assert "ready; use it with: --socket" in tunnel.stderr.readline()
        assert daemons.command("set", "k", "v", "--socket", str(path)).returncode == 0
        tunnel.terminate()
    assert not path.exists()


@pytest.mark.long
def test_remote_client_connects_while_the_ticket_issuer_is_down(daemons: Daemons, elsewhere: Path) -> None:
    """A ticket can be used for the first time while the node that issued it is down.

    The issuer counts the use after its restart. Other members also reject a revoked ticket.
    """
    a, b = daemons.start("ab")
    ticket, revoked = (json.loads(daemons.command("invite", "--client", "--json").stdout) for _ in range(2))
    assert daemons.command("ticket", "revoke", revoked["id"], "--node", "a").returncode == 0
    with a.connect() as node:
        node.put("spread", "", acks=1)
    a.kill()
    with peernode.connect_sync(ticket=ticket["ticket"]) as node:
        assert node.status()["name"] == "b"
    with pytest.raises(NotAllowed, match="it was revoked"):
        peernode.connect_sync(ticket=revoked["ticket"])
    for refusing in (b, a):
        assert "the ticket is used up" in run_program(ticket["ticket"], elsewhere / refusing.name).stderr
        if refusing is b:
            a.start()
    tickets = json.loads(daemons.command("ticket", "list", "--json", "--node", "a").stdout)
    (listed,) = (it for it in tickets if it["client"])
    assert (listed["uses_left"], len(listed["used_by"])) == (0, 1)


def run_program(ticket: str, home: Path, program: str = PROGRAM) -> subprocess.CompletedProcess[str]:
    command, env = [sys.executable, "-P", "-c", program, ticket], environment(home)
    home.mkdir(parents=True, exist_ok=True)
    env["TMPDIR"] = str(home)
    return subprocess.run(command, env=env, capture_output=True, text=True, timeout=DEADLINE_S, check=False)


def test_remote_client_tracks_membership_changes(daemons: Daemons, elsewhere: Path) -> None:
    """A remote client keeps working, and can restart, after all the members it first knew have died.

    It raises `NoDaemon` when no member is left.
    """
    a = daemons("a").start()
    ticket = create_ticket(daemons, "--client")
    with peernode.connect_sync(ticket=ticket) as node:
        b = daemons("b").start("--seed", a.address)
        (members_file,) = elsewhere.glob(".programs/*/members")
        wait_until(lambda: b.address in members_file.read_text())
        a.kill()
        wait_until(lambda: b.state_of("a") == "dead")
        assert node.status()["name"] == "b"
        assert run_program(ticket, elsewhere).stdout.startswith("hello from afar")
        b.kill()
        with suppress(peernode.NoDaemon):  # the first call may fail on the old connection
            node.status()
        with pytest.raises(peernode.NoDaemon, match=f"no member answers.*{b.address}: connection refused"):
            node.status()


@pytest.mark.fast
def test_closed_client_stops_dialling(daemons: Daemons, elsewhere: Path) -> None:
    """Closing a remote client closes its background connection too, which would otherwise keep redialling."""
    a = daemons("a").start()
    with peernode.connect_sync(ticket=create_ticket(daemons, "--client")):
        wait_until(lambda: a.log.read_text().count("program.connected") == 2)
    wait_until(lambda: a.log.read_text().count("program.disconnected") == 2)


FORKING = """
import os, signal, sys, warnings, peernode

warnings.filterwarnings("ignore", "This process .* is multi-threaded")  # the tunnel is a thread; Python 3.12 warns
node = peernode.connect_sync(ticket=sys.argv[1])
node.put("k", "of the parent")
parent, (gone, lives) = os.getpid(), os.pipe()
if os.fork():
    os.kill(parent, signal.SIGKILL)
os.close(lives)
os.read(gone, 1)
print(node.get("k").value.decode(), flush=True)
os.kill(os.getpid(), signal.SIGKILL)
"""


def test_forked_client_outlives_its_parent_and_leaves_no_files(daemons: Daemons, elsewhere: Path) -> None:
    """A forked worker keeps using a remote client after its parent dies. SIGKILL leaves no temporary files."""
    daemons("a").start()
    result = run_program(create_ticket(daemons, "--client"), elsewhere, FORKING)
    assert (result.stdout, result.stderr) == ("of the parent\n", "")
    assert [it.name for it in elsewhere.iterdir()] == [".programs"]


def test_workers_share_one_use_of_a_ticket(daemons: Daemons, elsewhere: Path) -> None:
    """Clients that start concurrently share one use of a ticket. Other programs can use a client's socket."""
    daemons("a").start()
    ticket = create_ticket(daemons, "--client")
    with ThreadPoolExecutor(8) as threads:
        nodes = list(threads.map(lambda _: peernode.connect_sync(ticket=ticket), range(8)))
    assert daemons.command("set", "k", "v", "--socket", str(nodes[0].path)).returncode == 0
    for node in nodes:
        with node:
            assert node.get("k").value == b"v"


WATCHING = """
import sys, peernode

with peernode.connect_sync(ticket=sys.argv[1]) as node, node.watch("news") as changes:
    node.call("kv.put", key=b"here", value=b"", **{"while": "connection"})
    print(node.status()["name"], flush=True)
    print(next(iter(changes)).value.decode(), flush=True)
"""


@pytest.mark.long
def test_both_ends_notice_a_machine_that_is_off(daemons: Daemons, tmp_path: Path) -> None:
    """When a member's machine drops off the network, both the remote client and the member notice.

    The client's watch fails over to another member, and the member removes the client's ephemeral key.
    """
    with hosts(3) as (one, two, there):
        a = daemons("a").start(listen=f"{one.address}:7755", prefix=one.prefix)
        b = daemons("b").start(
            "--ticket", create_ticket(daemons), listen=f"{two.address}:7755", prefix=two.prefix
        )
        wait_until(lambda: a.state_of("b") == "alive")
        command = [*there.prefix, sys.executable, "-P", "-c", WATCHING, create_ticket(daemons, "--client")]
        env = environment(tmp_path / "elsewhere")
        with subprocess.Popen(command, env=env, stdout=subprocess.PIPE, text=True) as program:
            try:
                assert program.stdout.readline() == "a\n"
                one.run("ip link set eth0 down")
                with a.connect() as on_a, b.connect() as on_b:
                    on_b.put("news", "heard")
                    assert program.stdout.readline() == "heard\n"
                    wait_until(lambda: on_a.get("here") is None)
            finally:
                program.kill()


def test_a_tunnel_outlives_its_terminal_under_nohup(
    daemons: Daemons, elsewhere: Path, tmp_path: Path
) -> None:
    """A tunnel under nohup survives SIGHUP, and a second tunnel on the same path fails without disturbing it."""
    daemons("a").start()
    path = tmp_path / "tunnel.sock"
    command = tunnel_at(path, daemons)
    with subprocess.Popen(["nohup", *command], stdout=subprocess.PIPE, stderr=subprocess.PIPE) as tunnel:
        try:
            wait_until(lambda: b"ready" in tunnel.stderr.readline())
            tunnel.send_signal(signal.SIGHUP)
            assert (
                subprocess.run(command, capture_output=True, timeout=DEADLINE_S, check=False).returncode == 1
            )
            assert daemons.command("set", "k", "v", "--socket", str(path)).returncode == 0
        finally:
            tunnel.terminate()
