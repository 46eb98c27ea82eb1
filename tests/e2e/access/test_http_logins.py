"""Tests of logins on the HTTP port, of what a user can see there, and of the end of a login."""

import json
import socket
from base64 import b64encode
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlencode

import pytest

from peernode.client import Client
from peernode.frontends.http.routes import KEY, ROUTES, RPC_METHODS

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemons, daemons_in
from ..http.http_client import HttpClient
from .users import add_user, grant_params

READ_APP = "read --keyspace default --prefix app/"


@pytest.fixture(scope="module")
def webs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[HttpClient, HttpClient]]:
    """Yield a node with --require-user, and the only node of another cluster, whose port is open."""
    with daemons_in(tmp_path_factory.mktemp("logins")) as daemons:
        yield HttpClient(daemons("a")).start("--require-user"), HttpClient(daemons("b", "open")).start()


@pytest.fixture
def web(webs: tuple[HttpClient, HttpClient]) -> HttpClient:
    return webs[0]


@pytest.fixture
def owner(web: HttpClient) -> Iterator[Client]:
    with web.daemon.connect() as node:
        yield node


def basic(name: str, password: str) -> str:
    return "Basic " + b64encode(f"{name}:{password}".encode()).decode()


def whoami(web: HttpClient, authorization: str) -> object:
    response = web.ask("POST", "/v1/rpc/auth.whoami", authorization=authorization)
    return response.json["user"] if response.status == 200 else response.status


def await_log_line(web: HttpClient, *words: str) -> None:
    wait_until(
        lambda: any(all(it in line for it in words) for line in web.daemon.log.read_text().splitlines())
    )


def read_to_end(sock: socket.socket) -> bytes:
    with sock.makefile("rb") as file:
        return file.read()


def test_only_probes_are_served_without_a_login(web: HttpClient) -> None:
    """With --require-user, every other route responds with 401 and offers both schemes."""
    for route in ROUTES:
        assert web.ask(route.verb, route.path).status == (200 if route.is_probe else 401), route.name
    challenges = 'Basic realm="peernode", charset="UTF-8", Bearer realm="peernode"'
    assert web.get("/").headers["www-authenticate"] == challenges
    assert (
        web.get("/", authorization="Bearer x").headers["www-authenticate"]
        == f'{challenges}, error="invalid_token"'
    )
    await_log_line(web, "audit.login_failed", "http", "127.0.0.1", "no_password")


def test_failed_login_never_becomes_default(webs: tuple[HttpClient, HttpClient]) -> None:
    """A wrong, misplaced or revoked password gets 401, also on an open port, and never appears in the log."""
    chosen = "a chosen password: it has ä, blanks and a colon"
    for web, anonymous in zip(webs, (401, "default"), strict=True):
        with web.daemon.connect() as node:
            password = add_user(node, "ann")
            node.call("user.password", name="ann", password=chosen)
            valid = [f"Bearer {password}", f"bEARER  {password}", basic("", password), basic("ann", chosen)]
            wrong = [f"Bearer {password}x", f'Bearer "{password}"', password, f"Basic {password}"]
            wrong += [basic("bob", password), basic("ann", "x"), basic("ann", ""), basic(password, "")]
            assert [whoami(web, it) for it in valid + wrong] == ["ann"] * len(valid) + [401] * len(wrong)
            assert {whoami(web, it) for it in ("", "Bearer x", basic("proxy", "x"))} == {anonymous}
            node.call("user.remove", name="ann")
        assert {whoami(web, it) for it in valid} == {401}
        assert password not in web.daemon.log.read_text()


