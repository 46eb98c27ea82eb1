"""Opens the port on which the node accepts peers, and validates the peer addresses in the options of `run`."""

import socket
from contextlib import suppress
from typing import NamedTuple

import trio

from ..net.address import DEFAULT_PORT, join_address, resolve_address, scoped_host, split_address
from ..net.listen_addresses import ABSENT_ADDRESS_ERRNOS, listen_hosts
from ..net.listener import open_listener
from ..net.local_addresses import WILDCARD_HOSTS, reaches_listener
from ..run_options import RunOptions
from ..runtime.data_dir import DataDir
from .advertise import LOOPBACK, own_host
from .fatal_errors import InvalidOption, caused_by_option, parsing_option
from .listen_errors import listen_error

DEFAULT_PORTS = range(DEFAULT_PORT, DEFAULT_PORT + 100)
LEAF_ADDRESS = "127.0.0.1:0"
"""The address in a leaf's own record. A leaf has no port for peers."""


class PeerPort(NamedTuple):
    """The port on which a node accepts peers. A leaf has no `listener`, and a placeholder as its address."""

    listener: trio.socket.SocketType | None
    host: str
    number: int
    advertised: str | None = None
    """The address that the operator has chosen, if any."""

    @property
    def listens_at(self) -> str:
        return join_address(self.host, self.number)

    @property
    def follows_machine(self) -> bool:
        """Whether the node's address is that of its machine, and changes with it."""
        return self.advertised is None and self.host in WILDCARD_HOSTS

    def own_address(self, data_dir: DataDir, seeds: tuple[str, ...]) -> str:
        """Return the address that the node gives to its peers."""
        if self.follows_machine:
            return join_address(own_host((*(data_dir.known_peers() or ()), *seeds)), self.number)
        return self.advertised or self.listens_at


async def open_peer_port(options: RunOptions, data_dir: DataDir) -> PeerPort:
    """Open the peer port, unless the node is a leaf. Raises `StartError`."""
    if options.leaf:
        return PeerPort(None, *split_address(LEAF_ADDRESS))
    with caused_by_option("listen"):
        listener = await listen(options, data_dir)
    host, port = scoped_host(listener.getsockname()), listener.getsockname()[1]
    return PeerPort(listener, host, port, advertised_address(options, port))


async def listen(options: RunOptions, data_dir: DataDir) -> trio.socket.SocketType:
    """Open the peer port: the requested one, else the last one used, else the first free one from the default up."""
    last = data_dir.last_port()
    every = "::" if socket.has_dualstack_ipv6() else "0.0.0.0"
    if options.listen is not None:
        host, port = split_checked(options.listen.replace("*:", ":"), host_if_none=every)
        tries = [last, 0] if port == 0 and last is not None else [port]
    else:
        host = every
        # A seed on this machine may start later than this node, and must find its port free. With a secret,
        # this node is usually one of its own seeds.
        seeds = (
            [address for seed in options.seeds for address in await resolve_address(seed)]
            if last is None and options.secret_file is None
            else []
        )
        free = [
            port
            for port in DEFAULT_PORTS
            if not any(reaches_listener(seed, join_address(host, port)) for seed in seeds)
        ]
        tries = free if last is None else [last, *free]
    for port in tries[:-1]:
        with suppress(OSError):
            return await open_on_name(host, port)
    try:
        return await open_on_name(host, tries[-1])
    except OSError as error:
        raise listen_error(error, "--listen", host, tries[-1], "another node") from None


async def open_on_name(name: str, port: int) -> trio.socket.SocketType:
    """Listen on the first address of `name` that this machine has. One is enough, because peers try them all."""
    *preferred, last = listen_hosts(name)
    for host in preferred:
        try:
            return await open_listener(host, port)
        except OSError as error:
            if error.errno not in ABSENT_ADDRESS_ERRNOS:
                raise
    return await open_listener(last, port)


@caused_by_option("advertise")
def advertised_address(options: RunOptions, port: int) -> str | None:
    """Return the validated address of `--advertise`, or None if that option was not given."""
    if options.advertise is None:
        return None
    endpoint = split_checked(options.advertise, port, own_host(()))
    if endpoint[0] in WILDCARD_HOSTS or endpoint[1] == 0:
        raise InvalidOption(
            f"cannot advertise {options.advertise}: other nodes cannot connect to that address",
            "specify an address of this machine that other nodes can reach",
        )
    return join_address(*endpoint)


def split_checked(
    address: str, port_if_none: int = DEFAULT_PORT, host_if_none: str = LOOPBACK
) -> tuple[str, int]:
    """Return the host and the port of an address that the user gave. Raises `StartError` if it is invalid."""
    with parsing_option():
        return split_address(address, port_if_none, host_if_none)


def normalize_address(address: str) -> str:
    """Return an address that the user gave in the form HOST:PORT. Raises `StartError` if it is invalid."""
    return join_address(*split_checked(address))
