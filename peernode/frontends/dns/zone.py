"""Decides which names exist in the zone, and which records they have.

    DOMAIN                                  SOA, NS
    NAME.service, _NAME._tcp.service        A, AAAA and SRV of the passing instances
    MEMBER.node                             A and AAAA of a live member, if they lead to it from here
    ADDRESS.addr                            the address that the label spells; the target of SRV records

The parents of these names exist without records. NXDOMAIN for one of them would deny all names below it (RFC 8020).
A target spells its address so that it resolves on every node, also just after its instance or member has gone.
"""

import struct
from collections import OrderedDict
from contextlib import suppress
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address
from typing import NamedTuple
from weakref import WeakValueDictionary

import trio
from dns import name as names
from dns import opcode, rcode, rdataset
from dns.name import Name
from dns.rdata import GenericRdata
from dns.rdataclass import IN
from dns.rdataset import Rdataset
from dns.rdatatype import AAAA, ANY, AXFR, IXFR, NS, SOA, SRV, A, RdataType

from peernode.protocol.errors import RequestError
from peernode.protocol.membership.table import GONE_STATES

from ...api.api import Api
from ...api.reachability import is_reachable_here
from ...features.catalog import read_page
from ...limits import DNS_ANSWERS_MAX, DNS_CACHE_S, DNS_NAMES_KEPT, DNS_TTL_S
from ...net.address import split_address
from ...responses import ServiceInstance
from ...service_keys import is_dns_label, offered
from .host_names import Address, HostNames, parse_address
from .messages import Query, Response

ADDRESS_TYPES = {4: A, 6: AAAA}
"""The record type for each version of IP."""
READ_REUSE = 4
"""The result of a slow read is kept this many times as long as the read took, up to the TTL."""


class Endpoint(NamedTuple):
    """An instance, or with port 0 a member or a bare address. `host` is an IP address or a host name."""

    host: str
    port: int = 0
    weight: int = 1


class Found(NamedTuple):
    """What an existing name stands for. `host_names` are the hosts that need a lookup, on behalf of `owner`."""

    endpoints: list[Endpoint]
    host_names: list[str]
    owner: str = ""