def test_shared_token_works_beside_users_and_failures_are_audited(daemons: Daemons, tmp_path: Path) -> None:
    """The token is valid with any user name, and each 401 is counted and is logged at any log level."""
    (tmp_path / "token").write_text("shared")
    web = HttpClient(daemons("a")).start("--http-token-file", str(tmp_path / "token"), "--log-level", "error")
    with web.daemon.connect() as node:
        password = add_user(node, "ann")
    sent = [basic("ann", "shared"), basic("ann", password), "", "Bearer mistyped", "Basic \xff"]
    assert [whoami(web, it) for it in sent] == ["default", "ann", 401, 401, 401]
    metrics = web.get("/metrics", authorization="Bearer shared").body.decode()
    for why, count in (("no_password", 1), ("wrong_password", 2)):
        await_log_line(web, "audit.login_failed", "http", "127.0.0.1", why)
        assert f'access_refused_total{{frontend="http",why="{why}"}} {count}' in metrics
    assert "mistyped" not in web.daemon.log.read_text()


def test_login_is_unavailable_before_the_users_are_known(daemons: Daemons, tmp_path: Path) -> None:
    """A node that has not synchronized with its cluster responds with 503, because the password may be right."""
    secret = str(tmp_path / "secret")
    assert daemons.command("secret", "create", secret, "--new-key", str(tmp_path / "key")).returncode == 0
    web = HttpClient(daemons("a"))
    web.daemon.launch(*web.options, "--secret-file", secret, "--expect", "2", "--require-user")

    def asks_for_login() -> bool:
        with suppress(ConnectionError):
            return whoami(web, "") == 401
        return False

    wait_until(asks_for_login)
    assert whoami(web, "Bearer pnp1unknown") == 503


def test_each_request_of_a_connection_has_its_own_user(web: HttpClient, owner: Client) -> None:
    """A proxy can mix users on one connection, and none of them is served another's cached response."""
    owner.put("app/cached", "v")
    reader, other = (f"Bearer {it}" for it in (add_user(owner, "first", READ_APP), add_user(owner, "second")))
    etag = web.get("/v1/kv/app/cached", authorization=reader).headers["etag"]
    assert web.get("/v1/kv/app/cached", authorization=other, if_none_match=etag).status == 403
    with closing(HTTPConnection("127.0.0.1", web.port, timeout=DEADLINE_S)) as connection:
        for authorization, status in ((reader, 200), (reader, 200), (other, 403), (reader, 200), ("", 401)):
            connection.request(
                "POST", "/v1/rpc/kv.get", '{"key": "app/cached"}', {"authorization": authorization}
            )
            with connection.getresponse() as response:
                assert (response.status, "value" in json.load(response)) == (status, status == 200)
                assert response.headers["cache-control"] == ("no-store" if authorization else "no-cache")


def test_status_token_scrapes_but_cannot_write(web: HttpClient, owner: Client) -> None:
    """A user with `read --status` gets metrics and targets. A write is refused with the grant that it lacks."""
    token = f"Bearer {add_user(owner, 'prometheus', 'read --status')}"
    fence = owner.call("lock.acquire", name="held")["fence"]
    assert b"peernode_keys" in web.get("/metrics", authorization=token).body
    assert web.get("/v1/sd/prometheus", authorization=token).json
    for target in ("/v1/kv/held?keyspace=locks", f"/v1/locks/held?fence={fence}"):
        assert web.ask("DELETE", target, authorization=token).status == 403
    refused = web.ask("PUT", "/v1/kv/k", b"v", authorization=token)
    assert (refused.status, owner.get("k")) == (403, None)
    assert refused.json["hint"] == "peernode user grant prometheus write --keyspace default --prefix PREFIX"
    assert "insufficient_scope" in refused.headers["www-authenticate"]
    await_log_line(web, "audit.denied", "prometheus", "http", "kv.put")


