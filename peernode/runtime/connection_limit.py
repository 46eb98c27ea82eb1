"""Admission control for the client connections of all frontends.

Nothing is limited until a port is full, or clients reach the file descriptors that the daemon reserves. Then:

- A new connection is *anonymous* until it logs in. It is never refused, because it may belong to anyone. Beyond
  `ANONYMOUS_RESERVED` of them, it replaces the oldest anonymous connection of the host or Unix user with the most.
- At its login, it replaces a connection of the client with the most connections. If that is its own client, it is
  refused. This is max-min fairness, and a client is a user, or else a ticket's holder, a Unix user or a host.
- Each process of the daemon's owner is a client of its own, and can use `OWNER_RESERVED` further connections.
"""

import os
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from math import inf

import trio

from peernode.protocol.errors import RequestError

from ..limits import (
    ANONYMOUS_RESERVED,
    CLIENT_CONNECTIONS_KEPT,
    CLIENT_REFUSED_ALERT_S,
    LOGIN_S,
    OWNER_RESERVED,
    RESERVED_FDS,
    UNAUTHENTICATED_MAX,
)
from ..system.resource_limits import files_max

CLOSE_CONNECTIONS_HINT = "make that client use fewer connections, stop it, or take its access away"
RAISE_FILE_LIMIT_HINT = "raise the daemon's limit of open files (LimitNOFILE=, ulimit -n)"
LOGIN_CHECKS = 10
"""`LOGIN_S` is counted in this many steps, so that a pause of the daemon uses up only one of them."""


@dataclass(eq=False, slots=True)
class Slot:
    """One connection's place in the limits. `client` describes who holds it, and `close` disconnects it."""

    client: str = ""
    fds: tuple[int, ...] = ()
    close: Callable[[], None] = lambda: None
    is_owner: bool = False
    is_idle: bool = False
    """Whether the daemon waits for the client, and closing the connection would end no subscription or lock."""
    is_anonymous: bool = True
    login_checks: int = 0
    port: ClientPort | None = None
    """None unless the connection is counted."""

    @property
    def sharer(self) -> str:
        """The client for `Permits`. All anonymous connections count as one."""
        return "" if self.is_anonymous else self.client

    def log_in(self, client: str) -> RequestError | None:
        """Count the connection as one of `client`. If there is no room, return why, and leave it anonymous."""
        if self.port is None or (client == self.client and not self.is_anonymous):
            return None
        return self.port.limit.log_in(self.port, self, client)

    def log_out(self, client: str) -> None:
        if self.port is not None and not self.is_anonymous:
            self.login_checks = 0
            self.port.limit.regroup(self.port, self, client, is_anonymous=True)

    def release(self) -> None:
        if self.port is not None:
            self.port.limit.remove(self.port, self)

    def evict(self) -> None:
        self.release()
        self.close()


class SlotsByClient:
    """A set of connections, grouped by client and oldest first."""

    def __init__(self) -> None:
        self.groups: dict[str, dict[Slot, None]] = {}
        self.count = self.fd_count = 0

    def add(self, slot: Slot) -> None:
        self.groups.setdefault(slot.client, {})[slot] = None
        self.count += 1
        self.fd_count += len(slot.fds)

    def remove(self, slot: Slot) -> None:
        del self.groups[slot.client][slot]
        if not self.groups[slot.client]:
            del self.groups[slot.client]
        self.count -= 1
        self.fd_count -= len(slot.fds)


