"""One HTTP/1.1 server connection, with timeouts and bounded buffers."""

import time
from collections.abc import Callable
from contextlib import suppress
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from math import inf

import trio

from peernode.protocol.errors import RequestError
from peernode.protocol.limits import VALUE_BYTES_MAX

from ...limits import HTTP_HEAD_BYTES_MAX, HTTP_LINGER_S, HTTP_WAIT_S, RECEIVE_BYTES_MAX
from ...system.epoll import has_stopped_sending
from ...system.loopback_peer import loopback_peer_uid
from .client_stream import ClientStream
from .messages import HttpError, HttpResponse
from .pacer import wait_for_slice
from .parser import RequestHead, RequestParser, malformed

DEFAULT_HEADERS = {
    "cache-control": "no-cache",
    "content-security-policy": "default-src 'none'; frame-ancestors 'none'; sandbox",
    "cross-origin-resource-policy": "same-origin",
    "x-content-type-options": "nosniff",
}
"""The default headers of every response. They stop browsers from treating stored values as pages or scripts."""
RESPONSE_START = b"HTTP/1.1 "
STATUS_LINES = {status.value: f"HTTP/1.1 {status.value} {status.phrase}" for status in HTTPStatus}
NO_HEAD = RequestHead("", "", {}, 0, is_http_1_0=True, keeps_alive=False)
"""Stands for a request that could not be parsed."""
HANG_UP_POLL_S = 0.05
"""How often a connection whose client has stopped sending is checked for a reset."""
RESET_POLLS = 20
"""How many times a half-closed connection is polled to find out whether the client has disconnected.

Several polls are needed because the client's TCP reset takes a round trip to arrive.
"""


def too_large(bytes_max: int) -> HttpError:
    subject = "value" if bytes_max == VALUE_BYTES_MAX else "request body"
    return HttpError(
        RequestError("too_large", f"the {subject} is larger than the limit of {bytes_max} bytes")
    )


@lru_cache(maxsize=1)
def http_date(time_s: int) -> str:
    return formatdate(time_s, usegmt=True)


def encode_head(status: int, headers: dict[str, str]) -> bytes:
    """Return the status line and headers of a response. Raises `ValueError` if a header could break its line."""
    lines = [STATUS_LINES[status], *map(": ".join, headers.items())]
    if not "".join(lines).isprintable():
        raise ValueError("a response header has a control character")
    return ("\r\n".join(lines) + "\r\n\r\n").encode("ascii")


class HttpDisconnected(Exception):
    """The HTTP client has disconnected or timed out."""


