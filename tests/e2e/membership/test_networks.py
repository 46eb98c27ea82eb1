"""Members in separate network namespaces, with realistic firewalls and network configurations."""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from ...waiting import wait_until
from ..harness.daemons import Daemon, Daemons
from ..harness.network_namespaces import Host, hosts
from ..harness.shell import reached


def start_all(daemons: Daemons, machines: list[Host]) -> list[Daemon]:
    """Start a cluster with one daemon on each host, and wait until all are connected."""
    for name, host in zip("abcdef", machines, strict=False):
        seeds = ("--seed", daemons.all[0].address) if daemons.all else ()
        daemon = daemons(name)
        daemon.start(*seeds, "--log-level", "debug", listen=f"{host.address}:7755", prefix=host.prefix)
    for daemon in daemons.all:
        wait_until(lambda daemon=daemon: link_count(daemon) == len(machines) - 1)
    return daemons.all


def alive_count(daemon: Daemon) -> int:
    with daemon.connect() as client:
        return sum(member["state"] == "alive" for member in client.members())


def link_count(daemon: Daemon) -> int:
    with daemon.connect() as client:
        return client.status()["links"]


def state_reason(daemon: Daemon, name: str) -> str:
    """Return the reason that `daemon` gives for the state of the member `name`."""
    with daemon.connect() as client:
        return next(member["why"] for member in client.members() if member["name"] == name)


def failed_dials(daemon: Daemon) -> int:
    return daemon.log.read_text().count("dial.failed")


@pytest.mark.long(except_for=["2"])
@pytest.mark.parametrize("number", [2, 3])
def test_member_behind_rejecting_firewall_is_not_declared_dead(number: int, daemons: Daemons) -> None:
    """A firewall's rejection resembles a closed port, but the isolated node declares no member dead."""
    with hosts(number) as machines:
        *others, isolated = start_all(daemons, machines)
        for host in machines:
            host.reject(*(machines[:-1] if host is machines[-1] else machines[-1:]))
        for other in others:
            wait_until(lambda other=other: "firewall" in state_reason(isolated, other.name))
        for host in machines:
            host.reject()
        wait_until(lambda: alive_count(isolated) == number)
        assert "member.dead" not in isolated.log.read_text()


@pytest.mark.long
def test_member_that_blocks_inbound_connections_works_normally(daemons: Daemons) -> None:
    """A node that can only dial out joins and replicates in both directions, even after a restart."""
    with hosts(3) as machines:
        machines[2].reject_inbound()
        a = daemons("a").start(listen=f"{machines[0].address}:7755", prefix=machines[0].prefix)
        for name, machine in zip("bc", machines[1:], strict=True):
            daemons(name).start("--seed", a.address, listen=f"{machine.address}:7755", prefix=machine.prefix)
        _, b, c = daemons.all
        for key in ("first", "again"):
            wait_until(lambda: link_count(a) == link_count(b) == link_count(c) == 2)
            with b.connect() as one, c.connect() as other:
                one.put(key, "from b", acks=2)
                other.put(f"{key} too", "from c", acks=2)
                assert one.get(f"{key} too").value == other.get(f"{key} too").value == b"from c"
                wait_until(lambda: [it["state"] for it in one.members()] == ["alive"] * 3)
            c.kill()
            c.start(listen=f"{machines[2].address}:7755", prefix=machines[2].prefix)


@pytest.mark.long
def test_long_paused_member_is_not_declared_dead(daemons: Daemons) -> None:
    """A paused member stays `stalled` through repeated dials, even with a listen backlog of only four."""
    with hosts(3) as machines:
        for host in machines:
            host.run("sysctl -qw net.core.somaxconn=4")
        *others, paused = start_all(daemons, machines)
        # The silent link of a member that has never answered a dial would stay open.
        wait_until(lambda: all(reached(other, paused.name) for other in others))
        os.kill(paused.pid, signal.SIGSTOP)
        for other in others:
            wait_until(lambda other=other: link_count(other) == 1)  # from now on, dials are the only evidence
            dials = failed_dials(other)
            wait_until(lambda other=other, dials=dials: failed_dials(other) > dials + 3)
            assert other.state_of(paused.name) == "stalled"
        os.kill(paused.pid, signal.SIGCONT)
        wait_until(lambda: min(map(alive_count, daemons.all)) == 3)
        assert not any("member.dead" in daemon.log.read_text() for daemon in daemons.all)


