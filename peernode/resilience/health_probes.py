"""Health checks that probe a service over HTTP or TCP, and classify it by its response time."""

from __future__ import annotations

import http.client
import io
import socket
from base64 import b64encode
from contextlib import closing
from string import punctuation
from types import TracebackType
from typing import TYPE_CHECKING, Literal, Self
from urllib.parse import quote, unquote_to_bytes, urlsplit

from ..client.transport.fork_safety import BackgroundThread, InterruptibleSleep, PerProcess
from ..system.boot_clock import boot_time_s

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

Health = Literal["unknown", "healthy", "degraded", "down"]

HTTP: dict[str, type[http.client.HTTPConnection]] = {
    "http": http.client.HTTPConnection,
    "https": http.client.HTTPSConnection,
}
ERROR_STATUS_MIN = 400
"""The lowest HTTP status that marks a service as down."""
FINAL_STATUS_MIN = 200
"""The lowest status of a final HTTP response. Lower ones are interim responses (RFC 9110, 15.2)."""
LINE_BYTES_MAX = 64 * 1024


def health_of(took_s: float | None, healthy_s: float, degraded_s: float) -> Health:
    """Classify a service by its response time `took_s`, which is None if the probe failed."""
    if took_s is None or took_s > degraded_s:
        return "down"
    return "healthy" if took_s <= healthy_s else "degraded"


class HealthCheck:
    """Checks whether a service responds, and how fast. `url` is `http://...`, `https://...` or `tcp://host:port`.

        check = peernode.HealthCheck("http://h1:8080/healthz")
        check()  # "healthy" within 100 ms, "degraded" within 500 ms, else "down"

    As a context manager, it probes periodically in a background thread, and so works with threads, asyncio and
    trio:

        with peernode.HealthCheck(url, every_s=2) as check:
            if check.state != "down": ...

    A probe times out after `timeout_s`. A response slower than `degraded_s` also counts as down. A forked child
    starts its own probes when it first reads `state`.
    """

    def __init__(
        self,
        url: str,
        *,
        every_s: float = 5.0,
        healthy_s: float = 0.1,
        degraded_s: float = 0.5,
        timeout_s: float = 3.0,
    ) -> None:
        self.url, self.every_s, self.timeout_s = url, every_s, timeout_s
        self._last_result: tuple[Health, float] = "unknown", 0.0
        """The result of the last probe, and the monotonic time at which it finished."""
        self._probes_started_s: PerProcess[dict[object, float]] = PerProcess(dict)
        """The start time of each probe in flight."""
        self.took_s: float | None = None
        """The response time of the last probe, or None if it failed or no probe has finished."""
        self.failure = ""
        """Why the last probe failed, or empty if the service responded successfully, however slowly."""
        self._thresholds_s = healthy_s, degraded_s
        self._url = parts = urlsplit(url)
        has_port = parts.port is not None or parts.scheme in HTTP
        if parts.scheme not in (*HTTP, "tcp") or not parts.hostname or not has_port:
            raise ValueError(f"{url!r} cannot be checked; write http://host:port/path or tcp://host:port")
        self._background = BackgroundThread(self._probe_loop)
        self._blocks: list[None] = []

    @property
    def state(self) -> Health:
        """The result of the last probe, or `down` while a probe has been running for longer than `timeout_s`."""
        now_s, (health, checked_s) = boot_time_s(), self._last_result
        if any(now_s - started_s > self.timeout_s for started_s in [*self._probes_started_s().values()]):
            return "down"
        if self._blocks:
            self._background.ensure_started()
            # The result predates a fork or this `with` block.
            if now_s - checked_s > self.every_s + 2 * self.timeout_s:
                return "unknown"
        return health

    def __call__(self) -> Health:
        """Probe the service now, and block until the result is known.

        With asyncio or trio, call this in a thread, or use the context manager instead.
        """
        probe_id, started_s = object(), boot_time_s()
        try:
            self._probes_started_s()[probe_id] = started_s
            self.failure = failure = self._probe(started_s + self.timeout_s)
            self.took_s = took_s = None if failure else boot_time_s() - started_s
            health = health_of(took_s, *self._thresholds_s)
            self._last_result = health, boot_time_s()
        finally:
            self._probes_started_s().pop(probe_id, None)
        return health

    def __enter__(self) -> Self:
        self._blocks.append(None)
        self._background.ensure_started()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._blocks.pop()
        if not self._blocks:
            previous, self._background = self._background, BackgroundThread(self._probe_loop)
            previous.stop()

    def _probe_loop(self, sleep: InterruptibleSleep) -> None:
        """Probe periodically until stopped, skipping while a probe is in flight, as from an earlier `with` block."""
        while True:
            if not self._probes_started_s():
                self()
            if not sleep(self.every_s):
                return

    def _probe(self, deadline_s: float) -> str:
        """Return why the probe fails, or an empty string. `deadline_s` also bounds a response that trickles in."""
        parts = self._url
        try:
            if parts.scheme == "tcp":
                socket.create_connection((parts.hostname, parts.port or 0), self.timeout_s).close()
                return ""
            connection_type = HTTP[parts.scheme]
            path = quote((parts.path or "/") + (f"?{parts.query}" if parts.query else ""), safe=punctuation)
            # Without a port, http.client would parse one out of the host ::1.
            port = parts.port or connection_type.default_port
            headers = {"Connection": "close"}
            if parts.username is not None:
                login = unquote_to_bytes(f"{parts.username}:{parts.password or ''}")
                headers["Authorization"] = f"Basic {b64encode(login).decode()}"
            with closing(connection_type(str(parts.hostname), port, timeout=self.timeout_s)) as connection:
                connection.request("GET", path, headers=headers)
                status = read_final_status(io.BufferedReader(DeadlineReader(connection.sock, deadline_s)))
                return "" if status < ERROR_STATUS_MIN else f"HTTP status {status}"
        except TimeoutError:
            return f"no response within {self.timeout_s:g} s"
        except OSError as error:
            return error.strerror or repr(error)
        except (ValueError, http.client.HTTPException):
            return "no valid HTTP response"


class DeadlineReader(io.RawIOBase):
    """Reads from a socket with one deadline for all reads. Raises `TimeoutError` after the deadline."""

    def __init__(self, sock: socket.socket, deadline_s: float) -> None:
        self._sock, self._deadline_s = sock, deadline_s

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: WriteableBuffer) -> int:
        if (remaining_s := self._deadline_s - boot_time_s()) <= 0:
            raise TimeoutError
        self._sock.settimeout(remaining_s)
        return self._sock.recv_into(buffer)


def read_final_status(response: io.BufferedIOBase) -> int:
    """Read the status of the final HTTP response, skipping all 1xx responses (`http.client` skips only 100).

    Raises `ValueError` or `HTTPException` if the response is malformed.
    """
    while True:
        version, status, *_ = response.readline(LINE_BYTES_MAX).split()
        if not version.startswith(b"HTTP/"):
            raise http.client.BadStatusLine(repr(version))
        http.client.parse_headers(response)
        if int(status) >= FINAL_STATUS_MIN:
            return int(status)
