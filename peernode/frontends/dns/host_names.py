"""Looks up the host names that members and instances have in place of an IP address.

The zone cannot pass such a name on: a CNAME may not stand beside other records, and a proxy would ask this server
for its target. So the node asks its machine's resolver, only for names that were registered.

A lookup that times out holds a thread for many seconds. Each *owner*, a service or a member, therefore has its own
entries and queues, and names whose last lookup was slow use other threads than the rest.
"""

import socket
from collections import OrderedDict
from dataclasses import dataclass, field
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address
from math import inf
from weakref import WeakValueDictionary

import trio

from ...limits import (
    ADDRESSES_OF_NAME_MAX,
    DNS_HOST_REFRESH_S,
    DNS_HOST_STALE_S,
    DNS_HOST_WAIT_S,
    DNS_LOOKUPS_MAX,
    DNS_NAMES_KEPT,
    DNS_OWNER_LOOKUPS_MAX,
    DNS_SLOW_LOOKUPS_MAX,
)
from ...log import Log
from ...net.resolver import is_denied, is_unanswered

Address = IPv4Address | IPv6Address


@dataclass(slots=True)
class Host:
    """What is known about a host name. `done` is set at the end of the lookup that is in progress, if any."""

    addresses: tuple[Address, ...] = ()
    looked_up_s: float = -inf
    wait_until_s: float = -inf
    is_slow: bool = False
    done: trio.Event | None = None
    queued: trio.CancelScope = field(default_factory=trio.CancelScope)
    """The scope in which a lookup waits in its owner's queue. Cancelling it has no effect on one that has left it."""


class HostNames:
    """A cache of the addresses of host names, which is refreshed in the background while queries use it."""

    def __init__(self, nursery: trio.Nursery, log: Log) -> None:
        self._nursery, self._log = nursery, log
        self._hosts: OrderedDict[str, OrderedDict[str, Host]] = OrderedDict()
        """The cached hosts by owner and name, with the least recently used first."""
        self._host_count = 0
        self._queues = WeakValueDictionary[tuple[str, bool], trio.Semaphore]()
        self._threads = trio.CapacityLimiter(DNS_LOOKUPS_MAX)
        self._slow_threads = trio.CapacityLimiter(DNS_SLOW_LOOKUPS_MAX)

    def addresses(self, owner: str, name: str) -> tuple[Address, ...]:
        """Return the known addresses of a host name or an IP address, with IPv4 first."""
        if (literal := parse_address(name)) is not None:
            return (literal,)
        return host.addresses if owner in self._hosts and (host := self._hosts[owner].get(name)) else ()

    async def refresh(self, owner: str, names: list[str]) -> None:
        """Start the lookups that are due, and wait briefly for those whose last result is too old to be used."""
        for host in [self._refreshed(owner, name) for name in names]:
            if host.done is not None and trio.current_time() < host.wait_until_s:
                with trio.move_on_at(host.wait_until_s):
                    await host.done.wait()

    def _refreshed(self, owner: str, name: str) -> Host:
        hosts = self._hosts[owner] = self._hosts.pop(owner) if owner in self._hosts else OrderedDict()
        self._host_count += name not in hosts
        host = hosts[name] = hosts.pop(name) if name in hosts else Host()
        if len(hosts) > DNS_NAMES_KEPT // 2:
            self._evict(owner)
        elif self._host_count > DNS_NAMES_KEPT:
            self._evict(next(iter(self._hosts)))
        now_s = trio.current_time()
        if host.done is None and now_s > host.looked_up_s + DNS_HOST_REFRESH_S:
            host.done, host.queued = trio.Event(), trio.CancelScope()
            host.wait_until_s = (
                now_s + DNS_HOST_WAIT_S if now_s > host.looked_up_s + DNS_HOST_STALE_S else -inf
            )
            self._nursery.start_soon(self._look_up_in_turn, owner, name, host, host.done)
        return host

    def _evict(self, owner: str) -> None:
        self._hosts[owner].popitem(last=False)[1].queued.cancel()
        self._host_count -= 1
        if not self._hosts[owner]:
            del self._hosts[owner]

    async def _look_up_in_turn(self, owner: str, name: str, host: Host, done: trio.Event) -> None:
        queue = self._queues.setdefault((owner, host.is_slow), trio.Semaphore(DNS_OWNER_LOOKUPS_MAX))
        with host.queued:
            await queue.acquire()
        if not host.queued.cancelled_caught:
            async with self._slow_threads if host.is_slow else self._threads:
                await self._look_up(owner, name, host)
            queue.release()
        host.done = None
        done.set()

    async def _look_up(self, owner: str, name: str, host: Host) -> None:
        started_s = trio.current_time()
        try:
            host.addresses = await _resolve_in_thread(name)
        except (OSError, ValueError) as error:  # a member may advertise any text as its address
            self._log.repeated("dns.host_not_found", owner, host=name, why=str(error))
            is_outage = isinstance(error, OSError) and is_unanswered(error)
            if host.addresses and not is_outage and await is_denied(name):
                host.addresses = ()
        host.looked_up_s = trio.current_time()
        host.is_slow = host.looked_up_s > started_s + DNS_HOST_WAIT_S


async def _resolve_in_thread(name: str) -> tuple[Address, ...]:
    """Run a blocking lookup in a thread that does not count against those of the rest of the daemon."""
    return await trio.to_thread.run_sync(
        _resolve, name, abandon_on_cancel=True, limiter=trio.CapacityLimiter(1)
    )


def _resolve(name: str) -> tuple[Address, ...]:
    addresses = {
        ip_address(sockaddr[0]) for *_, sockaddr in socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    }
    return tuple(sorted(addresses, key=lambda address: (address.version, address))[:ADDRESSES_OF_NAME_MAX])


@lru_cache(DNS_NAMES_KEPT)
def parse_address(text: str) -> Address | None:
    """Return the IP address that `text` spells, without its scope, or None if it is a host name."""
    try:
        address = ip_address(text.partition("%")[0])
    except ValueError:
        return None
    return (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address
