"""Opens the port on which the node accepts peers, and validates the peer addresses in the options of `run`."""

from __future__ import annotations

import socket

import trio

from ..net.address import DEFAULT_PORT, join_address, resolve_address, split_address
from ..net.listener import open_listener
from ..net.local_addresses import WILDCARD_HOSTS, reaches_listener
from ..run_options import RunOptions
from ..runtime.data_dir import DataDir
from .advertise import LOOPBACK, own_host
from .fatal_errors import StartError, caused_by_option

DEFAULT_PORTS = range(DEFAULT_PORT, DEFAULT_PORT + 100)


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
    error: OSError | None = None
    for port in tries:
        try:
            return await open_listener(host, port)
        except OSError as failed:
            error = failed
    assert error is not None
    where = options.listen or f"any port from {tries[0]} to {tries[-1]}"
    raise StartError(
        f"cannot listen on {where}: {error.strerror}", "specify an address of this machine: --listen H:P"
    )


@caused_by_option("advertise")
def advertised_address(options: RunOptions, port: int) -> str | None:
    """Return the validated address of `--advertise`, or None if that option was not given."""
    if options.advertise is None:
        return None
    endpoint = split_checked(options.advertise, port, own_host(()))
    if endpoint[0] in WILDCARD_HOSTS or endpoint[1] == 0:
        raise StartError(
            f"cannot advertise {options.advertise}: other nodes cannot connect to that address",
            "specify an address of this machine that other nodes can reach",
            code=2,
        )
    return join_address(*endpoint)


def split_checked(
    address: str, port_if_none: int = DEFAULT_PORT, host_if_none: str = LOOPBACK
) -> tuple[str, int]:
    """Return the host and the port of an address that the user gave. Raises `StartError` if it is invalid."""
    try:
        return split_address(address, port_if_none, host_if_none)
    except ValueError as error:
        raise StartError(str(error), code=2) from None


def normalize_address(address: str) -> str:
    """Return an address that the user gave in the form HOST:PORT. Raises `StartError` if it is invalid."""
    return join_address(*split_checked(address))
