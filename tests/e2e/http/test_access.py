"""Tests of HTTP authentication, error responses, and liveness and readiness probes."""

import json
import re
from base64 import b64encode
from contextlib import ExitStack, suppress
from pathlib import Path
from random import Random
from urllib.parse import quote

import pytest

from peernode.frontends.http.node_status import scrape_target
from peernode.frontends.http.routes import ROUTES
from peernode.limits import HTTP_CLIENTS_MAX
from peernode.protocol.limits import VALUE_BYTES_MAX

from ...waiting import wait_until
from ..harness.daemons import Daemons
from ..redis.servers import free_port
from .http_client import HttpClient
from .route_examples import BANK, prepare_example

pytestmark = pytest.mark.fast

ODD = (
    "",
    "0",
    "-1",
    "1.5",
    "true",
    "9" * 19,
    "9" * 5000,
    "1e999",
    "nan",
    "\udcff",
    "ä",
    "\0",
    "a\r\nb",
    "*",
    "kQ==",
    "quorum",
)


@pytest.mark.parametrize(
    ("verb", "target", "status", "said"),
    [
        ("GET", "/nothing", 404, "/openapi.json"),
        ("POST", "/v1/kv/k", 405, "GET, PUT, DELETE"),
        ("PUT", "/v1/kv/k?tll=30", 400, "ttl"),
        ("PUT", "/v1/kv/k?ttl=soon", 400, "5m"),
        ("GET", "/v1/kv?limit=many", 400, "limit"),
        ("GET", "/v1/watch?from=x", 400, "token"),
    ],
)
def test_errors_suggest_a_remedy(web: HttpClient, verb: str, target: str, status: int, said: str) -> None:
    """HTTP errors are problem+json documents that suggest a remedy."""
    refused = web.ask(verb, target)

    assert (refused.status, refused.json["status"]) == (status, status)
    assert refused.headers["content-type"] == "application/problem+json"
    assert said in refused.json["detail"] + refused.json["hint"]


