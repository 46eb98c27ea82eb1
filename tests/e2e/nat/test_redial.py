"""A hub cannot dial its sites: they find it again, admit its successor, and wait for slow name servers."""

import re
import shutil
import subprocess
import sys

import pytest

from peernode.protocol.identity.tickets import Ticket, parse
from peernode.protocol.network_profile import HUB_PAUSE_S, UNANSWERED_HANDSHAKE_S

from ...waiting import wait_until
from ..harness.daemons import Daemon
from ..harness.nat import GATEWAY, PORT, PUBLIC, TCP_PROXY, Internet
from ..harness.network_namespaces import Host
from ..harness.patched_daemon import patched

HUB = f"{PUBLIC}.1:{PORT}"
LONG_OUTAGE = """
from peernode.protocol.membership.topology import dialer
from peernode.runtime import outbound
dialer.HUB_PAUSE_S = (0.3, 0.3)
dialer.redial_pause_s = lambda *_, **__: 1.0
outbound.FailedHandshakes.is_due = lambda *_: False
"""
"""Makes a site behave at once as after a long outage, at a hundred times the speed and with only one handshake."""
HANDSHAKE_BYTES_MAX = 6000
NAME_SERVER = f"""
import socket
silent, working = (socket.socket(type=socket.SOCK_DGRAM) for _ in range(2))
silent.bind(("127.0.0.2", 53))
working.bind(("127.0.0.3", 53))
print(flush=True)
while True:
    query, client = working.recvfrom(512)
    question = query[12 : query.index(0, 12) + 5]
    is_ipv4 = question[-3] == 1
    record = bytes.fromhex("c00c00010001000000000004") + socket.inet_aton("{PUBLIC}.1")
    header = query[:2] + bytes([0x81, 0x80, 0, 1, 0, is_ipv4, 0, 0, 0, 0])
    working.sendto(header + question + record * is_ipv4, client)
"""


