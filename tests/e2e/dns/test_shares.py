"""Tests that a service with slow host names or many keys costs only itself, and what survives a resolver's outage."""

import socket
import threading
from contextlib import closing

import dns.message
import dns.name
import dns.rcode
import dns.resolver
import pytest
import trio
from trio.testing import MockClock

from peernode.frontends.dns import host_names
from peernode.frontends.dns.host_names import HostNames
from peernode.limits import DNS_HOST_STALE_S, DNS_LOOKUPS_MAX, DNS_NAMES_KEPT, DNS_OWNER_LOOKUPS_MAX
from peernode.log import Log
from peernode.protocol.limits import VALUE_BYTES_MAX
from peernode.service_keys import Registration

from ...waiting import DEADLINE_S, wait_until
from ..harness.patched_daemon import patched
from .fake_resolver import FAKE_RESOLVER
from .name_server import many, name_server, outcome, query

SMALL_PAGES = """
from peernode import limits
limits.DNS_ANSWERS_MAX = 20
from peernode.features import catalog
catalog.SCAN_ITEMS_MAX = 2
read_page, asked = catalog.read_page, set()
def read_endlessly(api, service, after):
    asked.add(service)
    is_endless = service == "endless" and "small" not in asked
    return {"instances": [], "next": b"k"} if is_endless else read_page(api, service, after)
catalog.read_page = read_endlessly
"""
HUNG_NAMES = FAKE_RESOLVER.replace('host == "hung.example"', 'host.startswith("hung")')


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with name_server(tmp_path_factory.mktemp("dns"), prefix=patched(SMALL_PAGES + HUNG_NAMES)) as server:
        yield server


def test_names_that_time_out_delay_only_their_service(server):
    """Another service is resolved, even if it shares a host name with the one whose lookups hang."""
    server.register("slow", *(Registration(1, f"hung{it}.example") for it in range(12)))
    assert server.records("slow.service") == "SERVFAIL"
    server.register("slow", Registration(1, "db.example"))
    server.register("db", Registration(1, "db.example"))

    server.ask("slow.service")
    server.await_records("db.service", ["10.0.0.9"])


def test_unrelated_keys_do_not_hide_instances(server):
    """Instances on both sides of many pages of other keys are found."""
    for number in range(21):
        server.client.put(f"services/web/b{number}", bytes(VALUE_BYTES_MAX))
    server.register("web", Registration(1, "10.0.0.1"))
    server.client.put("services/web/z", Registration(1, "10.0.0.2").encode(), while_alive=True)

    assert server.records("web.service") == ["10.0.0.1", "10.0.0.2"]


def test_any_number_of_instances_is_sampled(server):
    """A service with more than 20 pages is answered, and every instance gets its turn."""
    server.register("big", *many(45))
    seen = set(server.records("big.service"))
    assert len(seen) == 20

    wait_until(lambda: seen.update(server.records("big.service")) or len(seen) == 45)


def test_a_long_read_delays_no_other_service(server):
    """A query overtakes an earlier one of the same host, whose service is still being read."""
    with server.connect(socket.SOCK_DGRAM) as sock:
        sock.send(query("endless.service").to_wire())
        assert server.records("small.service") == "NXDOMAIN"
        assert outcome(dns.message.from_wire(sock.recv(512))) == "NXDOMAIN"


def run_with_hosts(scenario) -> None:
    """Run `scenario(hosts, clock)` on a clock that moves only when told to."""

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            await scenario(HostNames(nursery, Log("error", lambda: 0)), clock)
            nursery.cancel_scope.cancel()

    trio.run(main, clock=(clock := MockClock()))


def test_names_known_to_be_slow_leave_the_threads_free(monkeypatch):
    """However many services have names that time out again, a prompt name is looked up at once."""
    slow = [(f"s{it // DNS_OWNER_LOOKUPS_MAX}", f"slow{it}") for it in range(2 * DNS_LOOKUPS_MAX)]

    async def look_up(name):
        await trio.sleep(10 if name.startswith("slow") else 0)
        return (name,)

    async def scenario(hosts, clock):
        clock.autojump_threshold = 0
        for _ in range(2):
            await trio.sleep(DNS_HOST_STALE_S * 3)
            async with trio.open_nursery() as nursery:
                for owner, name in slow:
                    nursery.start_soon(hosts.refresh, owner, [name])
        await hosts.refresh("db", ["prompt"])
        assert hosts.addresses("db", "prompt") == ("prompt",)

    monkeypatch.setattr(host_names, "_resolve_in_thread", look_up)
    run_with_hosts(scenario)


@pytest.mark.parametrize(("services", "is_kept"), [(1, True), (4, False)])
def test_one_service_cannot_fill_the_cache(monkeypatch, services, is_kept):
    """The last known address of a service outlasts any number of host names of one other. The cache is bounded."""

    async def look_up(name):
        if name != "known":
            await trio.sleep_forever()
        return (name,)

    async def scenario(hosts, clock):
        clock.autojump_threshold = 0
        await hosts.refresh("db", ["known"])
        for number in range(services):
            await hosts.refresh(f"s{number}", [f"h{it}" for it in range(DNS_NAMES_KEPT // services)])
        assert bool(hosts.addresses("db", "known")) == is_kept

    monkeypatch.setattr(host_names, "_resolve_in_thread", look_up)
    run_with_hosts(scenario)


@pytest.mark.parametrize(("code", "is_kept"), [("SERVFAIL", True), ("NXDOMAIN", False), ("NOERROR", False)])
def test_only_a_name_server_can_deny_a_name(monkeypatch, code, is_kept):
    """With `files dns myhostname`, the C library calls a name unknown during an outage. Its address is kept."""
    answers = [[(0, 0, 0, "", ("10.0.0.9", 0))]]

    def getaddrinfo(*_, **__):
        if not answers:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return answers.pop()

    def configure(resolver, _):
        resolver.port, resolver.lifetime, resolver.timeout = sock.getsockname()[1], DEADLINE_S, DEADLINE_S
        resolver.nameservers, resolver.domain = ["127.0.0.1"], dns.name.root

    def answer_once():
        wire, sender = sock.recvfrom(512)
        (response := dns.message.make_response(dns.message.from_wire(wire))).set_rcode(
            dns.rcode.from_text(code)
        )
        sock.sendto(response.to_wire(), sender)

    async def scenario(hosts, clock):
        await hosts.refresh("db", ["db.example."])
        assert hosts.addresses("db", "db.example.")
        clock.jump(DNS_HOST_STALE_S + 1)
        await hosts.refresh("db", ["db.example."])
        assert bool(hosts.addresses("db", "db.example.")) == is_kept

    with closing(socket.socket(type=socket.SOCK_DGRAM)) as sock:
        sock.bind(("127.0.0.1", 0))
        sock.settimeout(DEADLINE_S)
        monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
        monkeypatch.setattr(dns.resolver.Resolver, "read_resolv_conf", configure)
        (thread := threading.Thread(target=answer_once)).start()
        run_with_hosts(scenario)
        thread.join()
