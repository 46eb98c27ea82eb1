"""Tests the content and the format of DNS responses. docs/reference/dns.md specifies them."""

import socket
from collections import Counter

import dns.edns
import dns.message
import dns.opcode
import pytest
from dns import flags, rcode

from peernode.service_keys import Registration

from ..harness.patched_daemon import patched
from .fake_resolver import FAKE_RESOLVER
from .name_server import DOMAIN, ask, many, name_server, outcome, query

pytestmark = pytest.mark.fast

V6_TARGET = f"fd00{'0' * 27}7.addr.{DOMAIN}."
WEB = [f"1 1 8000 127-0-0-1.addr.{DOMAIN}.", f"1 1 8001 127-0-0-1.addr.{DOMAIN}."]
WEB += [f"1 1 8003 {V6_TARGET}", f"1 5 8002 10-0-0-4.addr.{DOMAIN}."]
SOA = f"a.node.{DOMAIN}. hostmaster.{DOMAIN}. 1 3600 600 86400 1"


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with name_server(tmp_path_factory.mktemp("dns"), prefix=patched(FAKE_RESOLVER)) as server:
        local, failing = (
            [Registration(8000), Registration(8001)],
            Registration(1, "10.9.9.9", state="failing"),
        )
        server.register(
            "web", *local, Registration(8002, "10.0.0.4", 5), Registration(8003, "fd00::7"), failing
        )
        server.register("down", *(failing._replace(state=it) for it in ("starting", "failing", "draining")))
        server.register("big", *many(200))
        server.register("ten", *many(10))
        for host in ("db", "gone", "hung"):
            server.register(host, Registration(5432, f"{host}.example"))
        server.register("partly", Registration(1, "gone.example"), Registration(1, "10.0.0.4"))
        yield server


@pytest.mark.parametrize("tcp", [False, True])
@pytest.mark.parametrize(
    ("name", "rdtype", "expected"),
    [
        *((it, "A", ["10.0.0.4", "127.0.0.1"]) for it in ("web.service", "_web._tcp.service")),
        *((it, "AAAA", ["fd00::7"]) for it in ("web.service", "_web._tcp.service", V6_TARGET)),
        *((it, "SRV", WEB) for it in ("web.service", "_web._tcp.service")),
        ("a.node", "A", ["127.0.0.1"]),
        ("a.node", "ANY", ["127.0.0.1"]),
        ("10-0-0-4.addr", "A", ["10.0.0.4"]),
        ("", "SOA", [SOA]),
        ("", "NS", [f"a.node.{DOMAIN}."]),
        ("db.service", "A", ["10.0.0.9"]),
        ("db.service", "AAAA", ["fd00::7"]),
        ("db.service", "SRV", [f"1 1 5432 10-0-0-9.addr.{DOMAIN}."]),
        ("partly.service", "A", ["10.0.0.4"]),
    ],
)
def test_records(server, name, rdtype, expected, tcp):
    """Each form of name has authoritative records with a TTL of 1 s, and only those of passing instances."""
    response = server.ask(name, rdtype, tcp=tcp)

    assert outcome(response) == expected
    assert flags.to_text(response.flags) == "QR AA RD"
    assert {it.ttl for it in response.answer} == {1}


NODATA = [(it, "A") for it in ("", "service", "_tcp.service", "node", "addr", "down.service", V6_TARGET)]
NODATA += [("a.node", "AAAA"), ("a.node", "SRV"), ("down.service", "SRV"), ("service", "NS")]
NODATA += [("web.service", it) for it in ("TXT", "NS", "SOA", "CNAME", "HTTPS", "TYPE65280")]
ABSENT = [
    "no.service",
    "_no._tcp.service",
    "no.node",
    "no",
    "x.web.service",
    "web._tcp.service",
    "we.service",
]
ABSENT += [
    "_web._udp.service",
    "_._tcp.service",
    "_web.service",
    "*.service",
    r"web/a-0.service",
    r"\255.service",
]
ABSENT += ["10-0-0.addr", "010-0-0-4.addr", r"10\.0-0-4.addr", "fd00.addr", r"web\.service", "x.a.node"]


@pytest.mark.parametrize(
    ("name", "rdtype", "expected"), [*((*it, []) for it in NODATA), *((it, "A", "NXDOMAIN") for it in ABSENT)]
)
def test_negative_answers(server, name, rdtype, expected):
    """Only a name with nothing at or below it is NXDOMAIN. The SOA limits negative caching to 1 s."""
    response = server.ask(name, rdtype)

    assert outcome(response) == expected and response.flags & flags.AA
    assert [it.to_text() for it in response.authority] == [f"{DOMAIN}. 1 IN SOA {SOA}"]


@pytest.mark.parametrize("name", ["gone.service", "hung.service"])
def test_unresolved_host_is_a_failure(server, name):
    """If no instance's host name can be resolved, the node does not claim that the service has no address."""
    assert [server.records(name, it) for it in ("A", "SRV")] == ["SERVFAIL"] * 2
    assert server.records("a.node") == ["127.0.0.1"]


def test_targets_have_addresses(server):
    """Each SRV target is uncompressed, and has its address once in the additional section, as a query finds it."""
    response = server.ask("web.service", "SRV")

    targets = {it[0].target for it in response.answer}
    assert sorted(it.name for it in response.additional) == sorted(targets)
    assert all(it.to_wire() in response.wire for it in targets)
    for rrset in response.additional:
        assert server.records(str(rrset.name), rrset.rdtype.name) == [str(rrset[0])]


