"""Idle, slow and half-finished connections on any port keep no user out, and TLS handshakes stall nothing."""

import os
import signal
import socket
import ssl
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa

import peernode
from peernode.client.tunnel.client_certificate import credential_for_sync
from peernode.limits import HTTP_CLIENTS_MAX
from peernode.net.join import JOIN_PREFIX
from peernode.net.tls import joiner_context
from tests.e2e.harness.daemons import daemons_in
from tests.e2e.harness.patched_daemon import patched
from tests.e2e.redis.resp import encode
from tests.e2e.redis.servers import free_port
from tests.integration.frontends.raw_client import request
from tests.integration.net.certificates import ROOT, Issued, client_context, install
from tests.waiting import DEADLINE_S, wait_until

from .users import add_user

pytestmark = pytest.mark.skipif(os.getuid() != 0, reason="only root can be another user")

SMALL_LIMITS = """
from peernode import limits
limits.CLIENTS_MAX = limits.HTTP_CLIENTS_MAX = limits.UNAUTHENTICATED_MAX = 16
limits.HTTP_STREAMS_MAX = limits.LARGE_REQUESTS_MAX = limits.HTTP_LARGE_RESPONSES_MAX = 8
limits.ANONYMOUS_RESERVED = 4
"""
CROWD = 24
"""More connections than any port takes with `SMALL_LIMITS`."""
CULPRIT_UID, APP_UID, GROUP = 54331, 54332, 54333
LARGE = b"v" * 200_000
PROBE_WITHOUT_BODY = b"GET /livez HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\n"


class Node:
    """A daemon with all ports, and the users `app` and `culprit`."""

    def __init__(self, daemon, certificate, patch, options):
        self.daemon, self.has_tls = daemon, bool(certificate)
        self.ports = {"redis": free_port(), "http": free_port()}
        options = [*options, *(f"--{name}=127.0.0.1:{port}" for name, port in self.ports.items())]
        if certificate:
            cert_file, key_file = install(daemon.home, certificate.pem, certificate.key_pem)
            options += [f"--tls-cert={cert_file}", f"--tls-key={key_file}"]
        daemon.start(
            f"--socket-group={GROUP}",
            f"--socket={daemon.directory}/sock",
            *options,
            prefix=patched(patch) if patch else (),
        )
        self.ports["member"] = int(daemon.address.rpartition(":")[2])
        with daemon.connect() as owner:
            owner.put("large", LARGE)
            self.passwords = {it: add_user(owner, it, "write --all-keyspaces") for it in ("app", "culprit")}

    def dial(self, port, uid=CULPRIT_UID):
        """Open a connection that has sent nothing."""
        if port != "socket":
            sock = socket.create_connection(("127.0.0.1", self.ports[port]), DEADLINE_S)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            return sock
        sock, path_fd = socket.socket(socket.AF_UNIX), os.open(self.daemon.directory / "sock", os.O_PATH)
        os.setegid(GROUP)
        os.seteuid(uid)
        try:
            sock.connect(f"/proc/self/fd/{path_fd}")  # the other user cannot enter the test's directory
        finally:
            os.seteuid(0)
            os.setegid(0)
            os.close(path_fd)
        sock.settimeout(DEADLINE_S)
        return sock

    def connect(self, port, context, uid=CULPRIT_UID):
        """Open a connection, with TLS if the port uses it."""
        sock = self.dial(port, uid)
        if port == "member" or (self.has_tls and port != "socket"):
            return context.wrap_socket(sock, server_hostname="localhost")
        return sock

    def login(self, port, user):
        password = self.passwords[user]
        return {
            "socket": request("auth.login", {"password": password}),
            "member": request("auth.whoami"),
            "redis": encode(("AUTH", user, password)),
            "http": self.http_head("HEAD /v1/kv/large", user),
        }[port]

    def http_head(self, line, user="culprit", length=0):
        headers = (
            f"Host: localhost\r\nAuthorization: Bearer {self.passwords[user]}\r\nContent-Length: {length}"
        )
        return f"{line} HTTP/1.1\r\n{headers}\r\n\r\n".encode()

    def ticket(self, **params):
        with self.daemon.connect() as owner:
            return owner.call("ticket.create", **params)["ticket"]

    def health(self):
        with self.daemon.connect() as owner:
            return str(owner.call("node.health"))

    def check_serves_app(self, port):
        """Log in as `app` on a new connection, and send a large request. Over HTTP, also open a stream."""
        if port == "member":
            with peernode.connect_sync(ticket=self.ticket(user="app"), timeout_s=DEADLINE_S) as client:
                client.put("k", LARGE)
        elif port == "http":
            body = b'{"key": "k", "value": "v"}'.ljust(300_000)
            for verb, path, data in (("POST", "/v1/rpc/kv.put", body), ("GET", "/v1/watch?prefix=k", None)):
                with closing(HTTPConnection("localhost")) as http:
                    http.sock = self.connect(port, client_context())
                    http.request(verb, path, data, {"authorization": f"Bearer {self.passwords['app']}"})
                    with http.getresponse() as response:
                        assert response.status == 200
        else:
            write, success = {
                "socket": (request("kv.put", {"key": "k", "value": LARGE}), b"\x94\x01\x01\xc0"),
                "redis": (encode(("SET", "k", LARGE)), b"+OK"),
            }[port]
            with self.connect(port, client_context(), APP_UID) as sock:
                for sent in (self.login(port, "app"), write):
                    sock.sendall(sent)
                    assert sock.recv(4096).startswith(success)