def test_unroutable_address_does_not_mask_connection_refused() -> None:
    """If a host's IPv6 address has no route, the dial reports the refusal from its IPv4 address."""
    with hosts(2) as (here, there):
        names = Path("/etc/netns") / here.name / "hosts"  # see ip-netns(8)
        names.parent.mkdir(parents=True)
        names.write_text(f"{there.address} both.test\n2001:db8::1 both.test\n")
        try:
            dial = (
                "import trio; from peernode.net.address import connect; trio.run(connect, 'both.test:7755')"
            )
            result = subprocess.run(
                [*here.prefix, sys.executable, "-c", dial], capture_output=True, text=True
            )
        finally:
            shutil.rmtree(names.parent)
        assert result.stderr.splitlines()[-1] == "peernode.net.address.DialError: connection refused"


def addresses(daemon: Daemon) -> set[str]:
    """Return the advertised addresses of all members, as `daemon` knows them."""
    with daemon.connect() as client:
        return {member["address"] for member in client.members()}


def invite(daemon: Daemon) -> str:
    with daemon.connect() as client:
        return str(client.call("ticket.create")["ticket"])


NETWORKS = {
    "a bridge for containers was there first": """
        ip link add docker0 index 5 type bridge && ip address add 172.17.0.1/16 dev docker0
        ip link add veth1 type veth peer name veth2 && ip link set veth1 master docker0
        ip link set docker0 up && ip link set veth1 up && ip link set veth2 up""",
    "the card has another network, too": """
        ip address flush dev eth0
        ip address add 192.168.5.1/24 dev eth0 && ip address add {address}/24 dev eth0""",
    "the default route leads elsewhere": """
        ip link add wan index 5 type veth peer name isp && ip address add 192.168.5.1/24 dev wan
        ip link set wan up && ip link set isp up && ip route add default via 192.168.5.254""",
}


@pytest.mark.long
@pytest.mark.parametrize("network", NETWORKS.values(), ids=NETWORKS)
def test_members_advertise_a_reachable_address(network: str, daemons: Daemons) -> None:
    """Members with several addresses advertise the one on the shared network.

    The other addresses are the same on all hosts, so advertising one would make peers dial themselves.
    """
    with hosts(3) as machines:
        for host in machines:
            host.run(network.format(address=host.address))
        for name, host in zip("abc", machines, strict=True):
            ticket = ("--ticket", invite(daemons.all[0])) if daemons.all else ()
            daemons(name).start(*ticket, listen="0.0.0.0:7755", prefix=host.prefix)
        for daemon in daemons.all:
            wait_until(lambda daemon=daemon: link_count(daemon) == 2)
            wait_until(
                lambda daemon=daemon: addresses(daemon) == {f"{host.address}:7755" for host in machines}
            )
            assert "address of this node" not in daemon.log.read_text()


def test_removed_address_is_no_longer_advertised(daemons: Daemons) -> None:
    """A node notices that its address has changed, even if `ip_nonlocal_bind` keeps the old one bindable."""
    with hosts(2) as machines:
        for host in machines:
            host.run("sysctl -qw net.ipv4.ip_nonlocal_bind=1")
        for name, host in zip("ab", machines, strict=True):
            seeds = ("--seed", f"{machines[0].address}:7755") if daemons.all else ()
            daemons(name).start(*seeds, listen="0.0.0.0:7755", prefix=host.prefix)
        machines[1].run("ip address flush dev eth0 && ip address add 10.77.0.9/24 dev eth0")
        wait_until(lambda: addresses(daemons.all[0]) == {"10.77.0.1:7755", "10.77.0.9:7755"})


def test_a_seed_on_the_same_machine_may_start_last(daemons: Daemons) -> None:
    """A joiner that waits for a local seed leaves the seed's port free, although it is the default port."""
    with hosts(1) as (host,):
        b = daemons("b")
        b.launch("--seed", f"{host.address}:7755", listen=None, prefix=host.prefix)
        wait_until(lambda: "join.waiting" in b.log.read_text())
        daemons("a").start(listen=None, prefix=host.prefix)
        assert b.await_ready().ready.endswith("(through a)")
