"""Parses DNS queries and renders responses (RFC 1035), with EDNS (RFC 6891) and truncation (RFC 2181, section 9).

It uses dnspython's parser and renderer, but not `dns.message`, which decodes every record of a query. That tries to
import a module for each unknown class and type, and remembers the result without a limit.
"""

from collections.abc import Iterable
from typing import NamedTuple

from dns import flags, opcode, rcode, renderer
from dns.exception import DNSException, FormError, TooBig
from dns.name import Name, root
from dns.rdata import GenericRdata
from dns.rdataclass import RdataClass
from dns.rdataset import Rdataset, from_rdata
from dns.rdatatype import RdataType
from dns.wire import Parser

from ...limits import DNS_DATAGRAM_BYTES_MAX

CLASSIC_DATAGRAM_BYTES = 512
MESSAGE_BYTES_MAX = 65535
OPT_BYTES = 11
QUERY_RECORDS_MAX = 4
"""The records that a query may have besides its question: OPT, TSIG, and the SOA of an incremental transfer fit."""
ECHOED_FLAGS = int(flags.RD | flags.CD) | opcode.to_flags(opcode.Opcode(15))
OPT = GenericRdata(RdataClass(DNS_DATAGRAM_BYTES_MAX), RdataType.OPT, b"")
"""The OPT record of responses. Its class is the payload size, and its TTL holds the flags."""

Record = tuple[Name, Rdataset]


class Edns(NamedTuple):
    """The fields of a query's OPT record. Its options are ignored."""

    payload_bytes: int
    version: int
    flags: int


class Query(NamedTuple):
    """A well-formed request. `name` has the letter case in which it was sent."""

    id: int
    flags: int
    name: Name
    rdtype: RdataType
    rdclass: int
    edns: Edns | None


class Response(NamedTuple):
    """The code and the sections of a response. Records are taken from the iterables only while they fit."""

    code: rcode.Rcode
    answer: Iterable[Record] = ()
    authority: Iterable[Record] = ()
    additional: Iterable[Record] = ()


def parse_query(wire: bytes) -> Query | None:
    """Return the query in a message, or None if the message is a response or malformed."""
    parser = Parser(wire)
    try:
        query_id, bits, questions, *counts = parser.get_struct("!6H")
        if bits & flags.QR or questions != 1 or sum(counts) > QUERY_RECORDS_MAX:
            return None
        name, (rdtype, rdclass) = parser.get_name(), parser.get_struct("!HH")
        records = [_parse_record(parser) for _ in range(sum(counts))]
    except DNSException:
        return None
    edns = [edns for edns in records if edns is not None]
    if len(edns) > 1 or parser.remaining():
        return None
    return Query(query_id, bits, name, RdataType(rdtype), rdclass, edns[0] if edns else None)


def _parse_record(parser: Parser) -> Edns | None:
    owner = parser.get_name()
    rdtype, payload_bytes, _, version, edns_flags = parser.get_struct("!HHBBH")
    options = Parser(parser.get_counted_bytes(2))
    if rdtype != RdataType.OPT:
        return None
    if len(owner) != 1:
        raise FormError
    while options.remaining():
        options.get_uint16()
        options.get_counted_bytes(2)
    return Edns(payload_bytes, version, edns_flags)


def render(query: Query, response: Response, *, is_tcp: bool) -> bytes:
    """Encode a response. What does not fit is left out, and over UDP a missing answer sets the flag TC."""
    offered_bytes = 0 if query.edns is None else min(query.edns.payload_bytes, DNS_DATAGRAM_BYTES_MAX)
    bytes_max = MESSAGE_BYTES_MAX if is_tcp else max(CLASSIC_DATAGRAM_BYTES, offered_bytes)
    code_flags, edns_flags = rcode.to_flags(response.code)
    output = renderer.Renderer(query.id, flags.QR.value | query.flags & ECHOED_FLAGS | code_flags, bytes_max)
    if response.code in (rcode.NOERROR, rcode.NXDOMAIN):
        output.flags |= flags.AA.value
    output.reserve(0 if query.edns is None else OPT_BYTES)
    output.add_question(query.name, query.rdtype, query.rdclass)
    sections = {
        renderer.ANSWER: response.answer,
        renderer.AUTHORITY: response.authority,
        renderer.ADDITIONAL: response.additional,
    }
    for section, records in sections.items():
        try:
            for owner, rdataset in records:
                output.add_rdataset(section, owner, rdataset, want_shuffle=False)
        except TooBig:
            if section != renderer.ADDITIONAL and not is_tcp:
                output.flags |= flags.TC.value
            break
    output.release_reserved()
    if query.edns is not None:
        opt = from_rdata(edns_flags | query.edns.flags & flags.DO.value, OPT)
        output.add_rdataset(renderer.ADDITIONAL, root, opt)
    output.write_header()
    return output.output.getvalue()
