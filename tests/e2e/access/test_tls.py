"""TLS on the Redis and HTTP ports of real daemons."""

import json
import os
import socket
import ssl
from contextlib import ExitStack, closing, suppress
from http.client import HTTPSConnection

import pytest

from peernode.daemon.client_ports import HTTP, REDIS, REDIS_CLUSTER, check_exposed_port
from peernode.daemon.fatal_errors import StartError
from peernode.run_options import RunOptions
from tests.e2e.harness.daemons import daemons_in
from tests.e2e.redis.resp import encode
from tests.e2e.redis.servers import free_port
from tests.integration.net.certificates import ROOT, SERVER, Issued, client_context, install
from tests.waiting import DEADLINE_S, wait_until

from .users import add_user

PORTS = ("redis", "redis-cluster", "http")
FILES_MAX = 128


class TlsNode:
    """A daemon that serves users over TLS on all three ports."""

    def __init__(self, daemon):
        self.daemon, self.ports, self.password = daemon, {name: free_port() for name in PORTS}, ""
        cert_file, key_file = install(daemon.home)
        self.options = [f"--{name}=127.0.0.1:{port}" for name, port in self.ports.items()]
        self.options += [f"--tls-cert={cert_file}", f"--tls-key={key_file}", "--require-user"]

    def connect_tcp(self, port):
        return socket.create_connection(("127.0.0.1", self.ports[port]), DEADLINE_S)

    def connect(self, port, version=ssl.TLSVersion.TLSv1_3):
        return client_context(version).wrap_socket(
            self.connect_tcp(port), server_hostname="localhost", suppress_ragged_eofs=False
        )

    def certificate(self, port):
        with self.connect(port) as sock:
            return sock.getpeercert(binary_form=True)

    def redis(self, sock, *requests):
        """Log in, send `requests`, and return their replies once the daemon has sent `close_notify`."""
        with sock, sock.makefile("rb") as replies:
            sock.sendall(b"".join(map(encode, [("AUTH", "app", self.password), *requests, ("QUIT",)])))
            return replies.read().removeprefix(b"+OK\r\n").removesuffix(b"+OK\r\n")

    def https(self, verb, path, body=None, **headers):
        with (
            closing(self.open_https(verb, path, body, **headers)) as connection,
            connection.getresponse() as response,
        ):
            return response.status, response.read()

    def open_https(self, verb, path, body=None, **headers):
        connection = HTTPSConnection(
            "127.0.0.1", self.ports["http"], timeout=DEADLINE_S, context=client_context()
        )
        connection.request(verb, path, body, {"authorization": f"Bearer {self.password}", **headers})
        return connection

    def health(self):
        with self.daemon.connect() as client:
            return str(client.call("node.health"))


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with daemons_in(tmp_path_factory.mktemp("tls")) as daemons:
        node = TlsNode(daemons("a"))
        node.daemon.start(*node.options, prefix=("sh", "-c", f'ulimit -n {FILES_MAX}; exec "$@"', "sh"))
        with node.daemon.connect() as client:
            node.password = add_user(client, "app", "write --all-keyspaces", "read --status")
        yield node


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_redis_pipeline(node, version):
    """Replies that exceed the client's output limit arrive complete, and end with `close_notify`."""
    value = os.urandom(200_000)

    replies = node.redis(node.connect("redis", version), ("SET", "k", value), *[("GET", "k")] * 60)

    assert replies == b"+OK\r\n" + b"$200000\r\n%b\r\n" % value * 60


def test_https_requests_and_streams(node):
    """Large bodies pass in both directions, and a watch delivers a change."""
    value = os.urandom(250_000)
    node.https("PUT", "/v1/kv/large", value)
    assert node.https("GET", "/v1/kv/large") == (200, value)
    with closing(node.open_https("GET", "/v1/watch?prefix=flag")) as watch, watch.getresponse() as events:
        node.https("PUT", "/v1/kv/flag", b"on")
        assert b"event: put\n" in events


def test_https_ends_with_close_notify(node):
    """A client can tell the end of a response from a broken connection."""
    with node.connect("http") as sock, sock.makefile("rb") as response:
        sock.sendall(b"GET /livez HTTP/1.0\r\n\r\n")
        assert response.read().endswith(b"ok\n")


def test_names_in_the_certificate_are_accepted_hosts(node):
    """They need no `--http-host`. Other names are still refused."""
    assert [node.https("GET", "/v1/status", host=it)[0] for it in ("DB.test:7750", "other.test")] == [
        200,
        421,
    ]


