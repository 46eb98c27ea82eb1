"""Reads and writes over HTTP, against etcd's JSON gateway."""

import json
import re
import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from functools import partial
from itertools import cycle, islice

from ..driver import RECEIVE_BYTES, BadResponse, LoadDriver
from .lab import SERVER_CPU, Case, Lab, Side, base64

KEYS = [f"http/{number}" for number in range(50)]
LOAD_S = 0.4
CONTENT_LENGTH = re.compile(rb"(?i)\r\ncontent-length: (\d+)")


class HttpConnection:
    """A connection for the load driver, which sends `requests` one at a time."""

    def __init__(self, port: int, requests: Iterator[bytes]) -> None:
        self.sock = socket.create_connection(("127.0.0.1", port))
        self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._requests, self._received = requests, b""
        self.awaited = 0

    def send(self) -> None:
        self.sock.sendall(next(self._requests))
        self.awaited, self._received = 1, b""

    def receive(self) -> int:
        self._received += (chunk := self.sock.recv(RECEIVE_BYTES))
        head, has_head, body = self._received.partition(b"\r\n\r\n")
        if not chunk or (has_head and not head.startswith(b"HTTP/1.1 200")):
            raise BadResponse(repr(self._received[:600]))
        length = CONTENT_LENGTH.search(head)
        is_complete = has_head and (
            len(body) == int(length[1]) if length else body.endswith(b"\r\n0\r\n\r\n")
        )
        self.awaited = 0 if is_complete else 1
        return 1 - self.awaited


def request(verb: str, path: str, body: bytes = b"") -> bytes:
    length = f"Content-Length: {len(body)}\r\n" if body else ""
    head = f"{verb} {path} HTTP/1.1\r\nHost: localhost\r\nUser-Agent: bench\r\nAccept: */*\r\n{length}\r\n"
    return head.encode() + body


def etcd_request(path: str, **fields: str | bytes) -> bytes:
    body = json.dumps({name: base64(field) for name, field in fields.items()})
    return request("POST", f"/v3/kv/{path}", body.encode())


def load(lab: Lab, port: int, connections: int, requests: Sequence[bytes]) -> Callable[[], int]:
    """Open connections, and return a `Side.run` that keeps all of them busy for a while."""
    opened = [HttpConnection(port, islice(cycle(requests), first, None)) for first in range(connections)]
    driver = lab.case.enter_context(closing(LoadDriver(opened)))

    def run() -> int:
        responses = driver.run(LOAD_S) + sum(connection.awaited for connection in opened)
        driver.finish()
        return responses

    return run


def keys(verb: str, connections: int, size: int, lab: Lab) -> Iterator[Side]:
    value, single = b"v" * size, lab.single
    single.client.put_many(dict.fromkeys(KEYS, value))
    ours = [request(verb, f"/v1/kv/{key}", value if verb == "PUT" else b"") for key in KEYS]
    yield Side("peernode", load(lab, single.http_port, connections, ours), [single.node.pid])
    if etcd := lab.single_etcd:
        gateway = lab.gateway(etcd.port)
        for key in KEYS:
            gateway.post("kv/put", key=base64(key), value=base64(value))
        fields = {"path": "put", "value": value} if verb == "PUT" else {"path": "range"}
        theirs = [etcd_request(key=key, **fields) for key in KEYS]
        yield Side(etcd.name, load(lab, etcd.port, connections, theirs), etcd.pids)


CASES = {
    "http-get": Case(SERVER_CPU, partial(keys, "GET", 1, 100)),
    "http-put": Case(SERVER_CPU, partial(keys, "PUT", 1, 100)),
    "http-get-250kB": Case(SERVER_CPU, partial(keys, "GET", 1, 250_000)),
    "http-put-250kB": Case(SERVER_CPU, partial(keys, "PUT", 1, 250_000)),
    "http-get-50-connections": Case(SERVER_CPU, partial(keys, "GET", 50, 100), "0.55x at most"),
    "http-put-50-connections": Case(SERVER_CPU, partial(keys, "PUT", 50, 100), "0.85x at most"),
}
