"""Runs commands and requests on a local cluster, and records each response's shape: its fields and types."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Any

from ..integration.frontends.raw_client import RawClient, request
from ..waiting import wait_until

DYNAMIC_MAPS = ("faults", "fields", "members", "offsets_ms", "refused", "refusing_seeds", "tags")
"""Fields that hold maps whose keys are data, such as node names, instead of fixed field names."""

MAYBE_NULL = ("last_seen_ms", "last_sync_ms", "markers", "percent", "rtt_ms", "user_keys")
"""Numeric fields that are null until a first measurement exists."""

MAYBE_NULL_STRINGS = ("cause",)
"""String fields that may be null, depending on timing."""

MAYBE_NULL_MAPS = ("grant",)
"""Fields that hold a map in some items of a list, and null in the others. The map's fields are recorded."""

TYPES = {str: "string", bytes: "bytes", bool: "boolean", int: "number", float: "number", type(None): "null"}

TIMEOUT_S = 30.0


class ResponseRecorder:
    """Records the fields and types of responses in `commands`, `socket` and `http`, keyed by operation."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.commands: dict[str, Any] = {}
        self.socket: dict[str, Any] = {}
        self.http: dict[str, Any] = {}
        self._environment = {
            **{name: value for name, value in os.environ.items() if not name.startswith("PEERNODE_")},
            "PEERNODE_HOME": str(home),
        }
        self._connections: list[RawClient] = []
        self._received: list[list[Any]] = []
        self._request_id = 0
        self.http_address = ""

    # Commands

    def run(
        self, command: str, *arguments: str | bytes, node: str = "n1", stdin: bytes = b"", variant: str = ""
    ) -> Any:
        """Run a command and return the first JSON document that it prints.

        Errors are recorded under a name of their own, and so is a `variant`: a use whose output has another shape.
        """
        done = subprocess.run(
            [*self._command(command), *(("--node", node) if node else ()), *arguments],
            input=stdin,
            capture_output=True,
            env=self._environment,
            timeout=TIMEOUT_S,
            check=False,
        )
        command = f"{command}: {variant}" if variant else command
        if done.stdout:
            output = [json.loads(line) for line in done.stdout.splitlines()]
        else:
            assert done.stderr.startswith(b"{"), f"{command}: {done.stderr.decode()}"
            output, command = [json.loads(done.stderr)], f"{command}: refused"
        for each in output:
            record_shape(self.commands, command, each)
        return output[0]

    def peek(self, command: str, *arguments: str) -> Any:
        """Run a command without recording its output. Use this to poll, as intermediate states depend on timing."""
        recorded, self.commands = self.commands, {}
        try:
            return self.run(command, *arguments)
        finally:
            self.commands = recorded

    @contextmanager
    def background(self, command: str, *arguments: str) -> Iterator[BackgroundCommand]:
        """Run a command in the background, on n1 unless it names a node, and kill it at the end of the block."""
        node = () if command == "run" or "--node" in arguments else ("--node", "n1")
        with NamedTemporaryFile(dir=self.home, prefix=command, suffix=".log", delete=False) as stderr:
            log = Path(stderr.name)
            process = subprocess.Popen(
                [*self._command(command), *node, *arguments],
                stdout=subprocess.PIPE,
                stderr=stderr,
                env=self._environment,
            )
        with process:
            try:
                wait_until(log.read_bytes, TIMEOUT_S, f"a word of {command}")
                yield BackgroundCommand(self, command, process)
            finally:
                process.kill()

    def _command(self, name: str) -> list[str]:
        return [sys.executable, "-P", "-m", "peernode", *name.split(), "--json"]

    # HTTP

    def fetch(self, route: str, key: str = "", query: str = "", body: bytes | None = None) -> Any:
        """Send a request to n1, and record the status, peernode's own headers and the JSON fields of the response."""
        method, path = route.split()
        with closing(HTTPConnection(self.http_address, timeout=TIMEOUT_S)) as connection:
            connection.request(method, f"{path.format(key=key)}?{query}", body)
            response = connection.getresponse()
            content = response.read()
        headers = {name.lower(): value for name, value in response.getheaders()}
        document = json.loads(content) if "json" in headers["content-type"] else None
        own = {name: value for name, value in headers.items() if name.startswith(("etag", "peernode-"))}
        record_shape(self.http, f"{route}: {response.status}", {"headers": own, "json": document})
        return document

    # The socket

    @contextmanager
    def connected(self) -> Iterator[None]:
        """Use a new connection within the block. Blocks can be nested."""
        with RawClient(Path(self.run("status")["socket"]), TIMEOUT_S) as connection:
            self._connections.append(connection)
            try:
                yield
            finally:
                self._connections.pop()

    def call(self, method: str, *, variant: str = "", **params: object) -> Any:
        """Call a method and return its response. A `variant` is recorded under a name of its own, as in `run`."""
        return self.wait_response(f"{method}: {variant}" if variant else method, self.send(method, **params))

    def send(self, method: str, **params: object) -> int:
        self._request_id += 1
        self._connections[-1].send(request(method, params, self._request_id))
        return self._request_id

    def wait_response(self, method: str, request_id: int) -> Any:
        """Wait for a response, record its shape and return it. Errors are recorded under a separate name."""
        _, _, error, result = self._next_message(1, request_id)
        record_shape(self.socket, f"{method}: refused" if error else method, error or result)
        return error or result

    def hear(self, notice: str) -> Any:
        """Wait for a notification."""
        _, _, (output,) = self._next_message(2, notice)
        record_shape(self.socket, f"notice: {notice}", output)
        return output

    def _next_message(self, kind: int, which: int | str) -> list[Any]:
        """Return the next message with this type and request id or name. Other messages stay buffered."""
        while True:
            for message in self._received:
                if message[:2] == [kind, which]:
                    self._received.remove(message)
                    return message
            message = self._connections[-1].receive()
            assert message is not None, "the daemon hung up"
            self._received.append(message)


