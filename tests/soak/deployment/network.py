"""Lets the test process use the network of a namespace, and serves DNS there as a container engine does."""

import ctypes
import random
import select
import socket
import struct
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from ...e2e.harness.network_namespaces import Host

DNS_ADDRESS = "127.0.0.11"
LIBC = ctypes.CDLL(None)
HEADER_BYTES, TYPE_A, RESPONSE_FLAGS, NXDOMAIN, QUESTION_POINTER = 12, b"\0\1", 0x8580, 3, 0xC00C


@contextmanager
def inside(host: Host) -> Iterator[None]:
    """Move this thread to the host's network. Sockets that it opens there stay there."""
    with Path("/proc/thread-self/ns/net").open() as own, Path("/run/netns", host.name).open() as other:
        assert LIBC.setns(other.fileno(), 0) == 0
        try:
            yield
        finally:
            assert LIBC.setns(own.fileno(), 0) == 0


@contextmanager
def name_server(hosts: list[Host], lookup: Callable[[str], list[str]]) -> Iterator[None]:
    """Answer DNS queries at `DNS_ADDRESS` on each host with the addresses from `lookup`, in random order."""
    stop, sockets = threading.Event(), []

    def serve() -> None:
        while not stop.is_set():
            for sock in select.select(sockets, [], [], 0.1)[0]:
                query, sender = sock.recvfrom(512)
                sock.sendto(respond(query, lookup), sender)

    with ExitStack() as stack:
        for host in hosts:
            with inside(host):
                sockets.append(stack.enter_context(socket.socket(type=socket.SOCK_DGRAM)))
            sockets[-1].bind((DNS_ADDRESS, 53))
        (thread := threading.Thread(target=serve)).start()
        stack.callback(thread.join)
        stack.callback(stop.set)
        yield


def respond(query: bytes, lookup: Callable[[str], list[str]]) -> bytes:
    """Return the response to a query with one question (RFC 1035, section 4)."""
    labels, end = [], HEADER_BYTES
    while length := query[end]:
        labels.append(query[end + 1 : end + 1 + length].decode())
        end += 1 + length
    known = lookup(".".join(labels))
    addresses = random.sample(known, len(known)) if query[end + 1 : end + 3] == TYPE_A else []
    header = query[:2] + struct.pack(
        "!5H", RESPONSE_FLAGS | (0 if known else NXDOMAIN), 1, len(addresses), 0, 0
    )
    records = (struct.pack("!3HIH", QUESTION_POINTER, 1, 1, 1, 4) + socket.inet_aton(it) for it in addresses)
    return header + query[HEADER_BYTES : end + 5] + b"".join(records)
