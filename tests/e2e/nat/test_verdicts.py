"""A member is declared dead in time and only then, also after a hub's outage, in a chain, and through a proxy."""

import os
import select
import signal
import subprocess
import sys

import pytest

from ...waiting import wait_until
from ..bridges.running import pause_for
from ..harness.nat import PORT, Internet, known_states
from .outages import drop, outage

pytestmark = pytest.mark.long

SILENCE_S = 13.0
"""A silence that is long enough for a member behind NAT to be declared dead."""


def state(net: Internet, observer: str, name: str) -> str | None:
    with net[observer].connect() as client:
        return known_states(client).get(name)


def test_restarted_hub_waits_for_its_sites(net: Internet) -> None:
    """A site that dials the restarted hub much later than the majority does is not declared dead."""
    net.start("hub", "a", "b")
    net.spawn("c", "--network", "metered", "--dead-after", "5s")
    net.await_alive()
    net["hub"].terminate()
    with outage(net.routers["c"]):
        net.respawn("hub")
        net["hub"].await_ready()
        net.await_states("hub", {"a": "alive", "b": "alive"})
        pause_for(SILENCE_S)
    assert net.deaths() == []


def test_site_of_two_machines_tolerates_its_own_outage(net: Internet) -> None:
    """The two machines are a majority, but do not declare the hub dead within their own `--dead-after`."""
    net.start("hub")
    for name in ("a", "a2"):
        net.spawn(name, "--network", "metered", "--dead-after", "30s")
    net.await_alive()
    wait_until(lambda: "behind NAT" in net.command("--node", "hub", "members"), what="the probes")
    with outage(net.hosts["hub"]):
        net.await_states("a", {"hub": "suspect"})
        pause_for(SILENCE_S)
    net.await_alive()
    assert net.deaths() == []


def test_site_returns_in_a_chain(net: Internet) -> None:
    """A site that has returned is not dead for a site that has no hub in common with it."""
    net.start("hub", "hub2", "a", "b")
    drop(net.hosts["hub2"], "apart", f"ip saddr {net.routers['a'].address}")
    drop(net.hosts["hub"], "apart", f"ip saddr {net.routers['b'].address}")
    with outage(net.routers["b"]):
        net.await_states("a", {"b": "dead"})
    net.await_states("hub", {"b": "alive"})
    net.await_states("a", {"b": "suspect"})


def test_proxy_keeps_no_member_alive(net: Internet) -> None:
    """Through a proxy, a site without power is dead, and a killed hub does not stay stalled."""
    net.spawn_proxied("hub")
    net.start("a", "b", "c")
    net.routers["c"].run("ip link set eth0 down")
    net["c"].kill()
    net.await_states("a", {"c": "dead"})
    net["hub"].kill()
    net.await_states("a", {"hub": "stalled"})
    net.await_states("a", {"hub": "suspect"})


def test_paused_site_without_a_proxy_is_not_dead(net: Internet) -> None:
    """A router that keeps the site's port leaves no doubt whose acknowledgements the hub gets."""
    net.start("hub", "a", "b")
    os.kill(net["a"].pid, signal.SIGSTOP)
    try:
        pause_for(SILENCE_S)
        net.await_states("b", {"a": "stalled"})
    finally:
        os.kill(net["a"].pid, signal.SIGCONT)
    assert net.deaths() == []


def test_stalling_link_keeps_no_other_site_alive(net: Internet) -> None:
    """A site without power is declared dead, although the hub never has a majority for 10 s on end."""
    net.start("hub", "a", "b")
    net.routers["a"].run("ip link set eth0 down")
    net["a"].kill()

    def is_dead_after_a_stall() -> bool:
        with outage(net.routers["b"]):
            pause_for(3.0)
        pause_for(7.0)
        return state(net, "hub", "a") == "dead"

    assert any(is_dead_after_a_stall() for _ in range(6))
    assert [it for it in net.deaths() if "member=a " not in it] == []


def test_knocks_do_not_get_a_paused_hub_declared_dead(net: Internet) -> None:
    """The hub stays `stalled` after the knocks of a site with a majority have filled its listen backlog."""
    net.start("hub", "a", "a2")
    wait_until(lambda: net.command("--node", "hub", "members").count("behind NAT") == 2, what="the probes")
    net.hosts["hub"].run("sysctl -qw net.core.somaxconn=2")
    net["hub"].terminate()
    net.respawn("hub")
    net.await_alive()
    os.kill(net["hub"].pid, signal.SIGSTOP)
    try:
        pause_for(2 * SILENCE_S)
        net.await_states("a", {"hub": "stalled"})
    finally:
        os.kill(net["hub"].pid, signal.SIGCONT)
    net.await_alive()
    assert net.deaths() == []


SILENT_PROXY = """
import socket, sys
held = []
with socket.create_server((sys.argv[1], int(sys.argv[2]))) as listener:
    while not held or held[-1].recv(1) != b"K":
        held.append(listener.accept()[0])
print(flush=True)
sys.stdin.read()
"""
"""Keeps its connections open without answering. After the first knock, it leaves the port to the hub."""


def test_site_returns_past_a_silent_proxy(net: Internet) -> None:
    """A connection that a proxy has accepted and never answers does not keep a site from its hub's next run."""
    net.start("hub", "a")
    wait_until(lambda: "behind NAT" in net.command("--node", "hub", "members"), what="the probe")
    net["hub"].kill()
    hub = net.hosts["hub"]
    command = [*hub.prefix, sys.executable, "-c", SILENT_PROXY, hub.address, str(PORT)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as proxy:
        try:
            wait_until(lambda: select.select([proxy.stdout], [], [], 0)[0], what="a knock")
            net.respawn("hub")
            net.await_alive()
        finally:
            proxy.kill()