@contextmanager
def running(home, certificate=None, patch=SMALL_LIMITS, options=("--require-user",)):
    with daemons_in(home) as daemons:
        node = Node(daemons("a"), certificate, patch, options)
        yield node
        assert node.daemon.terminate() == 0


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with (
        running(tmp_path_factory.mktemp("plain")) as plain,
        running(tmp_path_factory.mktemp("tls"), Issued("server", ROOT)) as encrypted,
    ):
        yield {"": plain, "tls": encrypted}


@pytest.fixture(autouse=True)
def _client_home(tmp_path, monkeypatch):
    monkeypatch.setenv("PEERNODE_HOME", str(tmp_path / "client"))


def client_hello():
    outgoing = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        joiner_context().wrap_bio(ssl.MemoryBIO(), outgoing).do_handshake()
    return outgoing.read()


def stalling_input(node, port, kind):
    """Return what a connection sends before it stops sending and reading."""
    if port == "http":
        return {
            "half request": b"GET /livez HTTP/1.1\r\nHo",
            "slow body": PROBE_WITHOUT_BODY,
            "user: slow body": node.http_head("PUT /v1/kv/k", length=9) + b"v",
            "user: half large": node.http_head("POST /v1/txn", length=300_000) + bytes(270_000),
            "user: unread response": node.http_head("GET /v1/kv/large") * 4,
            "user: unread stream": node.http_head("GET /v1/watch"),
        }.get(kind, b"")
    if port == "redis":
        put, get, watch = encode(("SET", "k", LARGE)), encode(("GET", "large")), encode(("SUBSCRIBE", "c"))
    else:
        put, get = request("kv.put", {"key": "k", "value": LARGE}), request("kv.get", {"key": "large"})
        watch = request("kv.watch")
    return {
        "half request": put[:7],
        "half large": put[:40_000],
        "user: slow body": put[:100],
        "user: half large": put[:40_000],
        "user: unread response": get * 4,
        "user: unread stream": watch,
    }.get(kind, b"")


BEFORE_TLS = {
    "no bytes": b"",
    "half handshake": client_hello()[:50],
    "half join": JOIN_PREFIX + client_hello(),
}
USER_KINDS = [f"user: {it}" for it in ("idle", "slow body", "half large", "unread response", "unread stream")]
KINDS = {
    "socket": ["no bytes", "half request", "half large", *USER_KINDS],
    "redis": ["no bytes", "half request", *USER_KINDS],
    "redis+tls": ["no bytes", "half handshake", "half request", *USER_KINDS],
    "http": ["no bytes", "half request", "slow body", *USER_KINDS],
    "http+tls": ["no bytes", "half handshake", "half request", "slow body", *USER_KINDS],
    "member": ["no bytes", "half handshake", "half join", *USER_KINDS],
}


@pytest.mark.long
@pytest.mark.parametrize(("way", "kind"), [(way, kind) for way, kinds in KINDS.items() for kind in kinds])
def test_stalled_connections_keep_no_user_out(nodes, way, kind):
    """While a crowd of connections from the same host stalls, another user and the owner are served."""
    port, _, tls = way.partition("+")
    node = nodes[tls]
    context = (
        credential_for_sync(node.ticket(user="culprit")).context if port == "member" else client_context()
    )
    with ExitStack() as crowd:
        for _ in range(CROWD):
            with suppress(ConnectionError, ssl.SSLError):  # the daemon may refuse the culprit
                if kind in BEFORE_TLS:
                    crowd.enter_context(node.dial(port)).sendall(BEFORE_TLS[kind])
                    continue
                sock = crowd.enter_context(node.connect(port, context))
                if kind in USER_KINDS:
                    sock.sendall(node.login(port, "culprit"))
                    sock.recv(4096)
                sock.sendall(stalling_input(node, port, kind))

        node.check_serves_app(port)
        health = node.health()
    if kind in USER_KINDS and port != "http":
        assert "the user culprit has" in health


