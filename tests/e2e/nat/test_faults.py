"""Failures of sites, hubs and routers, and unusual layouts. Each has its own cluster, and waits for the long run."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count

import pytest

from peernode.client import Client, PeernodeError

from ...bench.servers import resident_mib
from ...waiting import DEADLINE_S, wait_until
from ..bridges.running import pause_for, repeating
from ..harness.nat import PORT, PRIVATE, PUBLIC, Internet
from ..harness.patched_daemon import patched
from ..sharding.zoned_cluster import is_placed
from .site_writes import await_key, commit, create_bank

pytestmark = pytest.mark.long

OUTAGE_S = 15.0
"""The length of an outage that is long enough for a member without a link to be declared dead."""

CAPTURE = """
import socket, sys
packets = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
with open(sys.argv[1], "wb", buffering=0) as file:
    while True:
        file.write(packets.recv(1 << 17))
"""
RECORD_PLAINTEXT = """
import ssl
def read(self, size, original=ssl.SSLObject.read, file=open({path!r}, "ab", buffering=0)):
    file.write(data := original(self, size))
    return data
ssl.SSLObject.read = read
"""


@contextmanager
def no_write_is_lost(net: Internet, *sites: str) -> Iterator[None]:
    """Write on each site during the block, and then wait until all of them have every key."""
    numbers, written = count(), set()

    def write() -> None:
        for site in sites:
            with net[site].connect() as client:
                client.put(key := f"log/{next(numbers)}", site)
                written.add(key.encode())

    with repeating(write, pause_s=0.2):
        yield
    for site in sites:
        with net[site].connect() as client:
            wait_until(
                lambda client=client: {it.key for it in client.scan("log/")} == written, what="all keys"
            )


def test_site_that_loses_power_is_dead_everywhere(net: Internet) -> None:
    """Both nodes of a site vanish without a packet. All members declare them dead, and hide their ephemeral keys."""
    net.start("hub", "a", "b", "c", "c2")
    with net["c"].connect() as c:
        c.call("kv.put", key="up/c", value="1", acks=4, **{"while": "node"})
    net.routers["c"].run("ip link set eth0 down")
    net["c"].kill()
    net["c2"].kill()
    for name in ("hub", "a", "b"):
        net.await_states(name, {"c": "dead", "c2": "dead"})
        await_key(net, name, "up/c", exists=False)


def test_death_of_the_hub_kills_no_site(net: Internet) -> None:
    """Two nodes of one site keep replicating without the hub, and all sites work together when it is back."""
    net.start("hub", "a", "a2", "b", "c")
    create_bank(net, "a", "b", "c")
    with no_write_is_lost(net, "a", "b"):
        net["hub"].kill()
        pause_for(OUTAGE_S)
        with net["a"].connect() as a, net["a2"].connect() as a2:
            a.put("local", "1", acks=1)
            assert a2.get("local").value == b"1"
        net.respawn("hub")
        net.await_alive()
    commit(net, "a")
    assert [it for it in net.deaths() if "member=hub" not in it] == []


def test_reason_for_a_death_names_its_evidence(net: Internet) -> None:
    """A hub whose port refuses connections is dead at once, so the reason claims no time without a link."""
    net.start("hub", "hub2", "a")
    pause_for(OUTAGE_S)
    os.kill(net["hub2"].pid, signal.SIGSTOP)  # so that no quorum forms
    net["hub"].kill()
    net.await_states("a", {"hub": "dead"})
    assert all("refuses connections" in it for it in net.deaths())


@pytest.mark.parametrize("is_silent", [False, True], ids=["killed", "unplugged"])
def test_loss_of_one_of_two_hubs(net: Internet, *, is_silent: bool) -> None:
    """A commit that begins right after the loss of its relay succeeds through the other hub."""
    net.start("hub", "hub2", "a", "b", "c")
    create_bank(net, "a", "b", "c")
    relay = net.relay("a", "b")
    with no_write_is_lost(net, "a", "b"), net["a"].connect() as a:
        if is_silent:
            net.hosts[relay].run("ip link set eth0 down")
        net[relay].kill()
        a.put("k", "1", keyspace="bank")
        net.await_states("a", {relay: "dead", "b": "alive", "c": "alive"})
        a.put("acked", "1", acks=3)
    assert [it for it in net.deaths() if f"member={relay} " not in it] == []


@pytest.mark.parametrize("fault", ["drops_mappings", "resets_connections", "new_address"])
def test_router_fault_causes_no_death_and_no_loss(net: Internet, fault: str) -> None:
    """The site dials again while the hub still holds its old link. Commits and subscriptions work afterwards."""
    net.start("hub", "a", "b", "c")
    create_bank(net, "a", "b", "c")
    router = net.routers["a"]
    if fault == "resets_connections":
        router.run(
            "nft insert rule ip router through ct state invalid meta l4proto tcp reject with tcp reset"
        )
    with no_write_is_lost(net, "a", "b"), net["a"].connect() as a, a.subscribe("news") as events:
        router.reconnect(f"{PUBLIC}.200" if fault == "new_address" else None)
        with net["b"].connect() as b:
            b.publish("news", "1")
        assert events.hear(DEADLINE_S).data == b"1"
        pause_for(OUTAGE_S)
        a.put("k", "1", keyspace="bank")
    net.await_alive()
    assert net.deaths() == []


def test_site_returns_after_a_long_outage(net: Internet) -> None:
    """A site that was declared dead declares no member dead itself, and commits again from its new address."""
    net.start("hub", "a", "b", "c")
    create_bank(net, "b")
    with no_write_is_lost(net, "a", "b"):
        net.routers["a"].run("ip link set eth0 down")
        net.await_states("b", {"a": "dead"})
        net.routers["a"].run("ip link set eth0 up")
        net.routers["a"].reconnect(f"{PUBLIC}.200")
        net.await_alive()
    commit(net, "a")
    assert [it for it in net.deaths() if "member=a " not in it] == []


def try_put_on_both(client: Client) -> bool:
    """Write the private key to both replicas, unless they are not linked through the hub yet."""
    try:
        return bool(client.put("private-key", "private-value", keyspace="people", acks=1))
    except PeernodeError as error:
        if not error.message.startswith("nothing was written"):
            raise
        return False


def test_hub_sees_nothing_of_a_keyspace_that_is_kept_away(net: Internet) -> None:
    """Neither the hub's packets, nor what it decrypts, nor its files contain a key or value that it only relays."""
    packets, plaintext = net.home / "packets", net.home / "plaintext"
    net.spawn("hub", prefix=patched(RECORD_PLAINTEXT.format(path=str(plaintext))))
    net.start("a", "b", "c")
    with subprocess.Popen([*net.hosts["hub"].prefix, sys.executable, "-c", CAPTURE, packets]) as capture:
        try:
            wait_until(packets.exists)
            with net["a"].connect() as a, net["b"].connect() as b, net["c"].connect() as c:
                a.create_keyspace("people", shards=2, replicas=2, on="site=b,c")
                wait_until(lambda: all(is_placed(it, "people") for it in (a, b, c)), what="the replicas")
                with c.watch(keyspace="people") as changes:
                    for client in (a, b):
                        wait_until(partial(try_put_on_both, client), what="the link between the replicas")
                    changes.hear(DEADLINE_S)
                assert [it.value for it in a.scan(keyspace="people")] == [b"private-value"]
                a.put("public-key", "public-value", acks=3)
            net.command("--node", "a", "sync", "status")
        finally:
            capture.kill()
    stored = b"".join(it.read_bytes() for it in net["hub"].directory.rglob("*") if it.is_file())
    assert packets.stat().st_size > 0
    assert b"public-value" in plaintext.read_bytes() and b"public-value" in stored
    for seen in (packets.read_bytes(), plaintext.read_bytes(), stored, net["hub"].log.read_bytes()):
        assert b"private-" not in seen


