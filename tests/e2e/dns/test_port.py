"""Tests the options and the limits of the DNS port, and its answers while the cluster changes."""

import select
import socket
from contextlib import ExitStack, closing, suppress

import dns.message
import pytest

from peernode.client import PeernodeError
from peernode.limits import DNS_CLIENTS_MAX, DNS_QUEUED_MAX
from peernode.service_keys import Registration

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import cut
from ..harness.full_disk import enlarge, fill_up, small_disk
from ..harness.ordering import paused
from ..harness.patched_daemon import patched
from ..redis.servers import free_port
from .name_server import NameServer, ask, many, name_server, outcome, query


def test_dead_member_disappears(daemons):
    """The instances and the name of a killed member go, also on a node that was restarted before."""
    with closing(NameServer(daemons("a"))) as a:
        with closing(NameServer(daemons("b"), "--seed", a.daemon.address, listen="127.0.0.2:0")) as b:
            b.register("web", Registration(80))
            a.await_records("web.service", ["127.0.0.2"])
        a.daemon.kill()
        a.daemon.start(*a.options)
        assert a.records("web.service") == a.records("b.node") == ["127.0.0.2"]

        b.daemon.kill()
        a.await_records("web.service", "NXDOMAIN")
        a.await_records("b.node", "NXDOMAIN")


def test_both_sides_of_a_partition_answer(daemons):
    """A node that is cut off still serves the changes of its own instances."""
    first, second = daemons("a"), daemons("b")
    for daemon in (first, second):
        daemon.faults.write_text("{}")
    with closing(NameServer(first)) as a, closing(NameServer(second, "--seed", first.address)) as b:
        cut(first, second)
        cut(second, first)
        for server, address in ((a, "10.0.0.1"), (b, "10.0.0.2")):
            server.register("web", Registration(80, address))
            server.await_records("web.service", [address])


def test_filling_node_fails(daemons):
    """A node that has lost its database answers SERVFAIL until it has synced, and never denies a name."""
    with closing(NameServer(daemons("a"))) as a:
        a.register("web", Registration(80))
        with closing(NameServer(daemons("b"), "--seed", a.daemon.address)) as b:
            b.daemon.kill()
        for file in b.daemon.directory.glob("store.sqlite*"):
            file.unlink()
        with paused(a.daemon.pid):
            b.daemon.launch(*b.options[:2])
            wait_until(lambda: b.daemon.log.read_text().count("daemon.started") == 2)
            assert {b.records(it) for it in ("web.service", "no.service", "a.node", "no.node")} == {
                "SERVFAIL"
            }
        assert wait_until(lambda: (it := b.records("web.service")) != "SERVFAIL" and it) == ["127.0.0.1"]


def test_start_on_a_full_disk(daemons):
    """A node that cannot contact its cluster for lack of space answers SERVFAIL, until it has space."""
    with small_disk((daemon := daemons("a")).directory, 8), closing(NameServer(daemon)) as a:
        try:
            daemon.terminate()
            (daemon.directory / "reserve").unlink(missing_ok=True)
            fill_up(daemon.directory / "ballast")
            daemon.launch(*a.options)
            wait_until(lambda: "store.full" in daemon.log.read_text())
            assert a.records("web.service") == "SERVFAIL"

            enlarge(daemon.directory)
            daemon.await_ready()
            assert a.records("a.node") == outcome(a.ask("a.node")) == ["127.0.0.1"]
        finally:
            daemon.kill()


@pytest.mark.parametrize("size_mib", [8, 32], ids=["no reserve", "reserve"])
def test_a_disk_that_fills_up_offers_no_outdated_instance(daemons, size_mib):
    """A full node misses withdrawals, so it lists nothing. Others do not trust the states that it cannot change."""
    with small_disk((daemon := daemons("a")).directory, size_mib), closing(NameServer(daemon)) as a:
        try:
            with closing(NameServer(daemons("b"), "--seed", daemon.address)) as b:
                daemons.await_links()
                a.register("web", Registration(80, "10.0.0.1"))
                b.register("web", Registration(80, "10.0.0.2"))
                for server in a, b:
                    server.await_records("web.service", ["10.0.0.1", "10.0.0.2"])
                fill_up(daemon.directory / "ballast")
                b.await_records("web.service", ["10.0.0.2"])
                assert "the disk of a is full" in b.client.catalog()[0]["reason"]
                b.register("web", Registration(80, "10.0.0.2", state="failing"))
                for name in "web.service", "new.service":
                    a.await_records(name, "SERVFAIL")
                assert a.records("b.node") == ["127.0.0.1"]
                with pytest.raises(PeernodeError, match="its disk is full"):
                    a.client.catalog()

                enlarge(daemon.directory)
                for server in a, b:
                    server.await_records("web.service", ["10.0.0.1"])
        finally:
            daemon.kill()


