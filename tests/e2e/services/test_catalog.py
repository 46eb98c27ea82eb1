"""Tests of the catalog, through the clients, the CLI, HTTP and a real Prometheus."""

import json
import os
import subprocess
from contextlib import closing, suppress
from pathlib import Path

import anyio
import pytest

import peernode
from peernode.client import Client, NotAllowed, PeernodeError
from peernode.protocol.limits import SCAN_ITEMS_MAX

from ...waiting import DEADLINE_S, wait_until
from ..access.users import add_user
from ..dns.name_server import NameServer
from ..harness.daemons import Daemons, cut, environment
from ..harness.old_releases import ROOT
from ..http.http_client import HttpClient
from ..redis.servers import require_program

NOT_INSTANCES = (
    *(b"", b"v7", b"\xff", b"[]", b'"port"', b'["port"]', b"80", b"{}", b"[" * 2000, b'{"port": true}'),
    *(b'{"port": 65536}', b'{"port": 80, "weight": 0}', b'{"port": 80, "state": []}'),
    *(b'{"port": 80, "address": "a b"}', b'{"port": 80, "address": 5}', b'{"port": 80, "reason": "\\ud800"}'),
)


def add(node: Client, key: str, **fields: object) -> None:
    node.call("kv.put", key=f"services/{key}", value=json.dumps(fields), **{"while": "node"})


def test_other_keys_are_skipped_and_pages_are_joined(daemons: Daemons) -> None:
    """Every frontend lists the same instances, also behind more than a page of other keys."""
    web = HttpClient(daemons("a")).start()

    async def listed_async() -> object:
        async with peernode.connect(web.daemon.directory / "sock") as client:
            return await client.catalog()

    with web.daemon.connect() as node:
        node.put_many((f"services/web/{it}", '{"port": 80}') for it in range(SCAN_ITEMS_MAX + 1))
        for index, value in enumerate(NOT_INSTANCES):
            node.call("kv.put", key=f"services/web/bad{index}", value=value, **{"while": "node"})
        for key in ("web", "web/", "Web/1", "a_b/1"):
            add(node, key, port=80)
        add(node, "web/z", port=80, later="ignored")
        add(node, "web-2/z", port=81, address="::1", state="failing", reason="HTTP status 503")
        instances = node.catalog()
        assert [tuple(it.values()) for it in instances] == [
            ("web-2", "z", "a", "::1", 81, 1, "failing", "HTTP status 503", True),
            ("web", "z", "a", "127.0.0.1", 80, 1, "passing", "", True),
        ]
        assert node.catalog("WEB") == web.get("/v1/catalog?service=web").json == instances[1:]
    assert anyio.run(listed_async) == instances
    assert json.loads(daemons.command("catalog", "--json").stdout) == instances[::-1]
    assert daemons.command("catalog", "web-2").stdout.split("\n")[1].endswith("failing  HTTP status 503")
    assert web.get("/v1/catalog?service=a/b").status == 400


def test_an_http_client_is_listed_while_it_renews(daemons: Daemons) -> None:
    """A key with a TTL is an instance in the catalog and in DNS until it expires, or its node is forgotten."""
    web = HttpClient(daemons("a")).start()
    with closing(NameServer(daemons("b"), "--seed", web.daemon.address)) as other:
        assert web.ask("PUT", "/v1/kv/services/web/1?ttl=1h", b'{"port": 80}').status == 200
        other.await_records("web.service", ["127.0.0.1"])
        assert web.rpc("kv.touch", key="services/web/1", ttl_ms=7_200_000).status == 200
        (instance,) = web.get("/v1/catalog").json
        assert (instance["member"], instance["port"], instance["state"]) == ("a", 80, "passing")
        assert other.client.catalog() == [instance]
        web.rpc("kv.touch", key="services/web/1", ttl_ms=1)
        other.await_records("web.service", "NXDOMAIN")
        assert web.get("/v1/catalog").json == []

        web.ask("PUT", "/v1/kv/services/web/2?ttl=1h", b'{"port": 80}')
        wait_until(other.client.catalog)
        web.daemon.terminate()
        wait_until(lambda: other.daemon.state_of("a") == "left")
        assert daemons.command("forget", "a", "--node", "b").returncode == 0
        wait_until(lambda: other.client.catalog() == [])


