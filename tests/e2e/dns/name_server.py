"""Starts a daemon with `--dns`, registers instances on it, and sends it queries."""

import socket
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import dns.message
import dns.query
import dns.rcode

from peernode.service_keys import Registration, service_prefix

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemon, daemons_in
from ..redis.servers import free_port

DOMAIN = "peernode.internal"


class NameServer:
    """A daemon's DNS port. Names without a final dot are relative to the zone."""

    def __init__(self, daemon: Daemon, *options: str, bind: str = "127.0.0.1", **settings: Any) -> None:
        self.daemon, self.port = daemon, free_port()
        self.options = ("--dns", f"{bind}:{self.port}", *options)
        self.client = daemon.start(*self.options, **settings).connect()

    def close(self) -> None:
        self.client.close()

    def register(self, service: str, *instances: Registration) -> None:
        for number, instance in enumerate(instances):
            key = service_prefix(service) + f"{self.daemon.name}-{number}".encode()
            self.client.put(key, instance.encode(), while_alive=True)

    def ask(self, name: str, rdtype: str = "A", *, tcp: bool = False, **settings: Any) -> dns.message.Message:
        return ask(self.port, query(name, rdtype, **settings), tcp=tcp)

    def records(self, name: str, rdtype: str = "A") -> list[str] | str:
        return outcome(self.ask(name, rdtype, tcp=True))

    def await_records(self, name: str, expected: list[str] | str, rdtype: str = "A") -> None:
        wait_until(lambda: self.records(name, rdtype) == expected, what=f"{name} to be {expected}")

    def connect(self, kind: int = socket.SOCK_STREAM, source: str = "127.0.0.1") -> socket.socket:
        sock = socket.socket(socket.AF_INET, kind)
        sock.settimeout(DEADLINE_S)
        sock.bind((source, 0))
        sock.connect(("127.0.0.1", self.port))
        return sock


@contextmanager
def name_server(home: Path, *options: str, **settings: Any) -> Iterator[NameServer]:
    with daemons_in(home) as daemons, closing(NameServer(daemons("a"), *options, **settings)) as server:
        yield server


def query(name: str, rdtype: str = "A", **settings: Any) -> dns.message.Message:
    return dns.message.make_query(
        name if name.endswith(".") else f"{name}.{DOMAIN}.".lstrip("."), rdtype, **settings
    )


def ask(
    port: int, message: dns.message.Message, *, tcp: bool = False, host: str = "127.0.0.1"
) -> dns.message.Message:
    send = dns.query.tcp if tcp else dns.query.udp
    return send(message, host, DEADLINE_S, port, one_rr_per_rrset=True)


def outcome(response: dns.message.Message) -> list[str] | str:
    """Return the sorted data of the answer, or the name of the error code."""
    if response.rcode() != dns.rcode.NOERROR:
        return dns.rcode.to_text(response.rcode())
    return sorted(str(it) for rrset in response.answer for it in rrset)


def many(count: int) -> list[Registration]:
    return [Registration(8000, f"10.1.{it // 250}.{it % 250 + 1}") for it in range(count)]