class Zone:
    """The names under `domain`. `is_offline` means that the node has started without contact to its cluster."""

    def __init__(self, api: Api, domain: str, hosts: HostNames, *, is_offline: bool) -> None:
        self._api = api
        self._hosts = hosts
        self._is_offline = is_offline
        self._origin, self._random = names.from_text(domain), api.runtime.environment.random()
        server = f"{api.node.config.name}.node.{self._origin}"
        soa = f"{server} hostmaster.{self._origin} 1 3600 600 86400 {DNS_TTL_S}"
        self._soa = (self._origin, rdataset.from_text(IN, SOA, DNS_TTL_S, soa))
        self._apex = {SOA: self._soa[1], NS: rdataset.from_text(IN, NS, DNS_TTL_S, server), ANY: self._soa[1]}
        self._cache: OrderedDict[Name, tuple[float, Found | rcode.Rcode]] = OrderedDict()
        self._target = lru_cache(DNS_NAMES_KEPT)(self._target_of)
        self._reading = WeakValueDictionary[Name, trio.Lock]()
        self._page_turn = trio.Lock()

    def find_nowait(self, query: Query) -> Found | rcode.Rcode | None:
        """Return the result of `find`, or None if that needs a read."""
        if query.edns is not None and query.edns.version != 0:
            return rcode.BADVERS
        if opcode.from_flags(query.flags) != opcode.QUERY:
            return rcode.NOTIMP
        if query.rdclass != IN or query.rdtype in (AXFR, IXFR) or not query.name.is_subdomain(self._origin):
            return rcode.REFUSED
        if self._is_offline or self._api.store.queries.filling_error is not None:
            return rcode.SERVFAIL
        now_s = trio.current_time()
        while self._cache and next(iter(self._cache.values()))[0] <= now_s:
            self._cache.popitem(last=False)
        expires_s, found = self._cache.get(query.name, (now_s, None))
        return found if expires_s > now_s else None

    async def find(self, query: Query) -> Found | rcode.Rcode:
        """Return what the name of a query stands for, or the error code with which to respond."""
        reading = self._reading.setdefault(query.name, trio.Lock())
        async with reading:
            if (found := self.find_nowait(query)) is None:
                started_s, labels = trio.current_time(), query.name.labels[: -len(self._origin)]
                found = await self._read([label.lower().decode("latin-1") for label in labels])
                now_s = trio.current_time()
                kept_s = min(DNS_TTL_S, max(DNS_CACHE_S, READ_REUSE * (now_s - started_s)))
                self._cache.pop(query.name, None)
                self._cache[query.name] = (now_s + kept_s, found)
            return found

    def respond(self, query: Query, found: Found | rcode.Rcode) -> Response:
        """Return the response to a query, given the result of `find`."""
        if not isinstance(found, Found):
            return Response(found, authority=[self._soa] if found == rcode.NXDOMAIN else [])
        if query.rdtype in self._apex and query.name == self._origin:
            return Response(rcode.NOERROR, [(query.name, self._apex[query.rdtype])])
        located = [
            (endpoint, addresses)
            for endpoint in found.endpoints
            if (addresses := self._hosts.addresses(found.owner, endpoint.host))
        ]
        if found.endpoints and not located and query.rdtype in (A, AAAA, SRV, ANY):
            return Response(rcode.SERVFAIL)
        response = self._services(query, located) if query.rdtype == SRV else self._addresses(query, located)
        return response or Response(rcode.NOERROR, authority=[self._soa])

    async def _read(self, labels: list[str]) -> Found | rcode.Rcode:
        match labels:
            case [] | ["service"] | ["_tcp", "service"] | ["node"] | ["addr"]:
                return Found([], [])
            case [service, "service"]:
                return await self._read_service(service)
            case [service, "_tcp", "service"] if service.startswith("_"):
                return await self._read_service(service[1:])
            case [member, "node"]:
                return self._read_member(member)
            case [label, "addr"] if (address := address_of(label)) is not None:
                return found_at([Endpoint(str(address))])
        return rcode.NXDOMAIN

    async def _read_service(self, service: str) -> Found | rcode.Rcode:
        """Read a service page by page, in turn with the others, and keep a random sample of its passing instances."""
        if not is_dns_label(service):
            return rcode.NXDOMAIN
        sample: list[ServiceInstance] = []
        exists = False
        after = None
        salt = self._random.random()
        while True:
            async with self._page_turn:
                page = read_page(self._api, service, after)
            if isinstance(page, RequestError):
                self._api.runtime.log.repeated("dns.not_answered", service=service, why=page.message)
                return rcode.SERVFAIL
            exists = exists or bool(page["instances"])
            passing = offered(sample + page["instances"])
            sample = sorted(
                passing, key=lambda instance: hash((salt, instance["address"], instance["port"]))
            )[:DNS_ANSWERS_MAX]
            if (after := page["next"]) is None:
                endpoints = [
                    Endpoint(instance["address"], instance["port"], instance["weight"]) for instance in sample
                ]
                return found_at(endpoints, f"{service}.service") if exists else rcode.NXDOMAIN

    def _read_member(self, name: str) -> Found | rcode.Rcode:
        node = self._api.node
        live = {
            member.node: member.record for member in node.members.values() if member.state not in GONE_STATES
        }
        named = {
            node_id: record
            for node_id, record in (live | {node.node_id: node.record}).items()
            if record.name == name
        }
        reachable = (record for node_id, record in named.items() if is_reachable_here(self._api, node_id))
        try:
            endpoints = [Endpoint(split_address(record.address)[0]) for record in reachable]
        except ValueError:  # a member may advertise any text as its address
            return rcode.SERVFAIL
        return found_at(endpoints, f"{name}.node") if named else rcode.NXDOMAIN

    def _addresses(
        self, query: Query, located: list[tuple[Endpoint, tuple[Address, ...]]]
    ) -> Response | None:
        """Answer with the addresses of the type asked for. ANY gets only one type, as RFC 8482 allows."""
        rdtype = query.rdtype
        if rdtype == ANY and located:
            rdtype = ADDRESS_TYPES[located[0][1][0].version]
        weights: dict[Address, int] = {}
        for endpoint, addresses in located:
            for address in addresses:
                if ADDRESS_TYPES[address.version] == rdtype:
                    weights[address] = weights.get(address, 0) + endpoint.weight
        answer = ((query.name, record(rdtype, address.packed)) for address in self._shuffled(weights))
        return Response(rcode.NOERROR, answer) if weights else None

    def _services(self, query: Query, located: list[tuple[Endpoint, tuple[Address, ...]]]) -> Response | None:
        weights = {
            (addresses[0], endpoint.port): endpoint.weight for endpoint, addresses in located if endpoint.port
        }
        chosen = self._shuffled(weights)
        # RFC 2782 forbids compressing the target, as dnspython's own class for SRV records would.
        data = (
            struct.pack("!3H", 1, weights[endpoint], endpoint[1]) + self._target(endpoint[0])[1]
            for endpoint in chosen
        )
        additional = (
            (self._target(host)[0], record(ADDRESS_TYPES[host.version], host.packed))
            for host in dict.fromkeys(address for address, _ in chosen)
        )
        answer = ((query.name, record(SRV, rdata)) for rdata in data)
        return Response(rcode.NOERROR, answer, (), additional) if chosen else None

    def _shuffled[T](self, weights: dict[T, int]) -> list[T]:
        """Return the keys in a random order, in which each is first in proportion to its weight."""
        return sorted(weights, key=lambda choice: self._random.expovariate(weights[choice]))[:DNS_ANSWERS_MAX]

    def _target_of(self, address: Address) -> tuple[Name, bytes]:
        target = Name([label_of(address), "addr", *self._origin.labels])
        return target, target.to_digestable()


def found_at(endpoints: list[Endpoint], owner: str = "") -> Found:
    return Found(
        endpoints,
        sorted({endpoint.host for endpoint in endpoints if parse_address(endpoint.host) is None}),
        owner,
    )


def label_of(address: Address) -> str:
    """Spell an address as a label: `10-0-0-4`, or 32 hexadecimal digits for IPv6."""
    return str(address).replace(".", "-") if address.version == 4 else address.packed.hex()


def address_of(label: str) -> Address | None:
    with suppress(ValueError):
        address = IPv4Address(label.replace("-", ".")) if "-" in label else IPv6Address(bytes.fromhex(label))
        return address if label_of(address) == label else None
    return None


@lru_cache(DNS_NAMES_KEPT)
def record(rdtype: RdataType, data: bytes) -> Rdataset:
    return rdataset.from_rdata(DNS_TTL_S, GenericRdata(IN, rdtype, data))