def test_a_grant_covers_one_service(daemons: Daemons) -> None:
    """A user who may read one service's prefix can list that service, and no other."""
    a = daemons("a").start()
    with a.connect() as owner:
        add(owner, "web/1", port=80)
        password = add_user(owner, "ann", "read --keyspace default --prefix services/web/")
    with Client(a.directory / "sock", timeout_s=DEADLINE_S, password=password) as user:
        assert len(user.catalog("Web")) == 1
        for name in (None, "web-2", "web/"):
            with pytest.raises(NotAllowed):
                user.catalog(name)


def test_silent_and_dead_members_are_hidden_and_a_filling_node_refuses(daemons: Daemons) -> None:
    """The catalog hides what a listing hides, and never answers from a store that is incomplete."""
    a, b = daemons.start("ab", may_be_cut=True)
    with a.connect() as on_a, b.connect() as on_b:
        add(on_a, "web/1", port=80)
        on_a.call("kv.put", key="services/web/2", value='{"port": 81}', silence_ms=1000, **{"while": "node"})
        wait_until(lambda: [it["member"] for it in on_b.catalog()] == ["a", "a"])
        cut(a, b)
        cut(b, a)
        wait_until(lambda: [it["port"] for it in on_b.catalog()] == [80])
        cut(a)
        cut(b)
        wait_until(lambda: len(on_b.catalog()) == 2)
        a.kill()
        wait_until(lambda: on_b.catalog() == [])
    b.kill()
    for file in b.directory.glob("store.sqlite*"):
        file.unlink()
    b.launch()
    wait_until(lambda: "node.not_ready" in b.log.read_text())
    with b.connect() as on_b, pytest.raises(PeernodeError) as refusal:
        on_b.catalog()
    assert refusal.value.code == "unavailable"


def test_prometheus_scrapes_each_instance_once(daemons: Daemons, tmp_path: Path) -> None:
    """A real Prometheus discovers and scrapes an instance that is registered twice."""
    web = HttpClient(daemons("a")).start()
    with web.daemon.connect() as node:
        add(node, "web/1", port=web.port)
        add(node, "web/2", port=web.port, state="draining")
    (group,) = web.get("/v1/sd/prometheus/services").json
    assert group["labels"]["__meta_peernode_state"] == "passing"
    source = {"url": f"http://127.0.0.1:{web.port}/v1/sd/prometheus/services?service=web"}
    job = {"job_name": "web", "scrape_interval": "300ms", "http_sd_configs": [source]}
    (tmp_path / "prometheus.yml").write_text(json.dumps({"scrape_configs": [job]}))
    api = HttpClient(web.daemon)

    def series_up() -> object:
        with suppress(ConnectionError):
            response = api.get("/api/v1/query?query=up==1")
            return response.status == 200 and [it["metric"] for it in response.json["data"]["result"]]

    command = [require_program("prometheus", "prometheus"), f"--web.listen-address=127.0.0.1:{api.port}"]
    command += [f"--config.file={tmp_path}/prometheus.yml", f"--storage.tsdb.path={tmp_path}/series"]
    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as server:
        try:
            (labels,) = wait_until(series_up)
        finally:
            server.kill()
    assert (labels["service"], labels["node"], labels["instance"]) == ("web", "a", f"127.0.0.1:{web.port}")


def test_the_registry_recipe_brackets_ipv6_addresses(daemons: Daemons, tmp_path: Path) -> None:
    """The recipe's script writes each kind of address so that its port is unambiguous."""
    with daemons("a").start().connect() as node:
        for port, address in enumerate(("::1", "127.0.0.1", "localhost"), 80):
            add(node, f"web/{port}", port=port, address=address)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as proxy:
        (tmp_path / "haproxy.pid").write_text(str(proxy.pid))
        env = {**environment(daemons.home), "PATH": f"{ROOT}/bin:{os.environ['PATH']}"}
        subprocess.run([ROOT / "docs/recipes/registry/write-config", tmp_path], env=env, check=True)
    _, *servers = (tmp_path / "backends.cfg").read_text().splitlines()
    assert [it.split()[-1] for it in servers] == ["[::1]:80", "127.0.0.1:81", "localhost:82"]