class BackgroundCommand:
    """A command that is still running."""

    def __init__(self, recorder: ResponseRecorder, command: str, process: subprocess.Popen[bytes]) -> None:
        self._recorder, self._command, self._process = recorder, command, process

    def first_line(self, variant: str = "") -> Any:
        """Wait for a line of output, and record it. A `variant` is recorded under a name of its own."""
        assert self._process.stdout is not None
        output = json.loads(self._process.stdout.readline())
        name = f"{self._command}: {variant}" if variant else self._command
        record_shape(self._recorder.commands, name, output)
        return output

    def wait(self) -> None:
        self._process.wait(TIMEOUT_S)


# Shapes


def record_shape(shapes: dict[str, Any], name: str, value: object) -> None:
    shape = shape_of(value)
    shapes[name] = merge_shapes(shapes[name], shape) if name in shapes else shape


def shape_of(value: object, name: str = "") -> Any:
    """Return the field names and types of a value. `each` describes the items of a list or a dynamic map."""
    if isinstance(value, list) or (isinstance(value, dict) and name in DYNAMIC_MAPS):
        shape: dict[str, Any] = {}
        for each in value.values() if isinstance(value, dict) else value:
            record_shape(shape, "each", each)
        return shape
    if isinstance(value, dict):
        return {field: shape_of(it, field) for field, it in value.items()}
    if value is None and name in MAYBE_NULL_MAPS:
        return {}
    if name in MAYBE_NULL_STRINGS:
        return "null|string"
    return "null|number" if name in MAYBE_NULL else TYPES[type(value)]


def merge_shapes(one: Any, other: Any) -> Any:
    """Return the union of two response shapes, with the fields and types of both."""
    if isinstance(one, dict) and isinstance(other, dict):
        shared = {name: merge_shapes(one[name], other[name]) for name in one.keys() & other.keys()}
        return one | other | shared
    return "|".join(sorted({*one.split("|"), *other.split("|")}))
