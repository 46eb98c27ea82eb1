"""Without a token or --require-user, the HTTP port admits the Unix users that the local socket admits."""

import json
import os
import pwd
import signal
import socket
import struct
from collections.abc import Iterator
from contextlib import ExitStack
from http.client import HTTPResponse
from pathlib import Path

import pytest

from peernode.frontends.http.routes import ROUTES
from peernode.system.loopback_peer import loopback_peer_uid

from ...waiting import DEADLINE_S, wait_until
from ..access.users import add_user
from ..harness.daemons import Daemons, daemons_in
from ..harness.patched_daemon import patched
from ..redis.servers import free_port
from .http_client import HttpClient

pytestmark = pytest.mark.skipif(os.getuid() != 0, reason="only root can be another user")
OTHER = pwd.getpwuid(65534)
UNLISTED = 54321
"""A user id that is not in use."""
OPEN_PATHS = {"/livez", "/readyz", "/metrics", "/v1/sd/prometheus", "/v1/sd/prometheus/services"}


@pytest.fixture(scope="module")
def web(tmp_path_factory: pytest.TempPathFactory) -> Iterator[HttpClient]:
    with daemons_in(tmp_path_factory.mktemp("users")) as daemons:
        yield HttpClient(daemons("a")).start()


def socket_of(uid: int, host: str = "127.0.0.1") -> socket.socket:
    """Return a socket that belongs to a user, and can connect to `host`."""
    os.seteuid(uid)
    try:
        sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    finally:
        os.seteuid(0)
    sock.settimeout(DEADLINE_S)
    return sock


def ask(uid: int, port: int, request: str, password: str = "", host: str = "127.0.0.1") -> tuple[int, bytes]:
    """Send a request such as `GET /livez` as a Unix user, and return the status and body of the response."""
    with socket_of(uid, host) as sock:
        sock.connect((host, port))
        return exchange(sock, request, password)


def exchange(sock: socket.socket, request: str, password: str = "") -> tuple[int, bytes]:
    login = f"Authorization: Bearer {password}\r\n" if password else ""
    sock.sendall(f"{request} HTTP/1.1\r\nHost: localhost\r\n{login}\r\n".encode())
    with HTTPResponse(sock) as response:
        response.begin()
        return response.status, b"" if response.chunked else response.read()


def test_other_users_get_only_probes_and_metrics(web: HttpClient) -> None:
    """Every other route is refused, including streams and the dashboard, and the error names the remedies."""
    statuses = {route.name: ask(OTHER.pw_uid, web.port, route.name)[0] for route in ROUTES}
    assert statuses == {route.name: 200 if route.path in OPEN_PATHS else 401 for route in ROUTES}
    hint = json.loads(ask(OTHER.pw_uid, web.port, "GET /v1/kv")[1])["hint"]
    assert all(remedy in hint for remedy in ("--socket-group", "user password", "--http-token-file"))
    assert b'access_refused_total{frontend="http",why="unix_user"}' in web.get("/metrics").body


def test_another_user_needs_a_password_in_each_request(web: HttpClient) -> None:
    """Neither metrics, an earlier login nor a made-up token admits the connection."""
    with web.daemon.connect() as owner:
        password = add_user(owner, "clerk", "write --keyspace default")
    for secret in ("", "made-up"):
        with socket_of(OTHER.pw_uid) as sock:
            sock.connect(("127.0.0.1", web.port))
            assert exchange(sock, "GET /metrics")[0] == 200
            assert exchange(sock, "PUT /v1/kv/k", password)[0] == 200
            assert exchange(sock, "PUT /v1/kv/k", secret)[0] == 401


@pytest.mark.parametrize(
    ("listens", "host"), [("[::1]", "::1"), ("127.0.0.1", "::ffff:127.0.0.1"), ("127.0.0.2", "127.0.0.2")]
)
def test_users_are_told_apart_on_every_loopback_address(daemons: Daemons, listens: str, host: str) -> None:
    """The user is found for IPv6, for an IPv4 address that is mapped into IPv6, and if the two addresses differ."""
    daemons("a").start("--http", f"{listens}:{(port := free_port())}")
    assert [ask(uid, port, "GET /v1/kv", host=host)[0] for uid in (0, OTHER.pw_uid)] == [200, 401]


def test_client_that_is_bound_to_the_loopback_device_is_admitted(web: HttpClient) -> None:
    """`curl --interface lo` makes such a socket."""
    with socket_of(0) as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
        sock.connect(("127.0.0.1", web.port))
        assert exchange(sock, "GET /v1/kv")[0] == 200


def test_the_socket_group_is_admitted(daemons: Daemons, tmp_path: Path) -> None:
    """A member of --socket-group needs no password. Another user is told to join the group."""
    web = HttpClient(daemons("a")).start(f"--socket-group={OTHER.pw_gid}", f"--socket={tmp_path}/sock")
    assert ask(OTHER.pw_uid, web.port, "PUT /v1/kv/k")[0] == 200
    for uid in (UNLISTED, pwd.getpwnam("daemon").pw_uid):
        status, body = ask(uid, web.port, "PUT /v1/kv/k")
        assert (status, b"usermod" in body) == (401, True)


def test_client_that_has_closed_does_not_count_as_root(web: HttpClient) -> None:
    """The kernel reports the user 0 for a closed socket. Its write is refused all the same."""
    before = web.daemon.log.read_text().count("unix_user")
    os.kill(web.daemon.pid, signal.SIGSTOP)
    try:
        with socket_of(UNLISTED) as sock:
            sock.bind(("127.0.0.9", 0))  # the audit log has one line for each address
            sock.connect(("127.0.0.1", web.port))
            sock.sendall(b"PUT /v1/kv/closed HTTP/1.1\r\nHost: localhost\r\n\r\n")
    finally:
        os.kill(web.daemon.pid, signal.SIGCONT)
    wait_until(
        lambda: (
            web.daemon.log.read_text().count("unix_user") > before or web.get("/v1/kv/closed").status == 200
        )
    )
    assert web.get("/v1/kv/closed").status == 404


def test_listener_on_the_port_of_a_vanished_client_is_not_the_client() -> None:
    """If a connection is gone, the kernel answers with a socket that listens on its port."""
    with ExitStack() as stack:
        server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        client = stack.enter_context(socket_of(UNLISTED))
        client.bind(("127.0.0.1", 0))  # a port that `connect` picks can be shared with other connections
        client.connect(server.getsockname())
        ends = (socket.AF_INET, server.getsockname(), client.getsockname())
        assert loopback_peer_uid(*ends) == UNLISTED
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        client.close()
        stack.enter_context(socket.create_server(ends[2]))
        with pytest.raises(OSError, match="no open socket"):
            loopback_peer_uid(*ends)


def test_system_that_cannot_name_the_user_needs_credentials(daemons: Daemons) -> None:
    """Even root is refused, with the cause. Probes and passwords work."""
    no_diag = "from peernode.system import loopback_peer\nloopback_peer.NETLINK_SOCK_DIAG = 32"
    web = HttpClient(daemons("a")).start(prefix=patched(no_diag))
    assert "its Unix user is unknown: Protocol not supported" in web.get("/v1/kv").json["detail"]
    with web.daemon.connect() as owner:
        password = add_user(owner, "clerk", "read --keyspace default")
    assert (ask(0, web.port, "GET /readyz")[0], ask(0, web.port, "GET /v1/kv", password)[0]) == (200, 200)
