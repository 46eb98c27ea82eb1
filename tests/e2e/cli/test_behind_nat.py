"""Tests of what users see in a cluster with sites behind NAT.

A site advertises a loopback address at which nothing listens, as the nodes of `cluster up --behind-nat` do.
"""

import json
import re
from typing import Any

import pytest

from peernode.cli.commands.doctor import make_finding, merge_findings
from peernode.client.tunnel.member_addresses import addresses_of
from peernode.frontends.http.node_status import scrape_target

from ...waiting import wait_until
from ..harness.daemons import Daemon, Daemons, cut
from ..harness.patched_daemon import patched
from ..http.http_client import HttpClient

PATIENT = """
from functools import partial
from peernode.daemon import serve
from peernode.protocol.kv import writes
serve.Config = partial(serve.Config, survey_s=20.0)
writes.REPLICATION_TIMEOUT_S = 20.0
"""
"""A patch with which a node waits for a stalled member, instead of answering without it."""


def members(daemon: Daemon) -> dict[str, Any]:
    with daemon.connect() as client:
        return {it["name"]: it for it in client.members()}


def await_routes(sites: list[Daemon], relay: str) -> None:
    for site in sites:
        wait_until(
            lambda site=site: (
                sum(it["why"] == f"via {relay}" for it in members(site).values()) == len(sites) - 1
            ),
            what=f"the routes of {site.name}",
        )


def start_sites(daemons: Daemons, hub: Daemon, names: str, prefix: tuple[str, ...] = ()) -> list[Daemon]:
    """Start sites that all have the same private address."""
    return [
        daemons(it).start("--seed", hub.address, "--advertise", "127.0.1.1", prefix=prefix) for it in names
    ]


def doctor(daemons: Daemons, name: str) -> Any:
    return json.loads(daemons.command("--node", name, "doctor", "--json").stdout)


def metric(web: HttpClient, name: str) -> list[float]:
    return [
        float(it)
        for it in re.findall(rf"^peernode_{name}\b\S* (\S+)$", web.get("/metrics").body.decode(), re.M)
    ]


def test_monitoring_describes_sites_and_opens_no_link(daemons: Daemons) -> None:
    """`members`, `doctor`, the metrics and the dashboard report a working cluster, without relayed links."""
    hub = HttpClient(daemons("a")).start()
    web = HttpClient(daemons("b")).start("--seed", hub.daemon.address, "--advertise", "127.0.1.1")
    b, (c,) = web.daemon, start_sites(daemons, hub.daemon, "c")
    await_routes([b, c], "a")
    with b.connect() as client:
        client.put("k", "v")
    wait_until(lambda: doctor(daemons, "b")["healthy"], what="doctor to find no problem")

    overview = json.loads(web.get("/v1/overview").body)
    assert overview["troubles"] == json.loads(web.get("/v1/overview/others").body)["troubles"] == []
    assert (metric(web, "healthy"), len(metric(web, "sync_ahead"))) == ([1], 1)
    assert metric(hub, "relay_streams") == metric(hub, "relay_bytes_total") == [0]
    assert [(it["compared"], it["ahead"]) for it in overview["sync"]["peers"][1:]] == [(False, 0)]

    seen = members(b)
    assert [(seen[it]["via"], seen[it]["behind_nat"]) for it in "abc"] == [
        (None, False),
        (None, True),
        ("a", True),
    ]
    report = doctor(daemons, "c")
    assert report["topology"] == {"behind_nat": ["b", "c"], "relays": ["a"]}
    assert [it["text"] for it in report["findings"] if it["check"] == "topology"] == [
        "paths between b, c depend on one machine, that of a"
    ]

    with b.connect() as client:
        wait_until(lambda: client.sync_status()["in_sync"], what="the sites to be in sync")
    assert metric(hub, "relay_streams") >= [1]
    assert metric(hub, "relay_bytes_total") > [0]


@pytest.mark.long(except_for=["sync.keys"])
@pytest.mark.parametrize("request_name", ["sync.keys", "txn.status", "keyspace.create", "ticket.create"])
def test_requests_include_sites_without_a_link(daemons: Daemons, request_name: str) -> None:
    """A request that concerns all members gives the right answer on a site that has no link to another."""
    a = daemons("a").start("--tag", "role=hub")
    (b,), (c,) = start_sites(daemons, a, "b", patched(PATIENT)), start_sites(daemons, a, "c")
    await_routes([b, c], "a")
    with b.connect() as client, c.connect() as other:
        match request_name:
            case "sync.keys":
                client.put("k", "v")
                wait_until(lambda: other.get("k"), what="the write")
                wait_until(lambda: client.call("sync.keys")["items"][0]["state"] == "synced", what="the key")
            case "txn.status":
                other.call("keyspace.create", name="bank", policy="coordinated", voters=["c"])
                result = daemons.command("--node", "c", "txn", "--keyspace", "bank", "--set", "k=v", "--json")
                assert result.returncode == 0, result.stderr
                status = client.transaction_status(json.loads(result.stdout)["txid"])
                assert [(it["name"], it["state"]) for it in status["participants"]] == [("c", "committed")]
            case "keyspace.create":
                created = client.call("keyspace.create", name="big", shards=1, replicas=1, on="role=hub")
                assert created["unconfirmed"] == []
            case "ticket.create":
                for is_client in (False, True):
                    assert client.call("ticket.create", client=is_client)["addresses"][0] == a.address
                assert addresses_of(client.members())[0] == a.address