class HttpConnection:
    """Reads requests and writes responses on one HTTP connection.

    All methods may raise `HttpDisconnected`. Those that read also raise `HttpError` for an invalid request.
    Reads have no timeout of their own: the caller must cancel them when `wait_for_timeout` returns.
    """

    def __init__(self, stream: ClientStream) -> None:
        self._stream = stream
        self._parser = RequestParser()
        self._head, self._has_read_body = NO_HEAD, False
        self._read_deadline_s = inf
        self._sent_ahead = b""

    @property
    def client_host(self) -> str:
        """The client's IP address, or an empty string if it has already disconnected."""
        try:
            return str(self._stream.socket.getpeername()[0])
        except OSError:
            return ""

    def client_uid(self) -> int:
        """Return the Unix user of a client on this machine. Raises `OSError` if it is unknown."""
        sock = self._stream.socket
        return loopback_peer_uid(sock.family, sock.getsockname()[:2], sock.getpeername()[:2])

    async def wait_for_timeout(self) -> None:
        """Return once a head or a body has taken `HTTP_WAIT_S`. This is cheaper than a cancel scope for each read."""
        while (now_s := trio.current_time()) < self._read_deadline_s:  # noqa: ASYNC110 - it does not poll
            await trio.sleep_until(min(self._read_deadline_s, now_s + HTTP_WAIT_S))

    async def read_head(self) -> RequestHead:
        """Read the request line and headers of the next request."""
        self._head, self._has_read_body = NO_HEAD, False
        if self._parser.buffer:  # a pipelined request
            await wait_for_slice()
        self._read_deadline_s = trio.current_time() + HTTP_WAIT_S
        while (head := self._parser.take_head()) is None:
            await self._receive_more()
        self._head, self._read_deadline_s = head, inf
        return head

    async def read_body(self, bytes_max: int, on_large: Callable[[], None]) -> bytes:
        """Read a request body of up to `bytes_max` bytes.

        `on_large` is called when the body outgrows a single value, and may raise `HttpError`.
        """
        head = self._head
        if head.length == 0:
            self._has_read_body = True
            return b""
        if head.length is not None and head.length > bytes_max:
            raise too_large(bytes_max)
        if "100-continue" in head.headers.get("expect", "").lower() and not head.is_http_1_0:
            await self._send(b"HTTP/1.1 100 Continue\r\n\r\n")
        body, self._read_deadline_s = bytearray(), trio.current_time() + HTTP_WAIT_S
        while True:
            is_complete = self._parser.take_body(body)
            if len(body) > bytes_max:
                raise too_large(bytes_max)
            if len(body) > VALUE_BYTES_MAX:
                on_large()
            if is_complete:
                self._has_read_body, self._read_deadline_s = True, inf
                return bytes(body)
            await self._receive_more()

    async def wait_closed(self) -> None:
        """Return when the client stops sending, or has sent too much ahead of a response that is pending."""
        with suppress(HttpDisconnected):
            while len(self._parser.buffer) <= HTTP_HEAD_BYTES_MAX and (data := await self._receive()):
                self._parser.buffer += data

    async def check_still_waiting(self) -> None:
        """Raise `HttpDisconnected` if the client has disconnected since it sent its request.

        That can happen while the daemon is stalled, for example.
        """
        if has_stopped_sending(self._stream.socket.fileno()):
            for _ in range(RESET_POLLS):
                if await self.has_hung_up():
                    raise HttpDisconnected
                await trio.sleep(HANG_UP_POLL_S)

    async def has_hung_up(self) -> bool:
        """Return whether a client that has stopped sending has closed its connection completely.

        A client that has closed only its sending side still waits for the response. TCP shows the difference only by
        a reset in reply to new data. The first call therefore sends the bytes with which every response begins, and a
        later call sees the reset.
        """
        if not self._sent_ahead:
            with trio.CancelScope(shield=True), suppress(HttpDisconnected):
                await self._write(RESPONSE_START)
            self._sent_ahead = RESPONSE_START
        return not self.client_host

    async def respond(self, response: HttpResponse) -> bool:
        """Send a response, and return whether the connection can be reused for another request."""
        headers = DEFAULT_HEADERS | {
            "date": http_date(int(time.time())),
            "content-type": response.media_type,
            **response.headers,
        }
        if response.status == HTTPStatus.NOT_MODIFIED:
            del headers["content-type"]
        elif response.stream is None:
            headers["content-length"] = str(len(response.body))
        elif not self._head.is_http_1_0:
            headers["transfer-encoding"] = "chunked"
        is_reusable = response.stream is None and self._has_read_body and self._head.keeps_alive
        if not is_reusable:
            headers["connection"] = "close"
        has_body = self._head.verb != "HEAD"
        await self._send(encode_head(response.status, headers) + (response.body if has_body else b""))
        if response.stream is not None and has_body:
            await self._stream_body(response)
        elif not is_reusable:
            await self._linger()
        return is_reusable

    async def _stream_body(self, response: HttpResponse) -> None:
        assert response.stream is not None
        async with trio.open_nursery() as nursery:

            async def cancel_on_disconnect() -> None:
                await self._drop_input()
                nursery.cancel_scope.cancel()

            nursery.start_soon(cancel_on_disconnect)
            with suppress(HttpDisconnected):
                await response.stream(self._send_chunk)
            nursery.cancel_scope.cancel()

    async def _send_chunk(self, chunk: bytes) -> None:
        await self._send(chunk if self._head.is_http_1_0 else b"%x\r\n%b\r\n" % (len(chunk), chunk))
        await trio.lowlevel.checkpoint()

    async def _linger(self) -> None:
        """Shut down the sending side, and briefly discard input before closing (RFC 9112, 9.6).

        Closing with unread input would reset the connection before the client has read the response.
        """
        with trio.move_on_after(HTTP_LINGER_S), suppress(OSError):
            await self._stream.send_eof()
            await self._drop_input()

    async def _drop_input(self) -> None:
        with suppress(HttpDisconnected):
            while await self._receive():
                pass

    async def _receive_more(self) -> None:
        if data := await self._receive():
            self._parser.buffer += data
            await wait_for_slice()
        elif self._parser.buffer or self._head is not NO_HEAD:
            raise malformed("it is incomplete")
        else:
            raise HttpDisconnected

    async def _receive(self) -> bytes:
        try:
            return await self._stream.receive_some(min(RECEIVE_BYTES_MAX, HTTP_HEAD_BYTES_MAX))
        except OSError:
            raise HttpDisconnected from None

    async def _send(self, data: bytes) -> None:
        sent_ahead, self._sent_ahead = self._sent_ahead, b""
        await self._write(data.removeprefix(sent_ahead))

    async def _write(self, data: bytes) -> None:
        try:
            await self._stream.send_all(data)
        except OSError:
            raise HttpDisconnected from None