def test_prometheus_discovers_the_scheme(node):
    """The target is a plain address, without a scheme."""
    assert json.loads(node.https("GET", "/v1/sd/prometheus")[1]) == [
        {"targets": [f"127.0.0.1:{node.ports['http']}"], "labels": {"node": "a", "__scheme__": "https"}}
    ]


@pytest.mark.parametrize("port", PORTS)
def test_plaintext_is_not_served(node, port):
    """The client is disconnected without a response, and the failure is logged."""
    with node.connect_tcp(port) as sock, suppress(ConnectionResetError):
        sock.sendall(b"GET /livez HTTP/1.0\r\n\r\n")
        assert sock.recv(100) == b""
    wait_until(lambda: "tls.handshake_failed" in node.daemon.log.read_text())


def test_renewal_keeps_connections_open(node):
    """`health` reports a half-replaced pair. Once it is complete, all ports use it for new connections."""
    renewed, earlier = Issued("server", ROOT), node.connect("redis-cluster")
    install(node.daemon.home, renewed.pem)
    wait_until(lambda: "--tls-cert" in node.health())
    assert {node.certificate(port) for port in PORTS} == {SERVER.der}

    install(node.daemon.home, renewed.pem, renewed.key_pem)
    wait_until(lambda: "--tls-cert" not in node.health())

    assert {node.certificate(port) for port in PORTS} == {renewed.der}
    assert node.redis(earlier, ("PING",)) == b"+PONG\r\n"


def test_silent_connections_do_not_lock_clients_out(node):
    """Unfinished handshakes give way to new clients, and leave the reserved file descriptors to the probes."""
    with ExitStack() as stack:
        for _ in range(2 * FILES_MAX):
            stack.enter_context(node.connect_tcp("redis"))

        assert node.redis(node.connect("redis"), ("PING",)) == b"+PONG\r\n"
        assert node.https("GET", "/livez") == (200, b"ok\n")
    assert "not_accepted" not in node.daemon.log.read_text()


def test_probes_use_tls_before_the_node_has_joined(tmp_path):
    """The certificate is served and reloaded while the node waits for its seed."""
    with daemons_in(tmp_path) as daemons, socket.socket() as absent_seed:
        absent_seed.bind(("127.0.0.1", 0))
        node, renewed = TlsNode(daemons("a")), Issued("server", ROOT)
        node.daemon.launch(
            *node.options, "--log-level=debug", f"--seed=127.0.0.1:{absent_seed.getsockname()[1]}"
        )
        wait_until(lambda: "daemon.listening" in node.daemon.log.read_text())

        assert [node.https("GET", path)[0] for path in ("/livez", "/readyz")] == [200, 503]
        install(tmp_path, renewed.pem, renewed.key_pem)
        wait_until(lambda: node.certificate("http") == renewed.der)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("--http=127.0.0.1:0 --tls-cert=CERT", "must be given together"),
        ("--http=127.0.0.1:0 --tls-cert=CERT --tls-key=CERT", "no private key"),
        ("--http=127.0.0.1:0 --tls-cert=CERT --tls-key=CERT --no-tls", "cannot be combined"),
        ("--tls-cert=CERT --tls-key=CERT", "no Redis or HTTP port"),
        ("--redis=0.0.0.0:0 --require-user", "--no-tls"),
    ],
)
def test_wrong_options_prevent_the_start(tmp_path, options, expected):
    """The exit code is 2."""
    cert_file, _ = install(tmp_path)
    with daemons_in(tmp_path) as daemons:
        daemon = daemons("a")
        daemon.launch(*(it.replace("=CERT", f"={cert_file}") for it in options.split()))
        assert daemon.wait() == 2
    assert expected in daemon.log.read_text()


@pytest.mark.parametrize("port", [REDIS, REDIS_CLUSTER, HTTP], ids=PORTS)
def test_tls_does_not_replace_a_password(tmp_path, port):
    """A reachable port without a shared secret needs `--require-user`, and either TLS or `--no-tls`."""
    for choice in ({"no_tls": True}, {"tls_cert": tmp_path}):
        check_exposed_port(port, "0.0.0.0", RunOptions(require_user=True, **choice))
        with pytest.raises(StartError, match=f"there is no {port.secret}"):
            check_exposed_port(port, "0.0.0.0", RunOptions(**choice))
