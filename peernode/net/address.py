"""Parses and resolves addresses, and opens TCP connections to them.

Failures are classified (`DialOutcome`), because the failure detector treats a refused connection differently from
an unreachable host.
"""

import errno
import os
import re
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from math import inf

import trio

from peernode.protocol.core.effects import DialOutcome

from ..limits import ADDRESSES_OF_NAME_MAX, CONNECT_S, LOOKUP_PATIENCE_S, LOOKUP_S, OWN_MACHINE_S
from ..text.pasted_input import normalize_pasted
from .resolver import Lookup, Target, is_unanswered, start_lookup
from .tcp_info import FirewallRejected, detect_firewall_rejection

DEFAULT_PORT = 7755
SCHEME = re.compile(r"\A(?:[a-z][a-z0-9+.-]*://)+", re.IGNORECASE)
STREAM_ERRORS = (trio.BrokenResourceError, trio.ClosedResourceError)


class DialError(Exception):
    """A connection attempt failed. `outcome` classifies the failure, and `detail` describes it."""

    def __init__(self, outcome: DialOutcome, detail: str) -> None:
        super().__init__(detail)
        self.outcome, self.detail = outcome, detail


class LookupUnanswered(DialError):
    """No name server has answered, and the name has no earlier answer, so no connection was attempted."""


