"""Health checks that probe a service over HTTP or TCP, and classify it by its response time."""

import errno
import http.client
import io
import os
import socket
import ssl
import struct
from base64 import b64encode
from contextlib import ExitStack, suppress
from string import punctuation
from types import TracebackType
from typing import TYPE_CHECKING, Literal, Self
from urllib.parse import SplitResult, quote, unquote_to_bytes, urlsplit

from ..client.calls.requests import Duration, seconds
from ..client.transport.fork_safety import BackgroundThread, InterruptibleSleep, PerProcess
from ..system.boot_clock import boot_time_s

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

Health = Literal["unknown", "healthy", "degraded", "down"]

HTTP_PORTS = {"http": http.client.HTTP_PORT, "https": http.client.HTTPS_PORT}
ERROR_STATUS_MIN = 400
"""The lowest HTTP status that marks a service as down."""
FINAL_STATUS_MIN = 200
"""The lowest status of a final HTTP response. Lower ones are interim responses (RFC 9110, 15.2)."""
BODY_BYTES_MAX = 1024 * 1024
"""The most of a response's body that a probe reads. A service that has sent this much does not hang."""
AUTHORITIES_KEPT_S = 10.0
"""The minimum time between reloads of the CA certificates while a service's certificate fails verification."""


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

    A probe reads up to 1 MiB of the body, and times out after `timeout_s`. A response slower than `degraded_s` also
    counts as down. `host` replaces the URL's host in the request, and as the name that the certificate must have.
    A forked child starts its own probes when it first reads `state`.
    """

    def __init__(
        self,
        url: str,
        *,
        every_s: Duration = 5.0,
        healthy_s: Duration = 0.1,
        degraded_s: Duration = 0.5,
        timeout_s: Duration = 3.0,
        host: str | None = None,
    ) -> None:
        self.url = url
        self.every_s, self.timeout_s = seconds(every_s), seconds(timeout_s)
        self._last_result: tuple[Health, float] = "unknown", 0.0
        """The result of the last probe, and the monotonic time at which it finished."""
        self._probes_started_s: PerProcess[dict[object, float]] = PerProcess(dict)
        """The start time of each probe in flight."""
        self.took_s: float | None = None
        """The response time of the last probe, or None if it failed or no probe has finished."""
        self.failure = ""
        """Why the last probe failed, or empty if the service responded successfully, however slowly."""
        self._thresholds_s = seconds(healthy_s), seconds(degraded_s)
        self._url = parse_url(url)
        self._host = host or str(self._url.hostname)
        self._tls: ssl.SSLContext | None = None
        """The TLS context. It is kept between probes, because loading the authorities costs more than many probes."""
        self._tls_kept_until_s = 0.0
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
        url = self._url
        # Without a port, http.client would parse one out of the host ::1.
        port = url.port or HTTP_PORTS.get(url.scheme, 0)
        try:
            with ExitStack() as stack:
                sock = stack.enter_context(socket.create_connection((url.hostname, port), self.timeout_s))
                refuse_connection_to_itself(sock, port)
                if url.scheme == "tcp":
                    return ""
                if url.scheme == "https":
                    # PEP 476 lets a program replace this function, to change which certificates are trusted.
                    tls = self._tls = self._tls or ssl._create_default_https_context()
                    sock = stack.enter_context(tls.wrap_socket(sock, server_hostname=self._host))
                self._send_request(sock, port)
                status = read_response(DeadlineReader(sock, deadline_s))
                return "" if status < ERROR_STATUS_MIN else f"HTTP status {status}"
        except TimeoutError:
            return f"no complete response within {self.timeout_s:g} s"
        except OSError as error:
            if isinstance(error, ssl.SSLCertVerificationError) and boot_time_s() >= self._tls_kept_until_s:
                # The authority may have been installed meanwhile.
                self._tls, self._tls_kept_until_s = None, boot_time_s() + AUTHORITIES_KEPT_S
            return error.strerror or repr(error)
        except ValueError, http.client.HTTPException:
            return "no valid HTTP response"

    def _send_request(self, sock: socket.socket, port: int) -> None:
        url, headers = self._url, {"Connection": "close"}
        path = quote((url.path or "/") + (f"?{url.query}" if url.query else ""), safe=punctuation)
        if url.username is not None:
            login = unquote_to_bytes(f"{url.username}:{url.password or ''}")
            headers["Authorization"] = f"Basic {b64encode(login).decode()}"
        connection = http.client.HTTPConnection(self._host, port)
        connection.sock, connection.default_port = sock, HTTP_PORTS[url.scheme]
        connection.request("GET", path, headers=headers)


def parse_url(text: str) -> SplitResult:
    """Parse the URL of a check. Raises `ValueError` without quoting the URL, which may contain a password."""
    with suppress(ValueError):
        url = urlsplit(text)
        has_port = url.port is not None or url.scheme in HTTP_PORTS
        if url.scheme in (*HTTP_PORTS, "tcp") and url.hostname and has_port:
            return url
    raise ValueError(
        "the URL cannot be checked; write http://host:port/path or tcp://host:port, "
        "and percent-encode a user and a password"
    )


def refuse_connection_to_itself(sock: socket.socket, port: int) -> None:
    """Raise `ConnectionRefusedError` if nothing listens on the port, and the kernel has chosen it as the source.

    TCP then connects the socket to itself (RFC 9293, 3.5). It is reset, so that TIME-WAIT does not block the port.
    """
    if sock.getsockname()[1] == port and sock.getsockname() == sock.getpeername():
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        raise ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))


class DeadlineReader(io.RawIOBase):
    """Reads from a socket with one deadline for all reads. Raises `TimeoutError` after the deadline."""

    def __init__(self, sock: socket.socket, deadline_s: float) -> None:
        self._sock, self._deadline_s = sock, deadline_s
        self.has_ended = False

    def makefile(self, mode: str) -> io.BufferedReader:
        """Stand in for the socket of an `HTTPResponse`."""
        return io.BufferedReader(self)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: WriteableBuffer) -> int:
        if (remaining_s := self._deadline_s - boot_time_s()) <= 0:
            raise TimeoutError
        self._sock.settimeout(remaining_s)
        count = self._sock.recv_into(buffer)
        self.has_ended = count == 0
        return count


def read_response(reader: DeadlineReader) -> int:
    """Read the final HTTP response, up to `BODY_BYTES_MAX` of its body, and return its status.

    Raises `ValueError` or `HTTPException` if the response is malformed or ends early.
    """
    with http.client.HTTPResponse(reader) as response:  # type: ignore[arg-type]
        response.begin()
        while response.status < FINAL_STATUS_MIN:  # `begin` skips only 100, and reads on only without headers
            response.headers = None  # type: ignore[assignment]
            response.begin()
        if reader.has_ended:  # `begin` mistakes the end of the stream for the end of the headers
            raise http.client.IncompleteRead(b"")
        body = response.read(BODY_BYTES_MAX)
        if response.length and len(body) < BODY_BYTES_MAX:
            raise http.client.IncompleteRead(body)
        return response.status
