"""A leaf applies its grants to the socket, Redis and HTTP alike, and claims no more than it knows."""

import json
import signal
from collections.abc import Iterator
from typing import NamedTuple

import pytest

from peernode.client import NotAllowed, PeernodeError
from peernode.text.grants import grant_warning

from ...waiting import wait_until
from ..access.users import grant_params
from ..harness.daemons import Daemon, Daemons, daemons_in
from ..harness.leaves import add_leaf, invite_leaf
from ..harness.ordering import await_in_sync
from ..http.http_client import HttpClient
from ..redis.resp import RespClient
from ..redis.servers import free_port

GRANTS = (
    "read --keyspace default --prefix prices/",
    "write --keyspace default --prefix shop/",
    "write --keyspace sales",
    "read --keyspace redis --prefix prices/",
    "write --keyspace redis --prefix shop/",
)


class Site(NamedTuple):
    daemons: Daemons
    hub: Daemon
    leaf: Daemon
    web: HttpClient
    redis_port: int


def start_site(daemons: Daemons) -> Site:
    hub, web, port = daemons("hub").start(), HttpClient(daemons("shop")), free_port()
    ticket = invite_leaf(hub, "shop")
    with hub.connect() as owner:
        for grant in GRANTS:
            owner.call("user.grant", name="shop", **grant_params(grant))
        for keyspace in ("default", "redis"):
            owner.put_many({"prices/tea": "3", "secret/key": "hidden"}, keyspace=keyspace)
    web.start("--leaf", "--ticket", ticket, "--redis", f"127.0.0.1:{port}")
    with web.daemon.connect() as node:
        wait_until(lambda: node.sync_status()["in_sync"], what="the first comparison")
    return Site(daemons, hub, web.daemon, web, port)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with daemons_in(tmp_path_factory.mktemp("site")) as daemons:
        yield start_site(daemons)


@pytest.mark.parametrize(
    ("method", "params", "grant"),
    [
        ("kv.get", {"key": "secret/key"}, "read --keyspace default --prefix secret/"),
        ("kv.get", {"key": "prices"}, "read --keyspace default --prefix PREFIX"),
        ("kv.mget", {"keys": ["prices/tea", "secret/key"]}, "read --keyspace default --prefix secret/"),
        ("kv.incr", {"key": "a/n", "keyspace": "other"}, "write --keyspace other --prefix a/"),
        ("kv.scan", {"keyspace": "other"}, "read --keyspace other"),
        ("kv.watch", {"prefix": "secret/"}, "read --keyspace default --prefix secret/"),
    ],
)
def test_a_request_outside_the_grants_names_the_grant(
    site: Site, method: str, params: dict, grant: str
) -> None:
    """It is never answered with "not found" or an empty list."""
    with site.leaf.connect() as node, pytest.raises(NotAllowed) as refusal:
        node.call(method, **params)
    assert refusal.value.hint == f"peernode user grant shop {grant}  {grant_warning(grant.split()[0])}"


@pytest.mark.parametrize(
    ("method", "params"),
    [
        ("ticket.create", {}),
        ("cluster.join", {"seeds": ["127.0.0.1:1"]}),
        ("kv.put", {"key": "shop/a", "value": "v", "acks": 1}),
        ("kv.put", {"key": "shop/a", "value": "v", "while": "connection"}),
        ("keyspace.create", {"name": "sales", "policy": "manual"}),
        ("leaf.list", {}),
    ],
)
def test_what_only_a_member_can_do_is_refused(site: Site, method: str, params: dict) -> None:
    """The error says that the node is a leaf."""
    with site.leaf.connect() as node, pytest.raises(NotAllowed, match="leaf"):
        node.call(method, **params)


def test_local_keys_and_wider_listings_need_no_grant(site: Site) -> None:
    """Local keys are never called synced, and a backup says that it has only a part of the cluster's data."""
    with site.leaf.connect() as node:
        node.create_keyspace("local/notes", "manual")
        node.put("k", "v", keyspace="local/notes")
        node.call("kv.put", key="services/web/1", value="v", **{"while": "connection"})
        node.call("lock.acquire", name="job")
        node.publish("news", "")
        assert {it.key for it in node.scan("")} >= {b"prices/tea", b"services/web/1"}
        assert node.call("sync.keys", keyspace="local/notes")["items"][0]["state"] == "not synced"
    backup = site.daemons.command("backup", "-", "--node", "shop")
    assert (backup.returncode, "this node is a leaf" in backup.stderr) == (0, True)
    assert ("prices/tea" in backup.stdout, "secret/key" in backup.stdout) == (True, False)