@pytest.mark.parametrize("fault", ["stopped", "slow"])
def test_stuck_site_blocks_no_other(net: Internet, fault: str) -> None:
    """While 100 MB wait for one site, the others commit, the hub holds little of it, and no member dies."""
    net.start("hub", "a", "b", "c")
    create_bank(net, "a", "b", "c")
    with net["a"].connect() as a, net["c"].connect() as c:
        a.create_keyspace("big", shards=1, replicas=2, on="site=a,c")
        wait_until(lambda: is_placed(a, "big") and is_placed(c, "big"), what="the replicas")
        a.put("first", "1", keyspace="big", acks=1)
        before_mib = resident_mib(net["hub"].pid)
        if fault == "stopped":
            os.kill(net["c"].pid, signal.SIGSTOP)
        else:
            net.routers["c"].run("tc qdisc add dev port0 root tbf rate 1mbit burst 16k latency 300ms")
        for number in range(400):
            a.put(f"key{number}", os.urandom(250_000), keyspace="big")
            if number % 40 == 0:
                a.put("k", str(number), keyspace="bank")
        pause_for(OUTAGE_S)
        assert resident_mib(net["hub"].pid) < before_mib + 20
        if fault == "stopped":
            net.await_states("b", {"c": "stalled"})
            os.kill(net["c"].pid, signal.SIGCONT)
        else:
            net.routers["c"].run("tc qdisc delete dev port0 root")
        wait_until(lambda: c.status()["shard_keys"] == 401, what="the slow site to catch up")
    assert net.deaths() == []


