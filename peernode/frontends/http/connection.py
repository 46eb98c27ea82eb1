"""One HTTP/1.1 server connection, parsed by h11, with timeouts and bounded buffers."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from email.utils import formatdate
from http import HTTPStatus
from math import inf

import h11
import trio

from peernode.protocol.errors import RequestError
from peernode.protocol.limits import VALUE_BYTES_MAX

from ...limits import HTTP_HEAD_BYTES_MAX, HTTP_LINGER_S, HTTP_WAIT_S, RECEIVE_BYTES_MAX
from ...system.epoll import has_stopped_sending
from ...system.loopback_peer import loopback_peer_uid
from .https_stream import HttpsStream
from .messages import HttpError, HttpResponse
from .pacer import wait_for_slice

DEFAULT_HEADERS = {
    "cache-control": "no-cache",
    "content-security-policy": "default-src 'none'; frame-ancestors 'none'; sandbox",
    "cross-origin-resource-policy": "same-origin",
    "x-content-type-options": "nosniff",
}
"""The default headers of every response. They stop browsers from treating stored values as pages or scripts."""
RESPONSE_START = b"HTTP/1.1 "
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


class HttpDisconnected(Exception):
    """The HTTP client has disconnected or timed out."""


class HttpConnection:
    """Reads requests and writes responses on one HTTP connection.

    All methods may raise `HttpDisconnected`. Those that read also raise `HttpError` for an invalid request.
    """

    def __init__(self, stream: trio.SocketStream | HttpsStream) -> None:
        self._stream = stream
        self._h11 = h11.Connection(h11.SERVER, max_incomplete_event_size=HTTP_HEAD_BYTES_MAX)
        self._is_head = False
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

    async def read_head(self) -> h11.Request:
        """Read the request line and headers of the next request."""
        self._is_head = False
        event = await self._next_event(trio.current_time() + HTTP_WAIT_S)
        if not isinstance(event, h11.Request):
            raise HttpDisconnected
        self._is_head = event.method == b"HEAD"
        return event

    async def read_body(self, length: int, bytes_max: int, on_large: Callable[[], None]) -> bytes:
        """Read a request body of up to `bytes_max` bytes. `length` is the Content-Length, or 0 if absent.

        `on_large` is called when the body outgrows a single value, and may raise `HttpError`.
        """
        if length > bytes_max:
            raise too_large(bytes_max)
        if self._h11.they_are_waiting_for_100_continue:
            await self._send(h11.InformationalResponse(status_code=HTTPStatus.CONTINUE, headers=[]))
        body, deadline_s = bytearray(), trio.current_time() + HTTP_WAIT_S
        while isinstance(event := await self._next_event(deadline_s), h11.Data):
            body += event.data
            if len(body) > bytes_max:
                raise too_large(bytes_max)
            if len(body) > VALUE_BYTES_MAX:
                on_large()
        return bytes(body)

    async def wait_closed(self) -> None:
        """Return when the client stops sending, or has sent too much ahead of a response that is pending."""
        with suppress(HttpDisconnected):
            while len(self._h11.trailing_data[0]) <= HTTP_HEAD_BYTES_MAX and (
                data := await self._receive(inf)
            ):
                self._h11.receive_data(data)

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
            "date": formatdate(usegmt=True),
            "content-type": response.media_type,
            **response.headers,
        }
        if response.status == HTTPStatus.NOT_MODIFIED:
            del headers["content-type"]
        elif response.stream is None:
            headers["content-length"] = str(len(response.body))
        if response.stream is not None or self._h11.their_state is not h11.DONE:
            headers["connection"] = "close"
        status = HTTPStatus(response.status)
        head = h11.Response(status_code=status, reason=status.phrase, headers=list(headers.items()))
        if response.stream is not None and not self._is_head:
            await self._send(head)
            await self._stream_body(response)
            return False
        body = [h11.Data(response.body)] if response.body and not self._is_head else []
        await self._send(head, *body, h11.EndOfMessage())
        if self._h11.our_state is not h11.DONE or self._h11.their_state is not h11.DONE:
            await self._linger()
            return False
        self._h11.start_next_cycle()
        return True

    async def _stream_body(self, response: HttpResponse) -> None:
        assert response.stream is not None
        async with trio.open_nursery() as nursery:

            async def cancel_on_disconnect() -> None:
                await self._drop_input()
                nursery.cancel_scope.cancel()

            nursery.start_soon(cancel_on_disconnect)
            with suppress(HttpDisconnected):
                await response.stream(lambda chunk: self._send(h11.Data(chunk)))
            nursery.cancel_scope.cancel()

    async def _linger(self) -> None:
        """Shut down the sending side, and briefly discard input before closing (RFC 9112, 9.6).

        Closing with unread input would reset the connection before the client has read the response.
        """
        with trio.move_on_after(HTTP_LINGER_S), suppress(trio.BrokenResourceError):
            await self._stream.send_eof()
            await self._drop_input()

    async def _drop_input(self) -> None:
        with suppress(HttpDisconnected):
            while await self._receive(inf):
                pass

    async def _next_event(self, deadline_s: float) -> object:
        try:
            while (event := self._h11.next_event()) is h11.NEED_DATA:
                self._h11.receive_data(await self._receive(deadline_s))
                await wait_for_slice()
        except h11.RemoteProtocolError as error:
            cause, hint = str(error)[:100], ""
            if cause.startswith("illegal header"):  # h11 quotes the header, which may hold a password
                cause = "a header is malformed"
                hint = "if a password comes from a file, remove any carriage return or line break from it"
            request_error = RequestError(
                "invalid", f"the request is not valid HTTP/1.1, or is too large: {cause}", hint
            )
            raise HttpError(request_error, error.error_status_hint) from None
        return event

    async def _receive(self, deadline_s: float) -> bytes:
        with trio.move_on_at(deadline_s), suppress(trio.BrokenResourceError):
            return await self._stream.receive_some(min(RECEIVE_BYTES_MAX, HTTP_HEAD_BYTES_MAX))
        raise HttpDisconnected

    async def _send(self, *events: h11.Event) -> None:
        sent_ahead, self._sent_ahead = self._sent_ahead, b""
        await self._write(b"".join(self._h11.send(event) or b"" for event in events).removeprefix(sent_ahead))

    async def _write(self, data: bytes) -> None:
        with trio.move_on_after(HTTP_WAIT_S), suppress(trio.BrokenResourceError):
            await self._stream.send_all(data)
            return
        raise HttpDisconnected