@pytest.mark.parametrize(
    ("sent", "status"),
    [
        (b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1000000000\r\n\r\n", 413),
        (b"GET / HTTP/1.1\r\nHost: localhost\r\nCookie: " + b"x" * 100_000, 431),
        (b"\x16\x03\x01\x02\x00", 400),
        (b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: " + b"9" * 5000 + b"\r\n\r\n", 400),
        (
            b"GET /metrics HTTP/1.0\r\nAccept: application/openmetrics-text;version=1.0\xa0.0\r\n\r\n",
            200,
        ),
        (b"GET /livez HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n\r\n", 200),
        (b"GET /livez HTTP/1.0\r\n\r\n", 200),
        (b"PUT /v1/kv/k HTTP/1.1\r\nHost: [::1]:1\r\nContent-Length: 5\r\nExpect: 100-continue\r\n\r\n", 100),
    ],
    ids=[
        "a gigabyte",
        "endless headers",
        "https",
        "an endless length",
        "an odd format",
        "one that wants HTTP/2",
        "an old client",
        "one that asks first",
    ],
)
def test_server_responds_without_waiting_for_more_input(web: HttpClient, sent: bytes, status: int) -> None:
    """The server responds to oversized, malformed or unusual requests without waiting for more input or EOF."""
    with web.connect() as sock:
        sock.sendall(sent)
        assert sock.recv(12) == b"HTTP/1.1 %d" % status


def test_body_of_an_upgrade_request_is_stored(web: HttpClient) -> None:
    """Java's client asks for HTTP/2 by default. The daemon ignores that, but not the body."""
    assert web.ask("PUT", "/v1/kv/java", "hello", connection="Upgrade", upgrade="h2c").status == 200
    assert web.get("/v1/kv/java").body == b"hello"


def test_idle_connections_do_not_block_new_clients(web: HttpClient) -> None:
    """At the connection limit, the oldest idle connection is closed to admit a new client."""
    with ExitStack() as socks:
        oldest, *_ = (socks.enter_context(web.connect()) for _ in range(HTTP_CLIENTS_MAX + 10))
        assert (web.get("/livez").status, oldest.recv(1)) == (200, b"")


def test_a_body_without_a_length_is_bounded_too(web: HttpClient) -> None:
    """A chunked body is accepted up to exactly the value size limit."""
    assert web.ask("PUT", "/v1/kv/large", iter([bytes(VALUE_BYTES_MAX), b"x"])).status == 413
    assert web.ask("PUT", "/v1/kv/large", iter([bytes(VALUE_BYTES_MAX)])).status == 200


def test_no_parameter_causes_a_server_error(web: HttpClient) -> None:
    """No odd value in a key, header or documented query parameter causes status 500."""
    random = Random(1)
    for path, operations in web.get("/openapi.json").json["paths"].items():
        if path.startswith("/v1/rpc/") and "{" not in path:
            continue  # an instance of /v1/rpc/{method}
        for verb, operation in operations.items():
            names = [it["name"] for it in operation["parameters"] if it["in"] == "query"]
            for name, odd in ((name, odd) for name in ["", *names] for odd in ODD):
                value = quote(odd, errors="surrogateescape")
                target = re.sub(r"{\w+}", "k" if name else value or "k", path) + (
                    f"?{name}={value}" if name else ""
                )
                header = (
                    {}
                    if name
                    else {random.choice(["if_match", "if_none_match", "last_event_id", "accept"]): value}
                )
                response = web.ask("HEAD" if verb == "get" else verb.upper(), target, **header)
                assert response.status != 500, (verb, target[:80])


def test_every_route_is_in_openapi_and_the_reference(web: HttpClient) -> None:
    """Every route is in the OpenAPI document and the reference, and returns its documented media type.

    Resolving a conflict returns 404 here, because none exists; test_dashboard.py covers that route.
    """
    described = web.get("/openapi.json").json["paths"]
    guide = (Path(__file__).parents[3] / "docs/reference/http.md").read_text()
    with web.daemon.connect() as node:
        node.create_keyspace(BANK, "coordinated", voters=["a"])
        wait_until(lambda: web.ask("PUT", "/v1/locks/first").status == 200)
    for route in ROUTES:
        with web.daemon.connect() as node:
            example = prepare_example(node, route)
        (media,) = described[route.path][route.verb.lower()]["responses"]["200"]["content"]
        response = web.ask(*example)
        expected = (
            (404, "application/problem+json") if route.method == "kv.resolve" else (200, media.split(";")[0])
        )
        assert (response.status, response.headers["content-type"].split(";")[0]) == expected
        assert f"| `{route.verb} {route.path}` | {' '.join(f'`{name}`' for name in route.query)}" in guide


def test_token_and_known_host_are_required_except_for_probes(daemons: Daemons, tmp_path: Path) -> None:
    """All routes except the probes need the token and a known Host. The token file may have a BOM and CRLF."""
    (tmp_path / "token").write_bytes(b"\xef\xbb\xbfsecret\r\n")
    web = HttpClient(daemons("a")).start(
        "--http-token-file", str(tmp_path / "token"), "--http-host", "Node.Example"
    )
    basic = f"Basic {b64encode(b'anyuser:secret').decode()}"
    said = ["", "Bearer secre", "Basic \xff", "Bearer secret", basic]
    hosts = ["rebound.example", "node.example.:80", "10.0.0.5"]

    assert [web.get("/metrics", authorization=it).status for it in said] == [401, 401, 401, 200, 200]
    assert [web.get("/v1/kv", host=it, authorization=basic).status for it in hosts] == [421, 200, 200]
    assert [web.get(probe, host=hosts[0]).status for probe in ("/livez", "/readyz")] == [200, 200]


@pytest.mark.parametrize(
    ("options", "said"),
    [(("--http", "0.0.0.0:0"), "--http-token-file"), (("--http-host", "x"), "--http is missing")],
)
def test_public_address_requires_a_token(daemons: Daemons, options: tuple[str, ...], said: str) -> None:
    """The daemon rejects a public HTTP address without a token, and --http-host without --http."""
    ended = daemons.command("run", "--listen", "127.0.0.1:0", *options)
    assert (ended.returncode, said in ended.stderr) == (2, True)


@pytest.mark.long
def test_a_node_that_waits_for_its_seed_is_alive_and_not_ready(daemons: Daemons) -> None:
    """A node that is waiting for its seed passes `/livez` and fails `/readyz`.

    If it failed `/livez`, an orchestrator would restart all waiting nodes whenever the seed is down.
    """
    seed = f"127.0.0.1:{free_port()}"
    founder = daemons("a").start(listen=seed)
    with founder.connect() as node:
        ticket = node.call("ticket.create")["ticket"]
    founder.terminate()
    web = HttpClient(daemons("b"))
    web.daemon.launch(*web.options, "--seed", seed, "--ticket", ticket)

    def status_of(probe: str) -> int | None:
        with suppress(ConnectionError):
            return web.get(probe).status

    assert wait_until(lambda: status_of("/livez")) == 200
    assert "not joined" in web.get("/readyz").json["reasons"][0]
    founder.start(listen=seed)
    wait_until(lambda: status_of("/readyz") == 200)


@pytest.mark.slow
def test_http_libraries_are_loaded_only_when_enabled(daemons: Daemons) -> None:
    """`cluster up --http` reports the HTTP addresses. A daemon without --http imports no HTTP libraries."""
    try:
        nodes = json.loads(daemons.command("cluster", "up", "-n", "2", "--http", "--json").stdout)["nodes"]
        web = HttpClient(daemons("unused"), int(nodes[0]["http"].rpartition(":")[2]))
        assert [it["targets"] for it in web.get("/v1/sd/prometheus").json] == [[it["http"]] for it in nodes]
    finally:
        daemons.command("cluster", "down")
    plain = daemons("plain", "other").start(prefix=("env", "PYTHONPROFILEIMPORTTIME=1"))
    assert [it in plain.log.read_text() for it in (" trio", " httptools", " prometheus_client")] == [
        True,
        False,
        False,
    ]


@pytest.mark.parametrize(
    ("tag", "address", "target"),
    [
        (":7750", "10.0.0.2:7755", "10.0.0.2:7750"),
        (":7750", "[fd00::2]:7755", "[fd00::2]:7750"),
        ("127.0.0.1:7751", "10.0.0.1:7756", "127.0.0.1:7751"),
        ("127.0.0.1:7750", "10.0.0.2:7755", None),
        ("", "10.0.0.2:7755", None),
        (":yes", "10.0.0.2:7755", None),
    ],
)
def test_only_reachable_addresses_are_scrape_targets(tag: str, address: str, target: str | None) -> None:
    """Prometheus service discovery lists only HTTP addresses that the local machine, 10.0.0.1, can reach."""
    assert scrape_target(tag, address, "10.0.0.1:7755") == target
