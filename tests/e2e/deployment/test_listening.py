"""The ports of a daemon listen on every address of a name, and a failure to listen gives its true cause."""

import socket
from contextlib import closing

import pytest

from ..harness.daemons import Daemons
from ..harness.patched_daemon import patched
from ..redis.servers import free_port

ABSENT = "198.51.100.7"
"""An address that no machine has. The daemon only tries to bind it."""
NAMES = {"localhost": ["::1", "127.0.0.1"], "moved": [ABSENT, "127.0.0.1"], "six": ["::1"], "unknown": []}
RESOLVER = patched(f"""
import socket
look_up = socket.getaddrinfo
def getaddrinfo(host, port, family=0, type=0, proto=0, flags=0):
    name = host.decode() if isinstance(host, bytes) else host
    if name not in {NAMES} or flags & socket.AI_NUMERICHOST:
        return look_up(host, port, family, type, proto, flags)
    found = [row for address in {NAMES}[name] for row in look_up(address, port, 0, type, proto)]
    if not (found := [row for row in found if family in (0, row[0])]):
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
    return found
socket.getaddrinfo = getaddrinfo
""")
"""Resolves `NAMES` in the daemon, whatever this machine's hosts file says."""
NO_PRIVILEGE = patched("""
import errno, os, sys
def refuse(event, arguments):
    if event == "socket.bind" and isinstance(arguments[1], tuple) and arguments[1][1] == 53:
        raise OSError(errno.EACCES, os.strerror(errno.EACCES))
sys.addaudithook(refuse)
""")
"""Refuses port 53 as the kernel does for an ordinary user, even if the tests run as root."""

DNS_QUERY = b"id\0\0\0\1\0\0\0\0\0\0\x08peernode\x08internal\0\0\6\0\1"
EXCHANGES = {
    "--redis": (b"PING\r\n", b"+PONG"),
    "--redis-cluster": (b"PING\r\n", b"+PONG"),
    "--http": (b"GET /readyz HTTP/1.1\r\nHost: localhost\r\n\r\n", b"HTTP/1.1"),
    "--dns": (len(DNS_QUERY).to_bytes(2) + DNS_QUERY, b"peernode"),
}
"""For each option, a request and a part of its response."""
OPTIONS = ("--listen", *EXCHANGES)


def exchange(host: str, port: int, request: bytes, kind: int = socket.SOCK_STREAM) -> bytes:
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, kind) as client:
        client.settimeout(60)
        client.connect((host, port))
        client.sendall(request)
        return client.recv(4096)


def failure_of(daemons: Daemons, option: str, address: str, prefix: tuple[str, ...] = RESOLVER) -> str:
    """Return the log of a daemon that must fail with exit code 1, after which systemd starts it again."""
    daemon = daemons("a")
    listen = None if option == "--listen" else "127.0.0.1:0"
    daemon.launch(option, address, "--require-user", "--no-tls", listen=listen, prefix=prefix)
    assert daemon.wait() == 1
    return daemon.log.read_text()


def test_client_ports_serve_both_addresses_of_localhost(daemons: Daemons) -> None:
    """The name's first address is ::1, but members and clients are told of the IPv4 address."""
    ports = {option: free_port() for option in EXCHANGES}
    daemon = daemons("a").start(
        *(f"{option}=localhost:{port}" for option, port in ports.items()), prefix=RESOLVER
    )
    for host in NAMES["localhost"]:
        for option, (request, expected) in EXCHANGES.items():
            assert expected in exchange(host, ports[option], request), (host, option)
        assert exchange(host, ports["--dns"], DNS_QUERY, socket.SOCK_DGRAM).startswith(b"id")
    with daemon.connect() as node:
        assert node.members()[0]["tags"]["http"] == f"127.0.0.1:{ports['--http']}"


@pytest.mark.parametrize(("name", "host"), [("moved", "127.0.0.1"), ("six", "[::1]")])
def test_a_name_needs_only_one_address_on_this_machine(daemons: Daemons, name: str, host: str) -> None:
    """It need not be the first one, nor an IPv4 address."""
    options = ("--dns", f"{name}:{(port := free_port())}")
    daemon = daemons("a").start(*options, listen=f"{name}:0", prefix=RESOLVER)
    assert daemon.address.rpartition(":")[0] == host
    assert exchange(host.strip("[]"), port, DNS_QUERY, socket.SOCK_DGRAM).startswith(b"id")
    assert (f"not listening on {ABSENT}" in daemon.log.read_text()) == (name == "moved")


@pytest.mark.parametrize("option", OPTIONS)
def test_an_address_that_is_not_up_is_not_blamed_on_another_program(daemons: Daemons, option: str) -> None:
    """The hint says to wait for the network, or to choose another address."""
    log = failure_of(daemons, option, f"{ABSENT}:7000")
    assert "this machine does not have that address" in log
    assert f"{option} HOST:7000" in log
    assert "another program" not in log


@pytest.mark.parametrize("option", ["--listen", "--redis", "--dns"])
def test_a_port_in_use_is_reported_with_another_port(daemons: Daemons, option: str) -> None:
    """One occupied address is enough, or some clients of the name would reach the other program."""
    with closing(socket.create_server(("127.0.0.1", port := free_port()))):
        log = failure_of(daemons, option, f"localhost:{port}")
    assert "another program" in log
    assert f"{option} localhost:{port + 1}" in log


@pytest.mark.parametrize("option", ["--listen", "--http"])
@pytest.mark.parametrize(
    ("address", "prefix", "hint"),
    [("unknown:7000", RESOLVER, "check the name"), ("127.0.0.1:53", NO_PRIVILEGE, "CAP_NET_BIND_SERVICE")],
    ids=["unknown name", "privileged port"],
)
def test_other_causes_have_their_own_hints(
    daemons: Daemons, option: str, address: str, prefix: tuple[str, ...], hint: str
) -> None:
    """Neither a name without an address nor a missing privilege is another program's fault."""
    log = failure_of(daemons, option, address, prefix)
    assert hint in log
    assert "another program" not in log