@pytest.mark.parametrize(("bind", "hosts"), [("0.0.0.0", ["127.0.0.5"]), ("[::]", ["127.0.0.5", "::1"])])
def test_reply_comes_from_the_address_asked(tmp_path, bind, hosts):
    """On a wildcard address, a client that checks the source accepts the reply. The start warns of the open port."""
    with name_server(tmp_path, bind=bind) as server:
        for host in hosts:
            assert outcome(ask(server.port, query("a.node"), host=host)) == ["127.0.0.1"]
        assert "warning: DNS has no login" in server.daemon.log.read_text()


def test_query_that_arrives_during_the_start(tmp_path):
    """A query that is queued before the server reads the socket is also answered from the address asked."""
    late = """
import trio
from peernode.frontends.dns.server import DnsServer
serve = DnsServer.serve_udp
async def serve_late(self, sock):
    await trio.lowlevel.wait_readable(sock)
    await serve(self, sock)
DnsServer.serve_udp = serve_late
"""
    with name_server(tmp_path, bind="0.0.0.0", prefix=patched(late)) as server:
        assert outcome(ask(server.port, query("a.node"), host="127.0.0.5")) == ["127.0.0.1"]


def test_require_user_does_not_cover_dns(tmp_path):
    """With `--require-user`, the port answers without a login, and the start says so."""
    with name_server(tmp_path, "--require-user") as server:
        assert server.records("a.node") == ["127.0.0.1"]
        assert "warning: DNS has no login" in server.daemon.log.read_text()


def test_variable_and_configuration_file(daemons, tmp_path):
    """Both options work as a variable and as a key, and another domain replaces the default one."""
    port = free_port()
    (config := tmp_path / "node.toml").write_text('dns-domain = "Lab.Example."\n')
    daemons("a").start("--config", str(config), prefix=("env", f"PEERNODE_DNS=127.0.0.1:{port}"))

    assert outcome(ask(port, query("a.node.lab.example."))) == ["127.0.0.1"]
    assert outcome(ask(port, query("a.node"))) == "REFUSED"


def test_dns_code_is_loaded_only_when_enabled(daemons):
    """A daemon without `--dns` imports neither dnspython nor the server."""
    log = daemons("a").start(prefix=("env", "PYTHONPROFILEIMPORTTIME=1")).log.read_text()

    modules = {line.rpartition("|")[2].strip() for line in log.splitlines()}
    assert "trio" in modules
    assert {it for it in modules if "dns" in it.split(".")} <= {
        f"peernode.frontends.dns{it}" for it in ("", ".config")
    }


@pytest.mark.parametrize(
    ("options", "says"),
    [
        (("--dns-domain", "lab"), "add --dns"),
        (("--dns", "127.0.0.1:99999"), "--dns: "),
        (("--dns", "127.0.0.1:0", "--witness"), "a witness cannot serve DNS"),
        *(
            (("--dns", "127.0.0.1:0", "--dns-domain", it), "not a domain name")
            for it in (".", "a b", "a." * 90)
        ),
    ],
)
def test_invalid_options(daemons, options, says):
    """The daemon exits with 2 and names the mistake."""
    (daemon := daemons("a")).launch(*options)

    assert daemon.wait() == 2 and says in daemon.log.read_text()


@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_DGRAM])
def test_port_in_use(daemons, kind):
    """If the TCP or the UDP port is taken, the error has the cause and the remedy."""
    with socket.socket(type=kind) as occupant:
        occupant.bind(("127.0.0.1", port := free_port()))
        (daemon := daemons("a")).launch("--dns", f"127.0.0.1:{port}")
        assert daemon.wait() == 1

    log = daemon.log.read_text()
    assert f"--dns: cannot listen on 127.0.0.1:{port}: Address already in use" in log
    assert "choose a free port: --dns " in log


