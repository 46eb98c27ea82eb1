"""Tests that a web page of another origin cannot trigger a write."""

import json
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

import pytest

from peernode.frontends.http.routes import ROUTES

from ..access.users import add_user
from ..harness.daemons import Daemons
from ..redis.packages.installed import INSTALL_S_MAX
from .browser import browser_at
from .http_client import HttpClient


@pytest.mark.parametrize(
    ("headers", "is_allowed"),
    [
        ({}, True),
        ({"origin": "http://localhost"}, True),
        ({"origin": "https://app.example", "sec_fetch_site": "same-origin"}, True),
        ({"origin": "http://app.example", "x_forwarded_host": "App.example:80"}, True),
        ({"origin": "http://localhost:8000"}, False),
        ({"origin": "http://localhost.example"}, False),
        ({"origin": "null"}, False),
        ({"referer": "http://app.example/localhost"}, False),
        ({"sec_fetch_site": "same-site"}, False),
        ({"origin": "http://localhost", "sec_fetch_site": "cross-site"}, False),
    ],
    ids=str,
)
def test_origin_decides_on_every_write_route(
    web: HttpClient, headers: dict[str, str], is_allowed: bool
) -> None:
    """Programs and pages of the same origin reach the routes that write, and other pages get 403."""
    for route in (it for it in ROUTES if it.verb != "GET"):
        response = web.ask(route.verb, f"{route.path}?unknown", host="localhost", **headers)
        assert response.status == (400 if is_allowed else 403), route.name


def test_preflights_and_links_cannot_call_a_method(web: HttpClient) -> None:
    """No preflight is approved, and GET does not call a method."""
    for verb in ("OPTIONS", "GET"):
        response = web.ask(verb, "/v1/rpc/cache.clear", origin="http://app.example")
        assert (response.status, "access-control-allow-origin" in response.headers) == (405, False)


@pytest.fixture
def other_port(tmp_path: Path) -> Iterator[int]:
    """Serve a page whose form is encoded as valid JSON parameters of `kv.put`."""
    field = """<input name='{"key": "forged", "value": "' value='"}'>"""
    (tmp_path / "index.html").write_text(f"<form method=post enctype=text/plain>{field}</form>")
    with ThreadingHTTPServer(
        ("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)
    ) as server:
        Thread(target=server.serve_forever).start()
        yield server.server_port
        server.shutdown()


@pytest.mark.timeout(INSTALL_S_MAX + 120)
def test_browser_cannot_write_from_another_origin(web: HttpClient, daemons: Daemons, other_port: int) -> None:
    """In Chromium, another page's fetch and form are refused on an open port and with cached Basic credentials."""
    guarded = HttpClient(daemons("guarded")).start("--require-user")
    with guarded.daemon.connect() as node:
        password = add_user(node, "ann", "write --all-keyspaces", "read --status")
    with browser_at(other_port) as browser:
        browser(f"page.goto('http://ann:{password}@127.0.0.1:{guarded.port}/').then(() => null)")
        for target in (web, guarded):
            url = f"http://127.0.0.1:{target.port}/v1/rpc/kv.put"
            for port, key in ((target.port, "own"), (other_port, "forged")):
                body = json.dumps({"key": key, "value": "v"})
                options = json.dumps(
                    {"method": "POST", "mode": "no-cors", "credentials": "include", "body": body}
                )
                browser(f"page.goto('http://127.0.0.1:{port}/').then(() => null)")
                browser(f"page.evaluate(() => fetch('{url}', {options}).then(() => null, () => null))")
            submit = f"page.evaluate(() => Object.assign(document.forms[0], {{action: '{url}'}}).submit())"
            assert (
                browser(f"Promise.all([page.waitForNavigation(), {submit}]).then(([it]) => it.status())")
                == 403
            )
            with target.daemon.connect() as node:
                assert (node.get("own").value, node.get("forged")) == (b"v", None)