def test_slow_handshake_is_not_interrupted(net: Internet) -> None:
    """On a path with a round trip of a second, a relayed link comes up at the first attempt."""
    net.spawn("hub")
    for site in "ab":
        (net.home / f"{site}.faults").write_text(json.dumps({"late_ms": {f"{PUBLIC}.1:{PORT}": 500}}))
        net.spawn(site, "--log-level", "debug")
    net.await_alive()
    with net["a"].connect() as a, net["b"].connect() as b:
        a.call("kv.put", key="k", value="1", acks=2, acks_wait_ms=30_000)
        assert b.get("k").value == b"1"
    assert [it for site in "ab" for it in net[site].log.read_text().splitlines() if "=relayed" in it] == []


def test_no_relay(net: Internet) -> None:
    """A hub with `--no-relay` still replicates, but the sites can commit only when another hub relays."""
    net.spawn("hub", "--no-relay")
    for site in "ab":
        net.spawn(site)
    with net["a"].await_ready().connect() as a:
        a.put("k", "1")
        await_key(net, net["b"].await_ready().name, "k")
        wait_until(lambda: any("no member can relay" in it["why"] for it in a.members()))
        assert a.status()["links"] == 1
    net.start("hub2")
    create_bank(net, "b")
    assert (net.relay("a", "b"), net.deaths()) == ("hub2", [])


def test_hub_behind_a_forwarded_port(net: Internet) -> None:
    """A hub with a private address, as in a cloud, relays for sites that know it only by the seed's address.

    One site shares the hub's network, and reaches it at another address than the others do.
    """
    net.spawn("cloud", "--expect", "1")
    net.routers["cloud"].reconnect(f"{PUBLIC}.1")
    net.routers["cloud"].forward_port()
    net.spawn("cloud2", "--seed", f"{PRIVATE}.10:{PORT}")
    net.start("a", "b")
    create_bank(net, "a", "b", "cloud2")
    with net["a"].connect() as a:
        a.put("acked", "1", acks=3)
    assert net.deaths() == []


def test_direct_link_replaces_the_relay(net: Internet) -> None:
    """Once a site's router forwards its advertised port, the other sites no longer need the hub."""
    net.spawn("hub")
    net.spawn("a", "--advertise", f"{PUBLIC}.100:{PORT}")
    net.start("b", "c")
    create_bank(net, "a", "b", "c")
    with no_write_is_lost(net, "a", "b"):
        net.routers["a"].forward_port()
        wait_until(lambda: net.relay("b", "a") == "linked", what="a direct link")
        net["hub"].kill()
        commit(net, "b")
    assert [it for it in net.deaths() if "member=hub" not in it] == []


def test_flapping_site_disturbs_no_other(net: Internet) -> None:
    """While the uplink of one voter comes and goes, every commit of the others succeeds."""
    net.start("hub", "a", "b", "c")
    create_bank(net, "a", "b", "c")
    with repeating(lambda: commit(net, "a"), pause_s=0.2):
        for for_s in (0.5, 2, 1, 4):
            for state in ("down", "up"):
                net.routers["c"].run(f"ip link set eth0 {state}")
                pause_for(for_s)
    net.await_alive()
    assert [it for it in net.deaths() if "member=c " not in it] == []