NO_ROUTE_ERRNOS = (errno.ENETUNREACH, errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
"""The errors that mean that this machine has no route to an address.

They are ignored if the host name has other addresses, because they reveal nothing about the remote process: many
names have an IPv6 address, and many machines have no IPv6 route.
"""

SocketHook = Callable[[trio.socket.SocketType], None]


async def connect(
    address: str,
    timeout_s: float = CONNECT_S,
    on_socket: SocketHook = lambda sock: None,
    *,
    extends: trio.CancelScope | None = None,
    lookup_s: float = LOOKUP_S,
) -> trio.socket.SocketType:
    """Open a TCP connection to `host:port`, resolving the host name again on every call. Raises `DialError`.

    The wait for a name server is limited by `lookup_s`, and does not count toward `timeout_s`. The deadline of the
    caller's cancel scope `extends` is postponed by that wait. During a slow lookup, the name's previous addresses are
    tried. `on_socket` is called with each socket before it connects.
    """
    tried: list[Target] = []
    failure: DialError | None = None
    lookup = Lookup([])
    try:
        host, port = split_address(address)
        lookup = await start_lookup(host, port)
        with _paused(extends), trio.move_on_after(LOOKUP_PATIENCE_S):
            await lookup.done.wait()
        if lookup.targets and not lookup.done.is_set():
            try:
                return await _connect_within(tried := lookup.targets, timeout_s, on_socket)
            except DialError as error:
                failure = error
        with _paused(extends):
            targets = await lookup.result(lookup_s)
    except ValueError as error:  # a peer may advertise any text as its address
        raise DialError(DialOutcome.UNREACHABLE, str(error)) from None
    except OSError as error:
        kind = LookupUnanswered if is_unanswered(error) else DialError
        if kind is DialError or not (targets := lookup.targets):
            raise kind(DialOutcome.UNREACHABLE, f"cannot resolve {host}: {error.strerror}") from None
    if failure is not None and set(targets) == set(tried):
        raise failure
    return await _connect_within(targets, timeout_s, on_socket)


@contextmanager
def _paused(scope: trio.CancelScope | None) -> Iterator[None]:
    """Keep the time that the block takes from counting toward the deadline of `scope`."""
    scope = scope or trio.CancelScope()
    left_s, scope.deadline = scope.deadline - trio.current_time(), inf
    try:
        yield
    finally:
        scope.deadline = trio.current_time() + left_s


async def _connect_within(
    targets: list[Target], timeout_s: float, on_socket: SocketHook
) -> trio.socket.SocketType:
    with trio.move_on_after(timeout_s):
        return await _connect_first(targets, on_socket)
    raise DialError(DialOutcome.UNREACHABLE, f"no answer within {timeout_s:.1f} s")


async def expand_address(address: str) -> list[str]:
    """Return a `host:port` for each IP address of a name that has several, and otherwise `[address]`."""
    addresses = await resolve_address(address)
    return addresses if len(addresses) > 1 else [address]


async def resolve_address(address: str) -> list[str]:
    """Return a `host:port` for each IP address of a name, or `[address]` if it cannot be resolved."""
    with suppress(OSError, ValueError):  # a later dial reports the error
        return (await look_up(address))[:ADDRESSES_OF_NAME_MAX]
    return [address]


async def look_up(address: str) -> list[str]:
    """Return a `host:port` for each IP address of a name. Raises `OSError` or `ValueError`."""
    host, port = split_address(address)
    lookup = await start_lookup(host, port)
    return [join_address(scoped_host(target), port) for _, target in await lookup.result()]


async def _connect_first(targets: list[Target], on_socket: SocketHook) -> trio.socket.SocketType:
    """Connect to all addresses of a host name in parallel, and return the first connection that succeeds.

    An unresponsive address therefore does not use up the timeout of the others. A connection to the local machine
    is delayed by `OWN_MACHINE_S`: it would always win, and if the name lists a whole cluster, it leads to this node
    itself.
    """
    errors: list[OSError] = []
    connected: list[trio.socket.SocketType] = []

    async def attempt(family: int, target: tuple[object, ...]) -> None:
        try:
            connected.append(await _connect_one(family, target, on_socket, delay_if_local=len(targets) > 1))
            nursery.cancel_scope.cancel()
        except OSError as failure:
            errors.append(failure)

    try:
        async with trio.open_nursery() as nursery:
            for family, target in targets[:ADDRESSES_OF_NAME_MAX]:
                nursery.start_soon(attempt, family, target)
    except BaseException:
        close_all(connected)
        raise
    if connected:
        close_all(connected[1:])
        return connected[0]
    routed_errors = [error for error in errors if error.errno not in NO_ROUTE_ERRNOS] or errors
    other_errors = [error for error in routed_errors if not isinstance(error, ConnectionRefusedError)]
    if errors and not other_errors:
        raise DialError(DialOutcome.REFUSED, "connection refused")
    reason = describe_connect_error(other_errors[0]) if other_errors else "the host name has no address"
    raise DialError(DialOutcome.UNREACHABLE, reason) from next(iter(other_errors), None)


def describe_connect_error(error: OSError) -> str:
    """Return the reason for a failed connect, without the address that trio repeats in its error text."""
    return str(error) if isinstance(error, FirewallRejected) else os.strerror(error.errno or 0).lower()


@contextmanager
def closed_on_error(sock: trio.socket.SocketType) -> Iterator[None]:
    """Close `sock` if the block fails or is cancelled. Otherwise it stays open."""
    try:
        yield
    except BaseException:
        sock.close()
        raise


def close_all(socks: list[trio.socket.SocketType]) -> None:
    for sock in socks:
        sock.close()


async def _connect_one(
    family: int, target: tuple[object, ...], on_socket: SocketHook, *, delay_if_local: bool
) -> trio.socket.SocketType:
    sock = trio.socket.socket(family, socket.SOCK_STREAM)
    with closed_on_error(sock):
        on_socket(sock)
        with detect_firewall_rejection(sock):
            await sock.connect(target)
        if delay_if_local and sock.getsockname()[0] == target[0]:
            await trio.sleep(OWN_MACHINE_S)
    return sock


def split_address(
    address: str, default_port: int = DEFAULT_PORT, default_host: str = "127.0.0.1"
) -> tuple[str, int]:
    """Parse a typed or pasted address into (host, port).

    Accepts `host:port`, `[v6]:port`, a host alone and a port alone. Raises `ValueError` for anything else.
    """
    text = SCHEME.sub("", normalize_pasted(address)).rstrip("/.")
    if text.isdecimal():
        text = f":{text}"
    is_bare_ipv6 = text.endswith("]") or (text.count(":") > 1 and not text.startswith("["))
    host, colon, port = ("", "", "") if is_bare_ipv6 else text.rpartition(":")
    if not colon:
        host, port = text, str(default_port)
    elif port and not host:
        host = default_host
    host = host.removeprefix("[").removesuffix("]").removesuffix(".")
    if not _is_host(host) or not (port.isascii() and port.isdigit()) or int(port) > 65535:
        raise ValueError(
            f"{address!r} is not a valid address; write host:port, such as 10.0.0.5:{DEFAULT_PORT}"
        )
    name, percent, interface = host.partition("%")  # interface names are case-sensitive
    return name.lower() + percent + interface, int(port)


def _is_host(host: str) -> bool:
    """Return whether `host` is a numeric address, or a name whose labels have 1 to 63 characters."""
    if ":" in host:
        with suppress(OSError):
            return bool(socket.inet_pton(socket.AF_INET6, host.partition("%")[0]))
        return False
    has_invalid_chars = not host.isprintable() or any(c in host for c in " /,;@\"'")
    return not has_invalid_chars and all(0 < len(label) <= 63 for label in host.split("."))


def is_loopback(address: str, port: int) -> bool:
    """Return whether `address` is a loopback address with this `port`. Raises `ValueError` if malformed."""
    host, address_port = split_address(address)
    return address_port == port and is_own_machine(host)


def scoped_host(socket_address: tuple[object, ...]) -> str:
    """Return the host of a socket address, with the interface that a link-local IPv6 address needs."""
    match socket_address:
        case (host, _, _, int(interface_index)) if interface_index:
            return f"{host}%{socket.if_indextoname(interface_index)}"
    return str(socket_address[0])


def join_address(host: str, port: int) -> str:
    host = host.removeprefix("::ffff:")  # a dual-stack socket reports IPv4 addresses with this prefix
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_own_machine(host: str) -> bool:
    """Return whether `host` is a loopback name or address, which other machines cannot reach."""
    return host in ("localhost", "::1") or host.startswith("127.")
