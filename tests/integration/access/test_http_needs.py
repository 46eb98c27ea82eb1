"""Runs every HTTP route against a recording daemon, and compares what it touches with what it needs."""

from collections.abc import Iterator
from typing import NamedTuple

import pytest

from peernode.frontends.http.routes import ROUTES, HttpRoute

from ...e2e.access.users import add_user
from ...e2e.harness.daemons import Daemons, daemons_in
from ...e2e.harness.patched_daemon import patched
from ...e2e.http.http_client import HttpClient
from ...e2e.http.route_examples import BANK, DRAFTS, prepare_example
from .recording import RECORDING, recorded

PREFIX_GRANTS = (
    "write --keyspace default --prefix app/",
    f"write --keyspace {BANK} --prefix app/",
    f"read --keyspace {DRAFTS} --prefix app/",
    "write --locks app/",
    "write --topics app/",
)
FREE_PATHS = ("/livez", "/readyz", "/openapi.json")


class Recording(NamedTuple):
    """A recording daemon, and the Authorization headers of its users by name."""

    web: HttpClient
    tokens: dict[str, str]


@pytest.fixture(scope="module")
def recording(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Recording]:
    users = {
        "guest": (),
        "app": (*PREFIX_GRANTS, "read --status", "read --keyspace default --prefix services/app/"),
        "lister": ("read --all-keyspaces",),
    }
    with daemons_in(tmp_path_factory.mktemp("needs")) as daemons:
        web = HttpClient(daemons("a")).start("--require-user", prefix=RECORDING)
        with web.daemon.connect() as node:
            node.create_keyspace(BANK, "coordinated", voters=["a"])
            node.put("other", "v")
            for name in ("app/listed", "other"):
                node.call("lock.acquire", name=name)
            tokens = {name: f"Bearer {add_user(node, name, *grants)}" for name, grants in users.items()}
        yield Recording(web, tokens)


@pytest.mark.parametrize("route", ROUTES, ids=lambda route: route.name)
def test_route_touches_only_what_it_needs(recording: Recording, route: HttpRoute) -> None:
    """A route touches nothing for a user without grants, and otherwise only what the checked needs cover."""
    web, tokens = recording
    with web.daemon.connect() as node:
        example = prepare_example(node, route)
    with recorded(web.daemon) as record:
        status = web.ask(*example, authorization=tokens["guest"]).status
    assert (status, record.touched) == (200 if route.path in FREE_PATHS else 403, [])
    with recorded(web.daemon) as record:
        status = web.ask(
            *example, authorization=tokens["lister" if route.method == "keyspace.list" else "app"]
        ).status
    assert (status, record.uncovered) == (404 if route.method == "kv.resolve" else 200, [])
    assert record.touched or route.method in ("", "keyspace.list"), "the recording has missed an access"


def test_route_without_needs_is_refused_to_users(daemons: Daemons) -> None:
    """No grant opens a route that was added without needs."""
    added = """
from peernode.frontends.http import node_status, routes
routes.ROUTES += (routes.HttpRoute("GET", "/new", node_status.livez),)
"""
    web = HttpClient(daemons("a")).start(prefix=patched(added))
    with web.daemon.connect() as node:
        token = f"Bearer {add_user(node, 'admin', 'admin --all-keyspaces', 'admin --status')}"
    assert (web.get("/new").status, web.get("/new", authorization=token).status) == (200, 403)