def test_probes_without_a_body_do_not_close_the_http_port(tmp_path):
    """This holds at the real limit and without users, and `health` names the host."""
    with running(tmp_path, patch="", options=()) as node, ExitStack() as crowd:
        for _ in range(HTTP_CLIENTS_MAX):
            crowd.enter_context(node.dial("http")).sendall(PROBE_WITHOUT_BODY)

        node.check_serves_app("http")

        assert "the host 127.0.0.1 (not logged in)" in node.health()


@pytest.mark.parametrize(
    "patch",
    [SMALL_LIMITS, "import resource\nresource.setrlimit(resource.RLIMIT_NOFILE, (128, 128))"],
    ids=["connections", "files"],
)
def test_owner_can_connect_to_remove_the_culprit(tmp_path, patch):
    """A group member or remote client without a user fills the port or the descriptors, and `health` names it."""
    with running(tmp_path, patch=patch, options=()) as node:
        context = credential_for_sync(node.ticket(client=True)).context
        for port, culprit in (("socket", f"the Unix user {CULPRIT_UID}"), ("member", "the remote client")):
            with ExitStack() as crowd:
                answer = b""
                while b"overloaded" not in answer:
                    sock = crowd.enter_context(node.connect(port, context))
                    with suppress(ConnectionError):
                        sock.sendall(request("auth.whoami"))
                    answer = sock.recv(4096)

                assert culprit in node.health()
                for other_port in ("socket", "redis", "http", "member"):
                    node.check_serves_app(other_port)
        assert "not_accepted" not in node.daemon.log.read_text()


def test_login_has_a_deadline(tmp_path):
    """Each port closes a connection that has not logged in, also after RESET, but not one of the owner."""
    with (
        running(tmp_path, patch="from peernode import limits\nlimits.LOGIN_S = 0.2") as node,
        ExitStack() as stack,
    ):
        owner = stack.enter_context(node.dial("socket", uid=0))
        socks = [stack.enter_context(node.dial(port)) for port in ("socket", "http", "redis", "redis")]
        socks.append(
            stack.enter_context(node.connect("member", credential_for_sync(node.ticket(client=True)).context))
        )
        with suppress(ConnectionError):
            socks[1].sendall(PROBE_WITHOUT_BODY)
            socks[2].sendall(node.login("redis", "app") + encode(("RESET",)))

        for sock in socks:
            with suppress(ConnectionError):
                while sock.recv(4096):
                    pass

        owner.sendall(request("auth.whoami"))
        assert b"default" in owner.recv(4096)


COUNT_HANDSHAKES = """
import ssl, trio
from peernode.runtime.runtime import Runtime
do_handshake, tick_forever, steps = ssl.SSLObject.do_handshake, Runtime.tick_forever, []
def count_step(self):
    try:
        do_handshake(self)
    finally:
        if self.cipher():
            steps.append(None)
async def record_steps():
    while True:
        await trio.sleep(0.001)
        if steps:
            with open({path!r}, "a") as file:
                print(len(steps), file=file)
            steps.clear()
async def tick_and_record(self):
    self.nursery.start_soon(record_steps)
    await tick_forever(self)
ssl.SSLObject.do_handshake = count_step
Runtime.tick_forever = tick_and_record
"""
HANDSHAKES = 60
HANDSHAKES_PER_TIMER_MAX = 8
"""A signature with an RSA-4096 key takes up to 10 ms, so this many stay below 100 ms."""


@pytest.mark.long
def test_timers_run_between_handshakes(tmp_path):
    """When many handshakes begin at once on any TLS port, all are answered, and a timer waits for only a few."""
    counts, hello = tmp_path / "counts", client_hello()
    certificate = Issued("server", ROOT, key=rsa.generate_private_key(65537, 4096))
    patch = "from peernode import limits\nlimits.HANDSHAKE_S = 600" + COUNT_HANDSHAKES.format(
        path=str(counts)
    )
    with running(tmp_path, certificate, patch) as node:
        for port in ("http", "redis", "member"):
            counts.write_text("")
            with ExitStack() as stack:
                socks = [stack.enter_context(node.dial(port)) for _ in range(HANDSHAKES)]
                with (
                    node.dial(port) as last,
                    suppress(ConnectionError),
                ):  # once this is refused, all are accepted
                    last.sendall(b"?")
                    last.recv(1)
                os.kill(node.daemon.pid, signal.SIGSTOP)
                for sock in socks:
                    sock.sendall(hello)
                os.kill(node.daemon.pid, signal.SIGCONT)
                assert all(sock.recv(1) for sock in socks)
                wait_until(lambda: sum(map(int, counts.read_text().split())) >= HANDSHAKES)
                assert max(map(int, counts.read_text().split())) <= HANDSHAKES_PER_TIMER_MAX, port