class SlotPool:
    """The connections that compete for one resource: the places of a port, or the file descriptors."""

    def __init__(self) -> None:
        self.anonymous, self.known = SlotsByClient(), SlotsByClient()

    def side_of(self, slot: Slot) -> SlotsByClient:
        return self.anonymous if slot.is_anonymous else self.known

    def anonymous_victim(self) -> Slot:
        largest = max(self.anonymous.groups.values(), key=len)
        return next(iter(largest))

    def known_victim(self, client: str) -> Slot | None:
        """Return the connection that gives way to a further one of `client`, if any.

        That is an idle one if possible, and otherwise the newest, which is the least likely to hold a lock.
        """
        wanted = len(self.known.groups.get(client, ())) + 1
        for group in sorted(self.known.groups.values(), key=len, reverse=True):
            is_own = next(iter(group)).client == client
            if (is_own or len(group) >= wanted) and (
                idle := next((slot for slot in group if slot.is_idle), None)
            ):
                return idle
            if len(group) > max(wanted, CLIENT_CONNECTIONS_KEPT):
                return next(reversed(group))
        return None

    def busiest_client(self) -> str:
        """Describe the client with the most connections."""
        groups = [
            (len(group), client + suffix)
            for side, suffix in ((self.known, ""), (self.anonymous, " (not logged in)"))
            for client, group in side.groups.items()
        ]
        count, client = max(groups, default=(0, "each client"))
        return f"{client} has {count} of {self.anonymous.count + self.known.count} connections"


class ClientPort(SlotPool):
    """The connections of one frontend. `name` is used in messages, such as "the Redis port"."""

    def __init__(self, limit: ConnectionLimit, name: str, connections_max: int) -> None:
        super().__init__()
        self.limit = limit
        self.name = name
        self.connections_max = connections_max
        self.has_anonymous = trio.lowlevel.ParkingLot()

    def admit(self, slot: Slot) -> Slot:
        """Count a new, anonymous connection, and close another one if room is needed."""
        self.limit.admit(self, slot)
        return slot

    async def enforce_login_deadline(self) -> None:
        """Close the connections that have been anonymous for `LOGIN_S`, until cancelled."""
        while True:
            if not self.anonymous.count:
                await self.has_anonymous.park()
            await trio.sleep(LOGIN_S / LOGIN_CHECKS)
            for slot in [slot for group in self.anonymous.groups.values() for slot in group]:
                slot.login_checks += 1
                if slot.login_checks > LOGIN_CHECKS and slot.is_anonymous and slot.port is not None:
                    slot.evict()
                    await trio.lowlevel.checkpoint()