def test_letter_case_is_ignored_and_preserved(server):
    """The question and the owners of the answer repeat the name as it was asked, which some resolvers verify."""
    for name in ("_WeB._TcP.sErViCe.PeerNode.INTERNAL.", "_web._tcp.SERVICE.peernode.internal."):
        response = server.ask(name, "SRV")
        assert [str(it.name) for it in (*response.question, *response.answer)] == [name] * 5
    assert server.records("A.NODE") == ["127.0.0.1"] and server.records(V6_TARGET.upper(), "AAAA") == [
        "fd00::7"
    ]


@pytest.mark.parametrize(("rdtype", "heavy"), [("A", "10.0.0.4"), ("SRV", WEB[-1])])
def test_order_is_random_and_weighted(server, rdtype, heavy):
    """Every record is sometimes first, and that of the instance with the weight 5 most often."""
    first = Counter(str(server.ask("web.service", rdtype).answer[0][0]) for _ in range(200))

    assert sorted(first) == server.records("web.service", rdtype)
    assert first.most_common(1)[0][0] == heavy


@pytest.mark.parametrize(
    ("offered", "limit"), [(None, 512), (100, 512), (700, 700), (1232, 1232), (65535, 1232)]
)
@pytest.mark.parametrize("rdtype", ["A", "SRV"])
def test_truncation(server, rdtype, offered, limit):
    """A datagram is filled up to the size that the client offers, from 512 to 1,232 bytes, and keeps its OPT."""
    response = server.ask("big.service", rdtype, payload=offered)

    assert response.flags & flags.TC and limit - 60 < len(response.wire) <= limit
    assert (response.edns, response.payload) == ((-1, 0) if offered is None else (0, 1232))


def test_missing_additional_records_are_no_truncation(server):
    """A complete answer has no TC, even if the addresses of its targets do not fit."""
    response = server.ask("ten.service", "SRV", payload=660)

    assert len(response.answer) == 10 > len(response.additional) and not response.flags & flags.TC


def test_edns(server):
    """An unknown version gets BADVERS. Unknown options and flags are ignored, and DO is copied (RFC 6891, 3225)."""
    newer = server.ask("a.node", use_edns=1)
    option = dns.edns.GenericOption(65001, b"x")
    unknown = server.ask(
        "a.node", use_edns=0, want_dnssec=True, ednsflags=0x40, options=[option], flags=flags.AD | 0x40
    )

    assert (newer.rcode(), newer.edns, newer.answer) == (rcode.BADVERS, 0, [])
    assert (outcome(unknown), unknown.ednsflags, unknown.options) == (["127.0.0.1"], flags.DO, ())
    assert unknown.flags == flags.QR | flags.AA


@pytest.mark.parametrize(
    ("name", "rdtype", "rdclass"),
    [
        *((it, "A", "IN") for it in ("example.com.", "internal.", ".", f"x{DOMAIN}.", f"{DOMAIN}.example.")),
        *(("", it, "IN") for it in ("AXFR", "IXFR")),
        ("a.node", "A", "CH"),
    ],
)
def test_refusals(server, name, rdtype, rdclass):
    """Other zones, other classes and transfers are refused, without a referral or an offer of recursion."""
    response = server.ask(name, rdtype, rdclass=rdclass, tcp=True)

    assert outcome(response) == "REFUSED" and response.section_count("AUTHORITY") == 0
    assert not response.flags & (flags.AA | flags.RA)


def test_other_operations_are_not_implemented(server):
    """A notification gets NOTIMP."""
    message = query("", "SOA")
    message.set_opcode(dns.opcode.NOTIFY)

    assert outcome(ask(server.port, message)) == "NOTIMP"


def test_responses_and_malformed_messages_get_no_reply(server):
    """Over UDP the next reply is that to the next valid query. A TCP connection is closed."""
    plain, edns = query("a.node", id=1).to_wire(), query("a.node", id=1, use_edns=0).to_wire()
    dropped = [edns[:size] for size in range(len(edns))]
    dropped += [
        server.ask("a.node").wire,
        plain + b"x",
        plain + bytes(2000),
        plain[:12] + b"\xc0\x0c\0\1\0\1",
    ]
    dropped += [
        edns[:11] + b"\2" + edns[12:] + edns[-11:],
        edns[:-1] + b"\1x",
        edns[:-11] + b"\1x" + edns[-11:],
    ]
    dropped += [plain[:5] + b"\2" + plain[6:] + plain[12:], plain[:4] + bytes(8)]

    with server.connect(socket.SOCK_DGRAM) as sock:
        for wire in (*dropped, query("a.node", id=2).to_wire()):
            sock.send(wire)
        assert dns.message.from_wire(sock.recv(2000)).id == 2
    for wire in dropped:
        with server.connect() as sock, pytest.raises((EOFError, ConnectionResetError)):
            sock.sendall(len(wire).to_bytes(2) + wire)
            dns.query.receive_tcp(sock)


def test_tcp_pipelining(server):
    """Queries that arrive together or in pieces are all answered, also after the client has closed its side."""
    wire = b"".join(query("big.service", "SRV", id=it).to_wire(prepend_length=True) for it in range(4))

    with server.connect() as sock:
        sock.sendall(wire[: len(wire) // 4 + 1])
        responses = [dns.query.receive_tcp(sock)[0]]
        sock.sendall(wire[len(wire) // 4 + 1 :])
        sock.shutdown(socket.SHUT_WR)
        responses += [dns.query.receive_tcp(sock)[0] for _ in range(3)]
        assert sock.recv(1) == b""

    assert [(it.id, len(it.answer[0]), len(it.additional)) for it in responses] == [
        (it, 200, 200) for it in range(4)
    ]