def test_idle_connections_keep_no_client_out(tmp_path):
    """A host that fills the port loses its own oldest connections, and `health` names it."""
    with name_server(tmp_path) as server, ExitStack() as stack:
        other = stack.enter_context(server.connect())
        idle = [stack.enter_context(server.connect(source="127.0.0.2")) for _ in range(DNS_CLIENTS_MAX + 5)]

        assert idle[0].recv(1) == b"" and server.records("a.node") == ["127.0.0.1"]
        dns.query.send_tcp(other, query("a.node"))
        assert outcome(dns.query.receive_tcp(other)[0]) == ["127.0.0.1"]
        assert "the DNS port; the host 127.0.0.2" in str(server.client.health())


def test_stalled_connections_are_closed(tmp_path):
    """A client that sends nothing, sends half a query, or reads no responses is disconnected."""
    with name_server(
        tmp_path, prefix=patched("from peernode import limits\nlimits.DNS_IDLE_S = 0.3")
    ) as server:
        server.register("big", *many(50))
        for sent in (b"", b"\0\x30abc", query("big.service", "SRV").to_wire(prepend_length=True) * 1000):
            with server.connect() as sock:
                with suppress(ConnectionError):
                    sock.sendall(sent)
                (poll := select.poll()).register(sock, select.POLLRDHUP)
                assert poll.poll(1000 * DEADLINE_S)


def test_flood_delays_only_its_sender(tmp_path):
    """Another host's query, and a request on the socket, overtake the queue of a flood, whose excess is dropped."""
    slow = "import time\nfrom peernode.frontends.dns import server\nparse = server.parse_query\n"
    slow += "server.parse_query = lambda wire: time.sleep(0.02) or parse(wire)"
    with (
        name_server(tmp_path, prefix=patched(slow)) as server,
        server.connect(socket.SOCK_DGRAM, "127.0.0.2") as flood,
    ):
        wire, answered = query("a.node").to_wire(), 0
        for _ in range(DNS_QUEUED_MAX // 32):  # in bursts that fit into the kernel's buffer
            for _ in range(64):
                flood.send(wire)
            server.client.get("k")

        assert outcome(server.ask("a.node")) == ["127.0.0.1"]
        flood.setblocking(False)
        with suppress(BlockingIOError):
            while flood.recv(512):
                answered += 1
        assert 0 < answered < DNS_QUEUED_MAX // 2


def test_query_reads_only_its_own_service(tmp_path):
    """Queries scan only the keys of the service that they name, and the parents of names scan nothing."""
    spy = "import sys\nfrom peernode.protocol.store_queries import StoreQueries as Q\nscan = Q.scan\n"
    spy += "Q.scan = lambda *a, **k: print('scan', a[2], file=sys.stderr, flush=True) or scan(*a, **k)"
    with name_server(tmp_path, prefix=patched(spy)) as server:
        for name in ("", "service", "_tcp.service", "a.node", "web.service", "_._tcp.service"):
            server.ask(name)

        lines = server.daemon.log.read_text().splitlines()
        assert [it for it in lines if it.startswith("scan")] == ["scan b'services/web/'"]


def test_large_service_is_read_in_pages(tmp_path):
    """The daemon does its other work between the pages of a service, and the answer has the instances of all."""
    spy = """
import sys, trio
from peernode.features import catalog
from peernode.protocol.store_queries import StoreQueries
catalog.SCAN_ITEMS_MAX, scan = 10, StoreQueries.scan
def spy(*args, **settings):
    print("page", file=sys.stderr, flush=True)
    trio.lowlevel.current_trio_token().run_sync_soon(lambda: print("other", file=sys.stderr, flush=True))
    return scan(*args, **settings)
StoreQueries.scan = spy
"""
    with name_server(tmp_path, prefix=patched(spy)) as server:
        server.register("big", *many(55))

        assert len(server.records("big.service")) == 55
        assert "page\n" * 6 not in (log := server.daemon.log.read_text()) and log.count("page\n") == 6