class ConnectionLimit:
    """Decides for all ports which connections are served. `now_s` is a monotonic clock."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self.all = SlotPool()
        self._borrowed_fds: set[tuple[Slot, int]] = set()
        """The descriptors of clients that are in the reserved range."""
        self._shortage, self._shortage_s = RequestError("overloaded", ""), -inf

    @property
    def recent_shortage(self) -> RequestError | None:
        """Why a connection was recently refused or closed to make room."""
        return self._shortage if self._now_s() < self._shortage_s + CLIENT_REFUSED_ALERT_S else None

    def admit(self, port: ClientPort, slot: Slot) -> None:
        self._add(port, slot)
        reserved = min(ANONYMOUS_RESERVED, files_reserved() // 4)
        if port.anonymous.count > max(reserved, port.connections_max - port.known.count):
            self._evict(port, port.anonymous_victim())
        if self.all.anonymous.fd_count > reserved:
            kept = max(reserved, len(slot.fds), self.all.anonymous.fd_count - self._missing_fds(slot))
            while self.all.anonymous.fd_count > kept and (victim := self.all.anonymous_victim()) is not slot:
                self._evict(self.all, victim)

    def log_in(self, port: ClientPort, slot: Slot, client: str) -> RequestError | None:
        if slot.is_anonymous:
            if not self._make_room(port, slot, client, port.known.count + 1 - port.connections_max, 1):
                return self._report_shortage(port)
            missing = self._missing_fds(slot) - (self.all.anonymous.fd_count - len(slot.fds))
            if not self._make_room(self.all, slot, client, missing, len(slot.fds)):
                return self._report_shortage(self.all)
        self.regroup(port, slot, client, is_anonymous=False)
        return None

    def regroup(self, port: ClientPort, slot: Slot, client: str, *, is_anonymous: bool) -> None:
        if slot.port is not None:  # closing another connection can have closed this one too
            self.remove(port, slot)
            slot.client, slot.is_anonymous = client, is_anonymous
            self._add(port, slot)

    def remove(self, port: ClientPort, slot: Slot) -> None:
        slot.port = None
        port.side_of(slot).remove(slot)
        self.all.side_of(slot).remove(slot)
        self._borrowed_fds.difference_update((slot, fd) for fd in slot.fds)

    def _add(self, port: ClientPort, slot: Slot) -> None:
        slot.port, first_reserved = port, files_for_clients()
        port.side_of(slot).add(slot)
        self.all.side_of(slot).add(slot)
        self._borrowed_fds.update((slot, fd) for fd in slot.fds if fd >= first_reserved)
        if slot.is_anonymous:
            port.has_anonymous.unpark()

    def _make_room(self, pool: SlotPool, slot: Slot, client: str, missing: int, size: int) -> bool:
        """Return whether `slot` may log in, if `pool` would then lack `missing` units, of which it takes `size`."""
        if slot.is_owner and len(pool.known.groups.get(client, ())) < CLIENT_CONNECTIONS_KEPT:
            missing -= min(OWNER_RESERVED, files_reserved() // 8)
        needed = min(missing, size)
        while needed > 0:
            if (victim := pool.known_victim(client)) is None:
                return False
            needed -= len(victim.fds)
            self._evict(pool, victim)
        return True

    def _missing_fds(self, slot: Slot) -> int:
        """Return how many reserved descriptors the clients would use even if they had all the other free ones.

        A new descriptor is always the lowest free one (see open(2)), so duplicating one finds those that are free.
        """
        missing = len(self._borrowed_fds)
        with ExitStack() as probes, suppress(OSError):
            while missing:
                probes.callback(os.close, fd := os.dup(slot.fds[0]))
                if fd >= files_for_clients():
                    break
                missing -= 1
        return missing

    def _evict(self, pool: SlotPool, victim: Slot) -> None:
        if victim.is_anonymous or not victim.is_idle:
            self._report_shortage(pool)
        victim.evict()

    def _report_shortage(self, pool: SlotPool) -> RequestError:
        if isinstance(pool, ClientPort):
            reason = f"the limit of {pool.connections_max} connected clients has been reached on {pool.name}"
            hint = CLOSE_CONNECTIONS_HINT
        else:
            reason = f"client connections have used up the daemon's limit of {files_max()} open files"
            hint = f"{CLOSE_CONNECTIONS_HINT}; if that many are needed, {RAISE_FILE_LIMIT_HINT}"
        self._shortage = RequestError(
            "overloaded", f"{reason}; {pool.busiest_client()}", hint, retryable=True
        )
        self._shortage_s = self._now_s()
        return self._shortage


class Permits:
    """Limits how many connections do something costly at once, without letting one client exclude the others.

    The first `count` permits are open to every client. Another `count // 4` are reserved for clients that hold very
    few. A `holder` is the connection or call that uses permits on behalf of a client, and it takes `weight` of them.
    """

    def __init__(self, count: int) -> None:
        self._count, self._taken = count, 0
        self._holders: dict[object, tuple[str, int]] = {}
        self._held = Counter[str]()

    def is_available(self, holder: object, client: str, weight: int = 1) -> bool:
        reserve = self._count // 4 if self._held[client] <= self._count // 32 else 0
        return holder in self._holders or self._taken + weight <= self._count + reserve

    def take(self, holder: object, client: str, weight: int = 1) -> bool:
        """Give `holder` `weight` permits unless it already has some. Return False if too few are available."""
        if (is_available := self.is_available(holder, client, weight)) and holder not in self._holders:
            self._holders[holder] = client, weight
            self._held[client] += weight
            self._taken += weight
        return is_available

    def release(self, holder: object) -> None:
        if holder in self._holders:
            client, weight = self._holders.pop(holder)
            self._taken -= weight
            self._held[client] -= weight
            if not self._held[client]:
                del self._held[client]


def user_client(name: str) -> str:
    return f"the user {name}"


def host_client(host: str) -> str:
    return f"the host {host}"


def files_for_clients() -> int:
    return files_max() - files_reserved()


def files_reserved() -> int:
    """Return the number of file descriptors that are reserved for the daemon's own use."""
    return min(RESERVED_FDS, files_max() // 4)


def unauthenticated_max() -> int:
    """Return how many connections to the peer port may be in their handshake."""
    return min(UNAUTHENTICATED_MAX, files_reserved() // 4)
