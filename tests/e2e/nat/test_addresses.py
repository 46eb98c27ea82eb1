"""An address is handed out only where it leads to its member: in tickets, the catalog, DNS and `doctor`."""

import json
import subprocess
import sys
from typing import Any

import pytest

from peernode.service_keys import Registration

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import environment
from ..harness.nat import PORT, PRIVATE, PUBLIC, Internet

pytestmark = pytest.mark.long

LOOK_UP = """
import sys, dns.message, dns.query
answer = dns.query.udp(dns.message.make_query(sys.argv[1], sys.argv[2]), "127.0.0.1", 30, 8600)
print(answer.rcode().name, *sorted(str(it).split()[-1] for rrset in answer.answer for it in rrset))
"""
FETCH = """
import sys, http.client
connection = http.client.HTTPConnection("127.0.0.1", 7750)
connection.request("GET", sys.argv[1])
print(connection.getresponse().read().decode())
"""
REDIS = """
import sys, socket
with socket.create_connection((sys.argv[1], 6380)) as sock:
    sock.sendall(f"AUTH secret\\r\\n{sys.argv[2]}\\r\\nQUIT\\r\\n".encode())
    print(sock.makefile().read())
"""
PUT_WITH_TICKET = """
import sys, peernode
with peernode.Cluster(ticket=sys.argv[1]) as cluster:
    cluster.put("remote", "1")
"""


def python_on(net: Internet, name: str, program: str, *arguments: str) -> str:
    command = [*net.hosts[name].prefix, sys.executable, "-P", "-c", program, *arguments]
    return subprocess.check_output(command, text=True, env=environment(net.home), timeout=DEADLINE_S).strip()


def look_up(net: Internet, name: str, query: str, rdtype: str = "A") -> list[str]:
    code, *records = python_on(net, name, LOOK_UP, f"{query}.peernode.internal", rdtype).split()
    assert code == "NOERROR"
    return records


def ticket(net: Internet, name: str, **params: Any) -> Any:
    with net[name].connect() as client:
        return client.call("ticket.create", **params)


def join(net: Internet, name: str, *options: str) -> None:
    """Start a daemon without the secret, on a machine that may exist already."""
    if name not in net.hosts:
        net.hosts[name] = net.add_site_machine(name)
    net.nodes[name] = net.daemons(name)
    net[name].launch(*options, listen=None, prefix=net.hosts[name].prefix)


def doctor(net: Internet, name: str) -> list[tuple[str, str]]:
    """Return the level and the remedy of each finding about connections."""
    findings = json.loads(net.daemons.command("--node", name, "doctor", "--json").stdout)["findings"]
    return [(it["level"], it["mend"]) for it in findings if it["check"] in ("members", "ports", "address")]


def states(net: Internet, name: str) -> dict[int, str]:
    with net[name].connect() as client:
        return {it["port"]: it["state"] for it in client.catalog("web")}


def register(net: Internet, name: str, *instances: Registration) -> None:
    with net[name].connect() as client:
        for instance in instances:
            client.put(f"services/web/{instance.port}", instance.encode(), while_alive=True)


def test_mapped_hub_learns_its_address_from_a_site(net: Internet) -> None:
    """The first ticket names `--advertise`. Once a site has connected, all tickets and `doctor` have the address."""
    net.hosts["cloud"] = net.add_site_machine("cloud")
    net.routers["cloud"].forward_port()
    public = f"{net.routers['cloud'].address}:{PORT}"
    join(net, "cloud")
    net["cloud"].await_ready()
    first = net.daemons.command("--node", "cloud", "ticket", "create")
    assert "--advertise" in first.stderr
    assert "--advertise" in net.command("--node", "cloud", "doctor")
    join(net, "a", "--ticket", first.stdout.strip())
    wait_until(lambda: "--advertise" in net["a"].log.read_text(), what="the hint of the failing join")
    net["a"].terminate()
    join(net, "a", "--ticket", first.stdout.strip(), "--seed", public)
    net.await_alive()

    with net["cloud"].connect() as cloud:
        wait_until(lambda: cloud.members()[0]["aliases"] == [public], what="the hub to learn its address")
        wait_until(lambda: cloud.members()[1]["behind_nat"], what="the site to learn that it is one")
    for issuer in ("cloud", "a"):
        for is_client in (False, True):
            assert ticket(net, issuer, client=is_client)["addresses"][0] == public
    join(net, "b", "--ticket", ticket(net, "cloud")["ticket"])
    join(net, "c", "--ticket", ticket(net, "a")["ticket"])
    net.await_alive()
    python_on(net, "b", PUT_WITH_TICKET, ticket(net, "cloud", client=True)["ticket"])
    remedy = f"so that every member learns the address that works, restart cloud with --advertise {public}"
    wait_until(lambda: doctor(net, "a") == [("warning", remedy)], what="doctor to name the address")
    register(net, "cloud", Registration(1))
    wait_until(
        lambda: states(net, "a") == {1: "unreachable"}, what="the hub's private address to be withheld"
    )


def test_second_machine_of_a_site_dials_the_alias_of_a_mapped_hub(net: Internet) -> None:
    """A machine that its own site has admitted finds the hub, also after `join` on the other machine for a move."""
    net.hosts["cloud"] = net.add_site_machine("cloud")
    router = net.routers["cloud"]
    router.forward_port()
    join(net, "cloud")
    net["cloud"].await_ready()
    join(net, "a", "--ticket", ticket(net, "cloud")["ticket"], "--seed", f"{router.address}:{PORT}")
    net.await_alive()
    join(net, "a2", "--ticket", ticket(net, "a")["ticket"])
    net.await_alive()

    net["cloud"].terminate()
    net.await_states("a2", {"cloud": "left"})
    router.reconnect(f"{PUBLIC}.77")
    net.routers["a"].run("ip neighbour flush all")  # or the old address would still lead to the router
    join(net, "cloud")
    net.command("--node", "a", "join", f"{router.address}:{PORT}")
    net.await_alive()