def on(net: Internet, name: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    return net.daemons.command("--socket", str(net[name].directory / "sock"), *arguments)


def invite(net: Internet, name: str) -> str:
    with net[name].connect() as client:
        return str(client.call("ticket.create")["ticket"])


def launch(net: Internet, name: str, host: Host, *options: str, prefix: tuple[str, ...] = ()) -> Daemon:
    net.hosts[name], net.nodes[name] = host, net.daemons(name)
    net[name].launch(*options, listen=None, prefix=(*host.prefix, *prefix))
    return net[name]


def await_sites(net: Internet, hub: str, *sites: str) -> None:
    with net[hub].connect() as client:
        wait_until(lambda: {it["name"] for it in client.members() if it["behind_nat"]} == set(sites))
    for site in sites:
        net.await_states(site, dict.fromkeys((hub, *sites), "alive"))


def dials(site: Daemon) -> int:
    return len(re.findall(rf"dial\.failed.*{HUB}", site.log.read_text()))


def await_dials(site: Daemon, count: int) -> None:
    wanted = dials(site) + count
    wait_until(lambda: dials(site) >= wanted)


@pytest.mark.long(except_for=["ticket-leave-False-ticket"])
@pytest.mark.parametrize("hub_has", ["ticket", "secret"])
@pytest.mark.parametrize(
    ("sites_have", "end", "restart"),
    [("ticket", "leave", False), ("secret", "kill", True), ("ticket", "kill", True)],
)
def test_only_hub_is_replaced(net: Internet, hub_has: str, sites_have: str, end: str, restart: bool) -> None:
    """A new hub at the old address joins through the sites, gets their data, and relays between them."""
    secret = ("--secret-file", str(net.home / "cluster.secret"))
    net.start("hub")
    for name in "ab":
        options = ("--ticket", invite(net, "hub")) if sites_have == "ticket" else (*secret, "--seed", HUB)
        launch(net, name, net.add_site_machine(name), *options).await_ready()
    await_sites(net, "hub", "a", "b")
    assert on(net, "a", "set", "kept", "yes", "--acks", "2").returncode == 0
    if end == "leave":
        left = on(net, "hub", "leave")
        assert (left.returncode, "this was the only hub" in left.stderr) == (0, True)
        net["hub"].wait()
    else:
        net["hub"].kill()
    shutil.rmtree(net.nodes.pop("hub").directory)
    for name in "ab" * restart:
        net[name].kill()
        launch(net, name, net.hosts[name]).await_ready()
    options = ("--ticket", invite(net, "a")) if hub_has == "ticket" else secret
    launch(net, "new", net.hosts["hub"], *options).await_ready()
    await_sites(net, "new", "a", "b")
    assert on(net, "new", "get", "kept").stdout.strip() == "yes"
    assert on(net, "b", "set", "relayed", "yes", "--acks", "2").returncode == 0


@pytest.mark.long
def test_wrong_ticket_at_the_hubs_address_is_not_admitted(net: Internet) -> None:
    """A node with a wrong secret in its ticket gets no certificate, and does not use up the real ticket."""
    net.start("hub", "a")
    await_sites(net, "hub", "a")
    net["hub"].kill()
    real = parse(invite(net, "a"))
    assert isinstance(real, Ticket)
    wrong = Ticket(real.ticket_id, bytes(16), real.cluster_key, real.addresses)
    outsider = launch(net, "outsider", net.hosts["hub"], "--ticket", wrong.text(), "--log-level", "debug")
    wait_until(lambda: "no such ticket" in outsider.log.read_text())
    assert "join.enrolled" not in outsider.log.read_text()
    assert net["a"].state_of("outsider") is None
    outsider.kill()
    launch(net, "new", net.hosts["hub"], "--ticket", real.text()).await_ready()


@pytest.mark.long
def test_only_hub_gets_a_new_address(net: Internet) -> None:
    """`join` on one machine of a site brings the whole site to the hub's new address."""
    net.start("hub", "a", "a2")
    net["hub"].terminate()
    net.hosts["hub"].run(
        f"ip address flush dev eth0 && ip address add {PUBLIC}.9/24 dev eth0 && ip route add default via {GATEWAY}"
    )
    net.respawn("hub")
    assert on(net, "a", "join", f"{PUBLIC}.9:{PORT}").returncode == 0
    net.await_alive()


@pytest.mark.long
def test_metered_site_of_two_returns_to_its_restarted_hub(net: Internet) -> None:
    """The link inside the site does not make its machines wait for the hub to dial."""
    net.start("hub")
    for name in ("a", "a2"):
        net.spawn(name, "--network", "metered", "--log-level", "debug")
    net.await_alive()
    net["hub"].terminate()
    await_dials(net["a"], 4)
    net.respawn("hub")
    net.await_alive()


@pytest.mark.long
@pytest.mark.parametrize("returning", ["hub", "hub2"])
def test_site_returns_after_two_hubs_have_died_in_turn(net: Internet, returning: str) -> None:
    """The site keeps dialing the hub that it knows to be dead, as well as the one that it lost last."""
    net.start("hub", "hub2").spawn("a", "--network", "metered", "--log-level", "debug")
    net.await_alive()
    net["hub"].kill()
    net.await_states("a", {"hub": "dead"})
    net["hub2"].kill()
    await_dials(net["a"], 2)
    net.respawn(returning)
    net[returning].await_ready()
    net.await_states(returning, {"a": "alive"})
    assert on(net, "a", "set", "back", "yes", "--acks", "1").returncode == 0


@pytest.mark.long
@pytest.mark.parametrize("listener", ["refused", "silent", "proxy", "node"])
def test_search_costs_less_than_two_megabytes_a_day(net: Internet, listener: str) -> None:
    """The router counts the bytes of each dial, whatever is at the hub's address. The site then finds the hub."""
    net.start("hub").spawn("a", "--network", "metered", "--log-level", "debug", prefix=patched(LONG_OUTAGE))
    await_sites(net, "hub", "a")
    hub, site, router = net.hosts["hub"], net["a"], net.routers["a"]
    router.run("nft 'insert rule ip router through counter'")

    def sent_bytes() -> int:
        rules = subprocess.check_output([*router.prefix, "nft", "list", "ruleset"], text=True)
        return int(re.findall(r"bytes (\d+)", rules)[0])

    net["hub"].kill()
    await_dials(site, 2)
    before = sent_bytes()
    other: subprocess.Popen[bytes] | None = None
    if listener == "silent":
        hub.run("nft 'add table ip t; add chain ip t in { type filter hook input priority 0; policy drop; }'")
    elif listener == "proxy":
        command = [*hub.prefix, sys.executable, "-P", str(TCP_PROXY), HUB, f"127.0.0.1:{PORT + 1}"]
        other = net.cleanup.enter_context(subprocess.Popen(command))
        net.cleanup.callback(other.kill)
    elif listener == "node":
        other = net.daemons("outsider", "other").start(listen=HUB, prefix=hub.prefix).process
    await_dials(site, 5)
    first, first_bytes = dials(site), sent_bytes()
    await_dials(site, 3 if listener == "silent" else 20)
    each = (sent_bytes() - first_bytes) / (dials(site) - first)
    a_day = each * 86400 / HUB_PAUSE_S[0] + HANDSHAKE_BYTES_MAX * 86400 / UNANSWERED_HANDSHAKE_S * bool(other)
    print(
        f"{listener}: {first_bytes - before} bytes at first, then {each:.0f} a dial, {a_day / 1e6:.2f} MB a day"
    )
    assert a_day < 2e6
    if other is not None:
        other.kill()
        other.wait()
    hub.run("nft flush ruleset")
    net.respawn("hub")
    net.await_alive()


@pytest.mark.long
def test_first_name_server_is_silent(net: Internet) -> None:
    """Every lookup takes 5 s. A site still joins, links, and opens a relayed link, and declares no member dead."""
    net.spawn("hub", "--advertise", f"hub.test:{PORT}")
    net["hub"].await_ready()
    (resolv := net.home / "resolv.conf").write_text("nameserver 127.0.0.2\nnameserver 127.0.0.3\n")
    # `ip netns exec` gives the command a mount namespace of its own.
    slow = ("sh", "-ec", f'mount --bind {resolv} /etc/resolv.conf; exec "$@"', "sh")
    for name in "ab":
        host = net.add_site_machine(name)
        command = [*host.prefix, sys.executable, "-c", NAME_SERVER]
        server = net.cleanup.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
        net.cleanup.callback(server.kill)
        assert server.stdout is not None
        server.stdout.readline()
        launch(net, name, host, "--ticket", invite(net, "hub"), "--seed", f"hub.test:{PORT}", prefix=slow)
    net.await_alive()
    assert on(net, "a", "set", "relayed", "yes", "--acks", "2").returncode == 0
    assert not net.deaths()
