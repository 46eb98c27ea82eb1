"""Tests of the data behind the dashboard: it is bounded, rests on reports, and stays within the caller's grants."""

import json
from collections.abc import Iterator

import pytest

from peernode.limits import DASHBOARD_ROWS_MAX, DASHBOARD_SCANS_MAX

from ...waiting import wait_until
from ..bridges.malformed_reports import OLD_REPORTS
from ..harness.daemons import Daemons, cut, daemons_in
from ..http.http_client import HttpClient
from .users import add_user

OVERVIEWS = ("/v1/overview", "/v1/overview/others", "/v1/overview/clients")


@pytest.fixture(scope="module")
def web(tmp_path_factory: pytest.TempPathFactory) -> Iterator[HttpClient]:
    with daemons_in(tmp_path_factory.mktemp("dashboard")) as daemons:
        yield HttpClient(daemons("a")).start()


def test_overviews_name_nothing_outside_the_grants(web: HttpClient) -> None:
    """Keyspaces, locks, services, bridges, their problems and logins are shown only to users who may read them."""
    ephemeral = {"while": "connection"}
    with web.daemon.connect() as node, web.daemon.connect() as other:
        node.create_keyspace("secret-shards", shards=2, replicas=1)
        wait_until(lambda: node.keyspace("secret-shards")["placement"]["state"] == "ok")
        for name in ("app/one", "secret"):
            node.call("lock.acquire", name=name, ttl_ms=3_600_000)
            node.call("kv.put", key=name, value="v", **ephemeral)
        report = json.dumps(
            {"node": "a", "place": "/srv", "keyspace": "secret-files", **OLD_REPORTS["files"]}
        )
        for key, value in {"files/a/1": report, "files/a/2": '{"node": 1}', "files/a/3": b"\xff"}.items():
            node.call("kv.put", key=key, value=value, keyspace="bridges", **ephemeral)
        node.call("bridge.heartbeat", name="files /srv", pid=1, problems=["cannot read secret.txt"])
        other.call("auth.login", password=add_user(node, "secret-agent"))
        grants = (
            "read --status",
            "read --keyspace default --prefix app/",
            "read --locks app/",
            "read --locks app/o",
        )
        token = f"Bearer {add_user(node, 'app', *grants)}"

        for path in OVERVIEWS:
            wait_until(lambda it=path: b"secret" in web.get(it).body)
            response = web.get(path, authorization=token)
            assert response.status == 200
            assert "secret" not in response.body.decode()
        limited, whole = response.json, web.get("/v1/overview/clients").json
    assert [it["name"] for it in limited["locks"]["items"]] == ["app/one"]
    assert [(it["key"], it["node"]) for it in limited["services"]["items"]] == [("app/one", "a")]
    assert ([it["user"] for it in limited["logins"]["items"]], limited["bridges"]) == (["app"], None)
    assert [len(whole[it]["items"]) for it in ("locks", "services", "bridges")] == [2, 2, 1]
    assert "secret-agent" in [it["user"] for it in whole["logins"]["items"]]
    for target in ("prefixes", "prefixes?prefix=ap", "key?key=secret"):
        assert web.get(f"/v1/overview/{target}", authorization=token).status == 403


def test_prefixes_skip_subtrees_and_bound_flat_ranges(web: HttpClient) -> None:
    """One page passes over a subtree that is larger than its budget, and stops within as many leaves."""
    leaves = [f"big/{it:05}" for it in range(DASHBOARD_ROWS_MAX * DASHBOARD_SCANS_MAX)]
    with web.daemon.connect() as node:
        node.put_many(
            ((it, "") for it in (*leaves, "big/y:80", "big/z/1", "c", "d:1", b"\xff/\xff")), keyspace="tree"
        )
    target = "/v1/overview/prefixes?keyspace=tree"
    top = [{"prefix": "big/"}, {"prefix": "d:"}, {"prefix_b64": "/y8="}]
    assert web.get(target).json == {"items": top, "next": None}
    first = web.get(f"{target}&prefix=big/").json
    second = web.get(f"{target}&prefix=big/&after={first['next']}").json
    assert (first["items"], second) == ([], {"items": [{"prefix": "big/z/"}], "next": None})


def test_large_collection_has_members_but_no_version(web: HttpClient) -> None:
    """A collection that is too large to compare is shown in part, without a version that could guard a write."""
    with web.daemon.connect() as node:
        node.call(
            "kv.put_members", key="large", type="set", members=[{"name": f"{it:500}"} for it in range(600)]
        )
    item = web.get("/v1/overview/key?key=large").json
    assert (item["type"], item["version"], len(item["members"])) == ("set", None, DASHBOARD_ROWS_MAX)


def test_links_between_other_members_are_reported(daemons: Daemons) -> None:
    """A node shows the link between two other members only while that link carries data."""
    b, c = daemons.start("bc", may_be_cut=True)
    web = HttpClient(daemons("a")).start("--seed", b.address)

    def links() -> set[str]:
        reports = web.get("/v1/overview/others").json["reports"]
        names = {it["id"]: it["name"] for it in reports}
        return {it["name"] + names.get(peer, "?") for it in reports for peer in it["links"]}

    wait_until(lambda: links() == {"ab", "ba", "ac", "ca", "bc", "cb"})
    cut(b, c)
    cut(c, b)
    wait_until(lambda: links() == {"ab", "ba", "ac", "ca"})