def test_dual_stack_hub_admits_a_machine_without_ipv4(net: Internet) -> None:
    """A hub's ticket has its IPv6 address, also when the hub is no longer alone."""
    for number, name in enumerate(("hub", "hub2"), 1):
        net.hosts[name] = net.add_hub(name)
        net.hosts[name].run(f"ip address add 2001:db8::{number}/64 dev eth0 nodad")
    net.hosts["hub2"].run("ip -4 address flush dev eth0")
    join(net, "hub")
    net["hub"].await_ready()
    join(net, "hub2", "--ticket", ticket(net, "hub")["ticket"])
    net.await_alive()
    addresses = ticket(net, "hub", client=True)["addresses"]
    assert {f"{PUBLIC}.1:{PORT}", f"[2001:db8::1]:{PORT}"} <= set(addresses)


def test_private_address_is_offered_only_in_its_site(net: Internet) -> None:
    """Both sites have 192.168.1.10. The east does not get it for the instance that passes in the west."""
    for name in ("hub", "east", "west", "west2"):
        net.spawn(name, "--dns", "--http")
    net.await_alive()
    register(net, "east", Registration(1, state="failing"))
    register(net, "west", Registration(2), Registration(3, f"{PRIVATE}.20"), Registration(4, "203.0.113.4"))
    register(net, "hub", Registration(5))
    everywhere = {1: "failing", 4: "passing", 5: "passing"}
    for name, state in {"east": "unreachable", "hub": "unreachable", "west2": "passing"}.items():
        expected = everywhere | {2: state, 3: state}
        wait_until(lambda n=name, e=expected: states(net, n) == e, what=f"the catalog of {name}")
    public = [f"{PUBLIC}.1", "203.0.113.4"]
    assert look_up(net, "east", "web.service") == look_up(net, "hub", "web.service") == public
    assert look_up(net, "west2", "web.service") == [f"{PRIVATE}.10", f"{PRIVATE}.20", *public]
    assert len(look_up(net, "east", "web.service", "SRV")) == 2
    assert (look_up(net, "east", "west.node"), look_up(net, "west2", "west.node")) == ([], [f"{PRIVATE}.10"])
    groups = json.loads(python_on(net, "east", FETCH, "/v1/sd/prometheus/services"))
    assert sorted(it["targets"][0][-1] for it in groups) == ["1", "4", "5"]
    assert "does not lead to west" in net.command("--node", "east", "catalog")


def test_redis_client_is_not_redirected_to_another_site(net: Internet) -> None:
    """A node neither lists nor redirects to a master whose address belongs to another network."""
    (password := net.home / "password").write_text("secret")
    password.chmod(0o600)
    for name in ("hub", "a"):
        net.spawn(name, "--redis-cluster", "0.0.0.0:6380", "--redis-password-file", str(password))
    net.await_alive()
    with net["hub"].connect() as hub:
        hub.call("keyspace.create", name="redis", shards=1, replicas=1, on="site=a")
    wait_until(lambda: "does not lead to a" in python_on(net, "hub", REDIS, "127.0.0.1", "GET k"))
    assert PRIVATE not in python_on(net, "hub", REDIS, "127.0.0.1", "CLUSTER SLOTS")
    assert PRIVATE in python_on(net, "a", REDIS, "127.0.0.1", "CLUSTER SLOTS")


@pytest.mark.parametrize("is_one_way", [False, True])
def test_broken_link_in_a_lan_hides_nothing(net: Internet, is_one_way: bool) -> None:
    """Two members that have never been able to dial each other, or only one way, offer each other's instances."""
    net.start("hub")
    one, other = (net.hosts.setdefault(it, net.add_hub(it)) for it in ("hub2", "hub3"))
    for host, peer in [(one, other), (other, one)][: 2 - is_one_way]:
        host.run(
            "nft 'add table inet cut; add chain inet cut in { type filter hook input priority 0; }; "
            f"add rule inet cut in ip saddr {peer.address} tcp dport {PORT} reject'"
        )
    for port, name in enumerate(("hub2", "hub3"), 1):
        net.spawn(name)
        net[name].await_ready()
        register(net, name, Registration(port))
    doctor(net, "hub")  # by its end, the members have probed each other
    for name in net.nodes:
        wait_until(
            lambda n=name: states(net, n) == {1: "passing", 2: "passing"}, what=f"the catalog of {name}"
        )


def test_office_without_hairpin_is_healthy(net: Internet) -> None:
    """A machine that cannot dial the forwarded address of the hub beside it causes no problem in `doctor`."""
    net.spawn_forwarded("office")
    net.start("office2", "a", "b")
    for is_restarted in (False, True):
        if is_restarted:
            net["office"].terminate()
            net.respawn("office")
            net.await_alive()
        wait_until(lambda: doctor(net, "a") == [], what="doctor to blame no firewall")
        report = json.loads(net.command("--node", "a", "doctor", "--json"))
        assert report["topology"] == {"behind_nat": ["a", "b"], "relays": ["office"]}
        for name in net.nodes:
            assert net.command("--node", name, "health").strip() == "healthy"
