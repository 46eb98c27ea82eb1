"""Looks up the host names that members and instances have in place of an IP address.

The zone cannot pass such a name on: a CNAME may not stand beside other records, and a proxy would ask this server
for its target. So the node asks its machine's resolver, only for names that were registered.
"""

from __future__ import annotations

import socket
from dataclasses import dataclass
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address
from math import inf

import trio

from ...limits import (
    ADDRESSES_OF_NAME_MAX,
    DNS_HOST_REFRESH_S,
    DNS_HOST_STALE_S,
    DNS_HOST_WAIT_S,
    DNS_LOOKUPS_MAX,
    DNS_NAMES_KEPT,
)
from ...log import Log

Address = IPv4Address | IPv6Address


@dataclass(slots=True)
class Host:
    """What is known about a host name. `done` is set at the end of the lookup that is in progress, if any."""

    addresses: tuple[Address, ...] = ()
    looked_up_s: float = -inf
    wait_until_s: float = -inf
    done: trio.Event | None = None


class HostNames:
    """A cache of the addresses of host names, which is refreshed in the background while queries use it."""

    def __init__(self, nursery: trio.Nursery, log: Log) -> None:
        self._nursery, self._log = nursery, log
        self._hosts: dict[str, Host] = {}
        self._threads = trio.CapacityLimiter(DNS_LOOKUPS_MAX)

    def addresses(self, name: str) -> tuple[Address, ...]:
        """Return the known addresses of a host name or an IP address, with IPv4 first."""
        if (literal := parse_address(name)) is not None:
            return (literal,)
        return self._hosts[name].addresses if name in self._hosts else ()

    async def refresh(self, names: list[str]) -> None:
        """Start the lookups that are due, and wait briefly for those whose last result is too old to be used."""
        for host in [it for it in map(self._refreshed, names) if it is not None]:
            if host.done is not None and trio.current_time() < host.wait_until_s:
                with trio.move_on_at(host.wait_until_s):
                    await host.done.wait()

    def _refreshed(self, name: str) -> Host | None:
        if name not in self._hosts and len(self._hosts) >= DNS_NAMES_KEPT:
            if (oldest := next((it for it, host in self._hosts.items() if host.done is None), None)) is None:
                return None
            del self._hosts[oldest]
        host, now_s = self._hosts.setdefault(name, Host()), trio.current_time()
        if host.done is None and now_s > host.looked_up_s + DNS_HOST_REFRESH_S:
            host.done = trio.Event()
            host.wait_until_s = (
                now_s + DNS_HOST_WAIT_S if now_s > host.looked_up_s + DNS_HOST_STALE_S else -inf
            )
            self._nursery.start_soon(self._look_up, name, host, host.done)
        return host

    async def _look_up(self, name: str, host: Host, done: trio.Event) -> None:
        try:
            async with self._threads:
                found = await trio.socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
            addresses = {ip_address(address[0]) for *_, address in found}
            host.addresses = tuple(sorted(addresses, key=lambda it: (it.version, it))[:ADDRESSES_OF_NAME_MAX])
        except (OSError, ValueError) as error:  # a member may advertise any text as its address
            self._log.repeated("dns.host_not_found", host=name, why=str(error))
            if not (isinstance(error, socket.gaierror) and error.errno == socket.EAI_AGAIN):
                host.addresses = ()
        host.looked_up_s, host.done = trio.current_time(), None
        done.set()


@lru_cache(DNS_NAMES_KEPT)
def parse_address(text: str) -> Address | None:
    """Return the IP address that `text` spells, without its scope, or None if it is a host name."""
    try:
        address = ip_address(text.partition("%")[0])
    except ValueError:
        return None
    return (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address