@pytest.mark.long
def test_health_reports_a_link_that_a_relay_has_replaced(daemons: Daemons) -> None:
    """A direct link that breaks is a problem although a relay carries its traffic."""
    a = daemons("a").start()
    b, c = daemons("b"), daemons("c")
    for daemon in (b, c):
        cut(daemon)
    b.start("--seed", a.address)
    c.start("--seed", a.address, "--advertise", "127.0.1.1")
    daemons.await_links()
    wait_until(lambda: members(b).get("c", {}).get("why") == "linked", what="the link")
    cut(b, c)
    cut(c, b)
    with b.connect() as client:
        expected = ["the direct link between b and c has broken: a relays between them"]
        wait_until(lambda: client.health()["reasons"] == expected, what="the report")


def test_doctor_names_the_hub_that_does_not_relay(daemons: Daemons) -> None:
    """Sites without a relay cause one problem, which names the option and asks for no open port."""
    start_sites(daemons, daemons("a").start("--no-relay"), "bc")
    expected = ["b, c cannot all reach each other, and no member can relay: --no-relay is set on a"]
    wait_until(
        lambda: [it["text"] for it in doctor(daemons, "a")["findings"]] == expected, what="the finding"
    )


NO_PATHS = {"relays": {}, "no_relay": False, "dial_failures": {}, "aliases": {}}
"""The fields of a probe report that have nothing to say."""


@pytest.mark.fast
def test_doctor_says_why_there_is_no_relay() -> None:
    """Sites with one private address get no advice about ports."""

    def row(name: str) -> Any:
        is_site = name in ("b", "c")
        member = {"name": name, "id": name, "state": "alive", "version": "1.0.0", "aliases": []}
        member["address"] = "192.168.1.10:7755" if is_site else "203.0.113.1:7755"
        member["behind_nat"] = is_site
        dials = {"a": "", **dict.fromkeys("bc", "an address of this node" if is_site else "no answer")}
        dials.pop(name, None)
        concerns = [make_finding("members", it, "suspect", "") for it in "bc" if is_site and it != name]
        return member, NO_PATHS | {"concerns": concerns, "dials": dials, "is_here": True, "hosts": []}

    found = merge_findings([row(it) for it in ("a", "b", "c", *map(str, range(62)))])
    assert [it["mend"] for it in found if it["level"] == "problem"] == ["connect them with a VPN"]


@pytest.mark.fast
@pytest.mark.parametrize(
    ("tag", "target"), [(":7750", None), ("127.0.0.1:7750", None), ("site.example:80", "site.example:80")]
)
def test_private_address_is_no_scrape_target(tag: str, target: str | None) -> None:
    """A site does not list its own HTTP port as that of another site with the same private address."""
    assert scrape_target(tag, "192.168.1.10:7755", "192.168.1.10:7755", is_hidden=True) == target


@pytest.mark.fast
@pytest.mark.parametrize(
    ("is_here", "aliases", "level", "option"),
    [
        (False, [], "warning", "--seed"),
        (True, ["203.0.113.1:7755"], "warning", "--advertise 203.0.113.1:7755"),
        (True, [], "problem", "firewall"),
    ],
)
def test_doctor_blames_no_firewall_for_a_mapped_address(
    is_here: bool, aliases: list[str], level: str, option: str
) -> None:
    """One member cannot dial a hub that another can. That is a firewall only if the hub's address is not mapped."""

    def row(name: str, **dials: str) -> Any:
        member = {"name": name, "id": name, "state": "alive", "version": "0.5.0", "address": f"{name}:7755"}
        report = {"concerns": [], "dials": dials, "is_here": is_here, "hosts": []}
        report["dial_failures"] = {peer: "other" for peer, error in dials.items() if error}
        return member | {"aliases": aliases, "behind_nat": False}, NO_PATHS | report

    (found,) = merge_findings([row("hub"), row("a", hub=""), row("b", hub="no answer")])
    assert (found["level"], option in found["mend"]) == (level, True)


@pytest.mark.fast
@pytest.mark.parametrize(
    ("kinds", "level", "advice"),
    [
        (("handshake_timeout", "handshake_timeout"), "warning", "busy"),
        (("", "handshake_timeout"), "warning", "busy"),
        (("handshake_timeout", "other"), "warning", "--seed"),
        (("other", "other"), "problem", "--advertise"),
    ],
)
def test_doctor_keeps_the_forwarded_address_of_a_busy_hub(
    kinds: tuple[str, str], level: str, advice: str
) -> None:
    """A late handshake shows that the address works. With its private address, the hub would lose its sites."""

    def row(name: str, kind: str = "") -> Any:
        member = {"name": name, "id": name, "state": "alive", "version": "0.5.0", "address": f"{name}:7755"}
        dials = {"dials": {} if name == "hub" else {"hub": kind}, "dial_failures": {"hub": kind}}
        return member | {"aliases": [], "behind_nat": False}, NO_PATHS | {
            "concerns": [],
            "is_here": False,
            "hosts": ["192.168.1.10"],
            **dials,
        }

    (found,) = merge_findings([row("hub"), row("a", kinds[0]), row("b", kinds[1])])
    assert (found["level"], advice in found["mend"]) == (level, True)