def test_redis_applies_the_same_rules(site: Site) -> None:
    """That includes the fast paths for pipelines, transactions, and scripts, which are rolled back."""
    script = "redis.call('set', 'shop/b', 1) redis.call('set', 'prices/tea', 0)"
    with RespClient(site.redis_port) as client:
        assert client.ask(("GET", "prices/tea"), ("SET", "shop/a", 1)) == [b"$1\r\n3\r\n", b"+OK\r\n"]
        for request in (("GET", "secret/key"), ("SET", "prices/tea", 0), ("FLUSHDB",), ("EVAL", script, 0)):
            for reply in client.ask(*[request] * 10):
                assert reply.startswith(b"-NOPERM") and b"lacks the grant" in reply
        *_, executed = client.ask(("MULTI",), ("SET", "shop/b", 1), ("SET", "other", 1), ("EXEC",))
        assert executed.startswith(b"-EXECABORT")
        assert client("MGET", "shop/b", "prices/tea") == b"*2\r\n$-1\r\n$1\r\n3\r\n"
        assert b"prices/tea" in client("KEYS", "*")
        assert b"psubscribe" in client("PSUBSCRIBE", "*")


def test_http_applies_the_same_rules(site: Site) -> None:
    """A precondition is not evaluated for a key outside the grants."""
    assert site.web.get("/v1/kv/prices/tea").body == b"3"
    assert site.web.get("/v1/kv/secret/key").status == 403
    refused = site.web.ask("PUT", "/v1/kv/prices/tea", b"0", if_none_match="*")
    assert (refused.status, b"may only read" in refused.body) == (403, True)
    for path in ("/readyz", "/metrics", "/v1/overview", "/v1/overview/clients", "/v1/overview/leaves"):
        assert site.web.get(path).status == 200


def test_no_claim_survives_the_loss_of_the_member(daemons: Daemons) -> None:
    """A leaf that is cut off stays ready, and may stop only while a member confirms its uploads."""
    site = start_site(daemons)
    with site.leaf.connect() as node:

        def claims() -> tuple[bool, bool, bool, str]:
            state = node.call("sync.keys", keyspace="sales")["items"][0]["state"]
            in_sync, may_stop = node.sync_status()["in_sync"], node.call("node.ok_to_stop")["ok"]
            return node.health()["healthy"], in_sync, may_stop, state

        node.put("1", "tea", keyspace="sales")
        wait_until(lambda: claims() == (True, True, True, "synced"), what="the upload")
        site.hub.kill()
        wait_until(lambda: node.status()["state"] == "isolated")
        assert claims() == (False, False, False, "synced")
        node.put("1", "coffee", keyspace="sales")
        assert claims() == (False, False, False, "not synced")
        with pytest.raises(NotAllowed):
            node.call("cluster.leave")
        assert (site.web.get("/readyz").status, "cut off" in node.members()[0]["why"]) == (200, True)
        assert daemons.command("doctor", "--node", "shop").returncode == 8
        assert daemons.command("members", "--away", "1ms", "--node", "shop").returncode == 8
        site.hub.start()
        wait_until(lambda: claims() == (True, True, True, "synced"), what="the second upload")


def test_a_range_is_unavailable_until_it_is_filled(daemons: Daemons) -> None:
    """While a new grant is filled, a key that exists is never reported as absent."""
    site = start_site(daemons)
    with site.hub.connect() as owner, site.leaf.connect() as node:
        owner.put_many(((f"{it:05}", "v" * 1000) for it in range(20_000)), keyspace="stock")
        owner.call("user.grant", name="shop", **grant_params("read --keyspace stock"))

        def outcome() -> str:
            try:
                return "found" if node.get("19999", keyspace="stock") else "absent"
            except PeernodeError as error:
                return error.code

        while (first := outcome()) == "not_allowed":
            pass
        site.hub.process.send_signal(signal.SIGSTOP)
        assert (first, outcome(), site.web.get("/readyz").status) == ("unavailable", "unavailable", 503)
        assert site.web.get("/v1/kv?keyspace=stock").status == 503
        assert (
            json.loads(daemons.command("status", "--json", "--node", "shop").stdout)["completeness"]
            == "filling"
        )
        site.hub.process.send_signal(signal.SIGCONT)
        assert wait_until(lambda: (result := outcome()) != "unavailable" and result) == "found"


def test_a_leaf_confirms_a_keyspace_that_exists(daemons: Daemons) -> None:
    """An application at a site may repeat the creation of a keyspace that its leaf holds, and of no other."""
    hub = daemons("hub").start()
    with hub.connect() as owner:
        for name in ("docs", "secrets"):
            owner.create_keyspace(name, "manual")
    await_in_sync(leaf := add_leaf(daemons, hub, "shop", "write docs shop/"))
    with leaf.connect() as site:
        assert site.create_keyspace("docs", "manual")["created"] is False
        for name, policy in (("docs", "fww"), ("secrets", "manual"), ("new", "manual")):
            with pytest.raises(NotAllowed):
                site.create_keyspace(name, policy)