@pytest.mark.parametrize(
    "grants", [[READ_APP], [READ_APP, "read --status"]], ids=["prefix", "prefix and status"]
)
def test_reader_of_a_prefix_learns_no_other_key(web: HttpClient, owner: Client, grants: list[str]) -> None:
    """No route or method reveals another key's name or value, and a refusal does not tell whether a key exists."""
    token = f"Bearer {add_user(owner, f'reader{len(grants)}', *grants)}"
    for key in ("a-classified", "app0classified", "known"):
        owner.put(key, "classified")
    owner.put("app/k", "v")
    owner.call("lock.acquire", name=f"classified{len(grants)}")
    ranges = [{}, {"prefix": "app"}, {"prefix": "app/", "after": "a"}, {"prefix": "app/", "after": "app/z"}]
    seen = []
    for params in [*ranges, {"key": "known"}, {"keys": ["app/k", "known"]}, {"name": "default"}]:
        seen += [
            web.ask("POST", f"/v1/rpc/{it}", json.dumps(params), authorization=token) for it in RPC_METHODS
        ]
    for route in ROUTES:
        for query in map(urlencode, ranges if "prefix" in route.query else [{}]):
            seen.append(
                web.ask(route.verb, f"{route.path.replace(KEY, 'known')}?{query}", authorization=token)
            )
    assert any(it.status == 200 and b"app/k" in it.body for it in seen)
    assert [it.body for it in seen if b"classified" in it.body] == []

    def refusals() -> list[tuple[int, bytes]]:
        responses = (
            web.ask(verb, "/v1/kv/known", authorization=token, **condition)
            for verb in ("GET", "PUT", "DELETE")
            for condition in ({}, {"if_match": "*"}, {"if_none_match": "*"})
        )
        return [(it.status, it.body) for it in responses]

    with web.stream("/v1/watch?prefix=app/&changes_only", authorization=token) as changes:
        before = refusals()
        owner.delete("known")
        assert (refusals(), {status for status, _ in before}) == (before, {403})
        owner.put("app/k", "changed")
        assert changes.next()[1]["key"] == "app/k"


@pytest.mark.parametrize("end", ["remove", "ungrant", "revoke"])
def test_revocation_closes_every_kind_of_connection(web: HttpClient, owner: Client, end: str) -> None:
    """Streams, a waiting request, an unfinished upload and an idle connection close. Other users are unaffected."""
    add_user(owner, end, "write --keyspace default", "write --topics app/", READ_APP)
    credential = owner.call("user.password", name=end)
    bystander = f"Bearer {add_user(owner, f'not-{end}', 'read --topics app/')}"
    head = f" HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {credential['password']}\r\n"
    body = json.dumps({"topic": "app/ask", "timeout_ms": 3_600_000})
    started = (
        f"GET /v1/watch{head}\r\n",
        f"GET /v1/events?pattern=app/*{head}\r\n",
        f"GET /v1/kv?limit=1{head}\r\n",
        f"PUT /v1/kv/late{head}Content-Length: 1\r\nExpect: 100-continue\r\n\r\n",
    )
    owner.call("event.subscribe", pattern="app/ask", answers=True)
    with ExitStack() as stack:
        events = stack.enter_context(web.stream("/v1/events?pattern=app/*", authorization=bystander))
        waiting, *socks = (stack.enter_context(web.connect()) for _ in range(1 + len(started)))
        for sock, request in zip(socks, started, strict=True):
            sock.sendall(request.encode())
            assert sock.recv(12) in (b"HTTP/1.1 200", b"HTTP/1.1 100")
        waiting.sendall(f"POST /v1/rpc/event.request{head}Content-Length: {len(body)}\r\n\r\n{body}".encode())
        assert events.next()[1]["topic"] == "app/ask"
        params = {"remove": {}, "ungrant": grant_params(READ_APP), "revoke": {"id": credential["id"]}}[end]
        owner.call(f"user.{end}", name=end, **params)
        owner.put(f"after-{end}", "v")
        owner.publish(f"app/after-{end}", "v")
        assert read_to_end(waiting) == b""
        assert not any(f"after-{end}".encode() in read_to_end(sock) for sock in socks)
        assert events.next()[1]["topic"] == f"app/after-{end}"
    await_log_line(web, "audit.closed", end, "http")
