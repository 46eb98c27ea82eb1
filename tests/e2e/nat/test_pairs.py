"""A hub relays although some member cannot dial it, and sites catch up although their hub stores nothing."""

import json
import os
import subprocess
import sys

import pytest

from peernode.service_keys import Registration, service_prefix

from ...waiting import wait_until
from ..blob_api.content import load, store
from ..harness.full_disk import enlarge, fill_up, small_disk
from ..harness.nat import PRIVATE, Internet
from .site_writes import await_key, commit, create_bank

pytestmark = pytest.mark.long

LOOK_UP = """
import dns.message, dns.query
answer = dns.query.tcp(dns.message.make_query("web.service.peernode.internal.", "A"), "127.0.0.1", 30, 8600).answer
print(*sorted(str(it) for rrset in answer for it in rrset))
"""


def restart_office_hub(net: Internet) -> None:
    """Form a cluster around the hub `office`, and restart that, so that it dials `office2` and is not dialed back."""
    net.spawn_forwarded("office")
    for name in ("office2", "a", "b"):
        net.spawn(name)
    net.await_alive()
    create_bank(net, "a", "b", "office2")
    net["office"].terminate()
    rules = (
        f"add chain ip t o {{ type filter hook output priority 0; }}; add rule ip t o ip daddr {PRIVATE}.10"
    )
    net.hosts["office2"].run(
        f"nft 'add table ip t; {rules} tcp dport 7755 drop'"
    )  # as if it had no such seed
    net.respawn("office")
    net["office"].await_ready()


def behind_nat(net: Internet, observer: str) -> set[str]:
    with net[observer].connect() as client:
        return {it["name"] for it in client.members() if it["behind_nat"]}


def why(net: Internet, observer: str, name: str) -> str:
    with net[observer].connect() as client:
        return next(it["why"] for it in client.members() if it["name"] == name)


def test_office_machine_cannot_dial_the_hub(net: Internet) -> None:
    """The hub relays links and blobs between all members, and `doctor` passes."""
    restart_office_hub(net)
    net.await_alive()
    for name in ("a", "b", "office2"):
        with net[name].connect() as client:
            client.put(name, "1", acks=3)
        commit(net, name)
    with net["office2"].connect() as office2, net["a"].connect() as a:
        store(office2, "default", "blob", content := [os.urandom(100_000)])
        await_key(net, "a", "blob")
        assert load(a, "default", "blob") == content
    assert behind_nat(net, "a") == {"a", "b"}
    report = json.loads(net.command("--socket", str(net["a"].directory / "sock"), "doctor", "--json"))
    assert report["topology"] == {"behind_nat": ["a", "b"], "relays": ["office"]}


def test_site_catches_up_past_a_full_hub(net: Internet) -> None:
    """A site that was stopped learns that an instance has failed. Its extra link closes when the hub has room."""

    def addresses() -> list[str]:
        command = [*net.hosts["a"].prefix, sys.executable, "-c", LOOK_UP]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout.split()

    def register(number: int, **fields: str) -> None:
        value = Registration(80, f"203.0.113.{number}")._replace(**fields).encode()
        b.put(service_prefix("web") + b"%d" % number, value, while_alive=True)

    with small_disk(disk := net.home / "dev/hub", 16):
        try:
            net.spawn("hub")
            net.spawn("a", "--dns", "127.0.0.1:8600")
            net.start("b")
            with net["b"].connect() as b, net["hub"].connect() as hub:
                register(1)
                register(2)
                wait_until(lambda: addresses() == ["203.0.113.1", "203.0.113.2"], what="both instances")
                net["a"].terminate()
                fill_up(disk / "ballast")
                for number in range(100):  # more than the hub's journal and reserve can take
                    b.put(f"filler/{number}", os.urandom(50_000))
                register(1, state="failing")
                b.put("last", "1")
                net.respawn("a")
                net["a"].await_ready()
                await_key(net, "a", "last")
                wait_until(lambda: addresses() == ["203.0.113.2"], what="only the passing instance")
                assert hub.get("last") is None
                enlarge(disk)
                await_key(net, "hub", "last")
                wait_until(lambda: b.status()["links"] == 1, what="the extra link to close")
        finally:
            net["hub"].kill()
