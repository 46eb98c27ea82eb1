"""Resolves host names, so that a slow name server delays a dial at most once, and occupies few threads.

The C library waits 5 s for each name server that does not respond, and a lookup cannot be interrupted. Each name
therefore has at most one lookup in flight, which outlives the callers that wait for it. Its last answer is kept, and
can be tried meanwhile, as in RFC 8767.
"""

import socket
from ipaddress import ip_address

import trio
lazy from dns import exception, resolver

from ..limits import LOOKUP_S, LOOKUPS_MAX, NAMES_KEPT

Target = tuple[int, tuple[object, ...]]
"""An address family, and a socket address of that family."""


class Lookup:
    """One lookup of a name. `targets` holds the name's previous answer until a new one has arrived."""

    def __init__(self, targets: list[Target]) -> None:
        self.targets = targets
        self.done = trio.Event()
        self._error: OSError | ValueError | None = None

    async def result(self, timeout_s: float = LOOKUP_S) -> list[Target]:
        """Wait for the answer. Raises `OSError`, with EAI_AGAIN if no name server has answered, or `ValueError`."""
        with trio.move_on_after(timeout_s):
            await self.done.wait()
        if not self.done.is_set():
            raise socket.gaierror(socket.EAI_AGAIN, f"no answer from a name server within {timeout_s:.1f} s")
        if self._error is not None:
            raise type(self._error)(*self._error.args)  # a shared exception would collect all tracebacks
        return self.targets

    async def run(self, host: str, port: int, threads: trio.CapacityLimiter) -> None:
        try:
            async with threads:
                self.targets = await self._find_targets(host, port)
        except OSError as error:
            self._error = error
            self.targets = self.targets if is_unanswered(error) else []
        except ValueError as error:  # a peer may advertise any text as its address
            self._error = ValueError(str(error))
        self.done.set()

    async def _find_targets(self, host: str, port: int) -> list[Target]:
        try:
            return await _getaddrinfo(host, port)
        except OSError as error:
            if self.targets and not is_unanswered(error) and not await is_denied(host):
                raise socket.gaierror(socket.EAI_AGAIN, "no answer from a name server") from None
            raise


class Resolver:
    """The latest lookup of each name, for one run of trio."""

    def __init__(self) -> None:
        self._lookups: dict[tuple[str, int], Lookup] = {}
        self._threads = trio.CapacityLimiter(LOOKUPS_MAX)

    def start(self, host: str, port: int) -> Lookup:
        """Return the lookup of a name that is in flight, or start one. Raises `OSError` if too many are."""
        last = self._lookups.get((host, port))
        if last is not None and not last.done.is_set():
            return last
        if last is None and len(self._lookups) >= NAMES_KEPT:
            idle = next((name for name, lookup in self._lookups.items() if lookup.done.is_set()), None)
            if idle is None:
                raise socket.gaierror(socket.EAI_AGAIN, "too many lookups are waiting for a name server")
            del self._lookups[idle]
        lookup = self._lookups[host, port] = Lookup(last.targets if last is not None else [])
        trio.lowlevel.spawn_system_task(lookup.run, host, port, self._threads)
        return lookup


_RESOLVER = trio.lowlevel.RunVar[Resolver | None]("resolver", None)


async def start_lookup(host: str, port: int) -> Lookup:
    """Start to resolve a host name, and return the lookup. Raises `OSError` or `ValueError`.

    For an IP address, the lookup is complete at once, and never waits behind other lookups.
    """
    if _is_numeric(host):
        lookup = Lookup(await _getaddrinfo(host, port))
        lookup.done.set()
        return lookup
    if (resolver := _RESOLVER.get()) is None:
        _RESOLVER.set(resolver := Resolver())
    return resolver.start(host, port)


def is_unanswered(error: OSError) -> bool:
    """Return whether a lookup has failed for lack of an answer, which says nothing about the name."""
    return isinstance(error, socket.gaierror) and error.errno == socket.EAI_AGAIN


async def is_denied(name: str) -> bool:
    """Return whether a name server of resolv.conf confirms that a name has no address.

    The C library reports only the result of the last source in nsswitch.conf. With `files dns myhostname`, it
    therefore calls every name unknown while the name servers are down.

    Each call occupies a thread, so the caller must limit how many run at once.
    """

    def ask() -> bool:
        try:
            resolver.Resolver().resolve(name, search=True)
        except (exception.DNSException, OSError, ValueError) as error:
            return isinstance(error, resolver.NXDOMAIN | resolver.NoAnswer)
        return False

    return await trio.to_thread.run_sync(ask, abandon_on_cancel=True, limiter=trio.CapacityLimiter(1))


def _is_numeric(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return False
    return True


async def _getaddrinfo(host: str, port: int) -> list[Target]:
    found = await trio.socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    return [(family, target) for family, _, _, _, target in found]
