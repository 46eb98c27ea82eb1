"""A test client for the HTTP frontend, with support for server-sent events."""

import json
import socket
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPResponse
from typing import Any, NamedTuple

from ...waiting import DEADLINE_S
from ..harness.daemons import Daemon
from ..redis.servers import free_port


class HttpResponse(NamedTuple):
    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def json(self) -> Any:
        return json.loads(self.body)


class EventStream:
    """A stream of server-sent events. `last_id` is the Last-Event-ID that a browser would send to reconnect."""

    def __init__(self, response: HTTPResponse) -> None:
        assert (response.status, response.headers["content-type"]) == (200, "text/event-stream")
        self._response = response
        self.last_id = self._fields()["id"]

    def next(self) -> tuple[str, Any]:
        """Return the type and decoded data of the next event."""
        while True:
            fields = self._fields()
            self.last_id = fields.get("id", self.last_id)
            if "data" in fields:
                return fields.get("event", "message"), json.loads(fields["data"])

    def _fields(self) -> dict[str, str]:
        fields = {}
        while (line := self._response.readline()) != b"\n":
            assert line, "the stream has ended"
            name, _, value = line.decode().removesuffix("\n").partition(": ")
            fields[name] = value
        return fields


class HttpClient:
    """An HTTP client for one daemon. Headers are keyword arguments: `if_match` means If-Match."""

    def __init__(self, daemon: Daemon, port: int | None = None) -> None:
        self.daemon, self.port = daemon, port or free_port()
        self.options = ("--http", f"127.0.0.1:{self.port}")

    def start(self, *options: str, prefix: tuple[str, ...] = ()) -> HttpClient:
        self.daemon.start(*self.options, *options, prefix=prefix)
        return self

    def ask(self, verb: str, target: str, body: Any = None, **headers: str) -> HttpResponse:
        with self._request(verb, target, body, headers) as response:
            found = {name.lower(): value for name, value in response.getheaders()}
            return HttpResponse(response.status, found, response.read())

    def get(self, target: str, **headers: str) -> HttpResponse:
        return self.ask("GET", target, **headers)

    def rpc(self, method: str, **params: object) -> HttpResponse:
        return self.ask("POST", f"/v1/rpc/{method}", json.dumps(params))

    @contextmanager
    def stream(self, target: str, **headers: str) -> Iterator[EventStream]:
        with self._request("GET", target, None, headers) as response:
            yield EventStream(response)

    def connect(self) -> socket.socket:
        return socket.create_connection(("127.0.0.1", self.port), 20)

    @contextmanager
    def _request(self, verb: str, target: str, body: Any, headers: dict[str, str]) -> Iterator[HTTPResponse]:
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=DEADLINE_S)) as connection:
            connection.request(
                verb, target, body, {name.replace("_", "-"): it for name, it in headers.items()}
            )
            with connection.getresponse() as response:
                yield response
