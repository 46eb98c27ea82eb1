"""One client connection to the Unix socket, with pipelined requests and bounded memory use.

The requests from one socket read are handled together, and their responses are sent in one write. If a client does
not read its responses, its further requests are paused (backpressure), without affecting other clients. When the
bytes buffered for all clients exceed `CLIENTS_BYTES_MAX`, only clients with nothing buffered are served. Above
`UNREAD_BYTES_MAX`, large responses are replaced by errors. A client that does not read its notifications loses the
later ones, and is sent their count. Malformed input closes the connection on which it arrived.
"""

import errno
import socket
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from msgspec.structs import replace

from peernode.protocol.errors import STOPPING, RequestError
from peernode.protocol.inputs import OwnerDisconnected
from peernode.protocol.limits import CHUNK_BYTES_MAX

from ...api.access.control import ACCESS, LOGIN_FAILED, ClientOrigin, Login
from ...api.subscriptions import NotificationSink, is_large
from ...limits import (
    CLIENT_BYTES_MAX,
    CLIENT_ITEM_BYTES,
    CLIENT_NOTIFICATION_BYTES_MAX,
    CLIENT_REQUESTS_MAX,
    CLIENTS_BYTES_MAX,
    RECEIVE_BYTES_MAX,
    SMALL_MESSAGE_BYTES,
    UNREAD_BYTES_MAX,
)
from ...method_table import METHOD_TABLE
from ...runtime.client_memory import Account
from ...runtime.connection_limit import Slot, user_client
from ...system.epoll import HANG_UP, HAS_EPOLL, READ, WRITE, has_hung_up
from ...system.large_buffers import prepare_for_chunks
from ..dispatch import ANONYMOUS_METHODS, call
from .connection_registry import ClientRegistry
from .rpc import (
    NOTIFICATION,
    REQUEST,
    Message,
    RpcMessageParser,
    RpcProtocolError,
    as_text,
    connection_error,
    encode,
    response,
)

LOCAL_ORIGIN = ClientOrigin("socket")
_STRING_TYPES = (str, bytes)
CHUNK_METHODS = frozenset(name for name, spec in METHOD_TABLE.items() if spec.handles_chunk)
READ_METHODS = frozenset(name for name, spec in METHOD_TABLE.items() if spec.is_read_only)
UNCOUNTED_BYTES_MAX = 1024
"""A connection that buffers at most this many bytes is left out of the server-wide total.

Otherwise the total would have to be updated twice for every request.
"""

OVERLOADED = RequestError(
    "overloaded",
    f"the response is too large to send while this node's clients have {UNREAD_BYTES_MAX >> 20} MiB of "
    "responses unread",
    "read pending responses before sending more requests, or request less data at a time",
    retryable=True,
)
OVERLOADED_AFTER_DELIVERY = replace(
    OVERLOADED, message=f"the request was delivered, but {OVERLOADED.message}", retryable=False
)
OVERLOAD_ERRORS = dict.fromkeys(READ_METHODS, OVERLOADED) | {
    "cache.get": OVERLOADED,
    "event.request": OVERLOADED_AFTER_DELIVERY,
}
"""The error that replaces a large response when clients have too many unread bytes, by method name.

The response to a write is never replaced.
"""


class SocketConnection:
    """The server side of one MessagePack-RPC connection on the Unix socket.

    `on_ready` handles incoming requests, and `flush` sends the buffered responses. `is_owner` is True if the client
    runs as root or as the daemon's user. `login` is the user of a client ticket.
    """

    def __init__(
        self,
        sock: socket.socket,
        server: ClientRegistry[SocketConnection],
        is_owner: bool = True,
        origin: ClientOrigin = LOCAL_ORIGIN,
        login: Login | None = None,
        slot: Slot | None = None,
        on_close: Callable[[], None] = lambda: None,
    ) -> None:
        sock.setblocking(False)
        self._sock = sock
        self._server = server
        self.is_owner = is_owner
        self._slot, self._on_close = slot or Slot(), on_close
        self._slot.close = self.close
        self._loop = server.loop
        self._parser = RpcMessageParser()
        self._send_buffer = bytearray()
        self._deferred: deque[tuple[int, int, str, Callable[[], object]]] = deque()
        """Responses to build once buffer space is available: (request id, request size, method, build function)."""
        self._sink = NotificationSink(self._notify, connection=self)
        self._account = self._sink.account = Account(
            self._loop.api.shared.client_memory, lambda: self._slot.client, self.close, self._buffered_bytes
        )
        self.origin = origin
        self._ticket_login = login
        self._is_admitted = is_owner or not self._loop.api.node.config.requires_user
        """Whether the client has logged in or need not do so."""
        self._has_failed_login = False
        self._in_flight = 0
        self._reads_in_flight = 0
        self._held_bytes = 0
        """The total size of this connection's in-flight requests and unsent output."""
        self._counted_bytes = 0
        """This connection's current contribution to `ClientRegistry.held_bytes`, the total over all clients."""
        self._is_paused = False
        """Whether reading is paused until there is capacity for another request or a new poll iteration."""
        self._has_large_request = False
        """Whether a large request is partly received.

        The remainder is read only while this connection is in `ClientRegistry.sending_large`.
        """
        self._is_starved = False
        """Whether a large notification was postponed because all clients together buffer too many bytes."""
        self._is_aborted = False
        """Whether the connection is being closed because of a protocol error.

        Further input is read and discarded. Closing a socket with unread input would reset the connection, and the
        client might never receive the error.
        """
        self._at_eof = False
        """Whether the client has closed its sending side, so that no more requests will arrive."""
        self._is_write_blocked = False
        """Whether the last socket write was partial, so that the rest must wait until the socket is writable."""
        self._is_pipe_broken = False
        """Whether the client can no longer receive responses. Its accepted requests are still executed."""
        self._is_closed = False
        self._poll_events = 0
        self._update_poll_events()
        if login is not None:
            self.log_in(login)

    def owns_ephemeral_keys(self) -> bool:
        return self._sink.calls_on_close(OwnerDisconnected)

    @property
    def ticket_user(self) -> str:
        """The user to whom the client's ticket restricts this connection, or an empty string."""
        return "" if self._ticket_login is None else self._ticket_login.user

    @property
    def has_other_requests(self) -> bool:
        return self._in_flight > 1

    def begin_login(self) -> None:
        if self._sink.login is None:
            self._is_admitted, self._has_failed_login = False, True

    def log_in(self, login: Login) -> RequestError | None:
        """Serve all further requests as `login`, or return why there is no room for another of its connections.

        The end of that login, or of the ticket's, closes the connection.
        """
        if (refusal := self._slot.log_in(user_client(login.user))) is not None:
            return refusal
        access, previous = ACCESS.get(self._loop.api), self._sink.login
        if previous is not None and previous is not self._ticket_login:
            access.untrack(previous)
        self._sink.login = login
        self._is_admitted = True
        self._has_failed_login = False
        access.track(login, partial(self._end_login, login))
        return None

    def on_ready(self, events: int) -> None:
        """Handle the poll events of this socket. A socket error surfaces in the resulting read or write."""
        if events & HANG_UP and not self._is_aborted:
            self._at_eof = True
            self._sink.hang_up()
            self.flush()
            self._close_if_done()
            return
        if events & ~READ and self._send_buffer:
            self._loop.flush_later(self)
        if events & ~WRITE and self._poll_events & READ:
            self._read()

    def resume(self) -> None:
        """Unpause the connection and handle its buffered requests, unless the client has disconnected."""
        self._is_paused = False
        if self._is_closed:
            return
        if has_hung_up(self._sock.fileno()):
            self.on_ready(HANG_UP)
        elif not self._is_aborted:
            if self._is_starved and not self._send_buffer:
                self._is_starved = False
                self._sink.on_drained()
            self._process_requests()

    def has_capacity(self) -> bool:
        """Return whether the per-connection and server-wide limits allow another request from this client."""
        if not self._held_bytes:
            return True
        within_own_limits = self._in_flight < CLIENT_REQUESTS_MAX and self._held_bytes < CLIENT_BYTES_MAX
        return within_own_limits and self._server.held_bytes < CLIENTS_BYTES_MAX

    def can_resume(self) -> bool:
        return self.has_capacity() and (
            not self._has_large_request or self._server.sending_large.is_available(self, self._slot.sharer)
        )

    def flush(self) -> None:
        """Write as much of the buffered output as the socket accepts without blocking."""
        if self._is_closed or not self._send_buffer:
            return
        try:
            sent = self._sock.send(self._send_buffer)
        except BlockingIOError:
            sent = 0
        except OSError as error:
            if error.errno not in (errno.EPIPE, errno.ECONNRESET):
                raise
            self._sink.close()
            self._is_pipe_broken = True
            sent = len(self._send_buffer)
        del self._send_buffer[:sent]
        self._held_bytes -= sent
        if self._deferred:
            self._build_deferred()
        if not self._send_buffer:
            self._sink.on_drained()
        self._report_held_bytes()
        if self._is_write_blocked or self._send_buffer or self._at_eof or self._is_aborted:
            self._is_write_blocked = bool(self._send_buffer)
            self._close_if_done()

    def dismiss(self) -> None:
        """Close the connection because the daemon stops, after sending as much output as the socket accepts.

        If no write is in progress, the client is told that its unanswered requests have had no effect. A subscriber
        is not, because it may expect only notifications.
        """
        if self._in_flight == self._reads_in_flight and not self._sink.has_subscriptions:
            self._enqueue(connection_error(STOPPING))
        self.flush()
        self.close()

    def close(self) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        self._deferred.clear()
        for login in filter(None, (self._sink.login, self._ticket_login)):
            ACCESS.get(self._loop.api).untrack(login)
        self._sink.close()
        self._account.close()
        self._held_bytes = 0
        self._report_held_bytes()
        self._update_poll_events()
        self._server.remove_connection(self)
        self._slot.release()
        self._sock.close()
        self._on_close()

    # Requests

    def _read(self) -> None:
        try:
            chunk = self._sock.recv(self._parser.room_bytes if self._has_large_request else RECEIVE_BYTES_MAX)
        except BlockingIOError:
            return
        except ConnectionResetError:
            chunk = b""  # the client disconnected with unread responses
        if not chunk:
            self._at_eof = True
            self._close_if_done()
        elif not self._is_aborted:
            self._process_requests(chunk)

    def _process_requests(self, chunk: bytes = b"") -> None:
        """Buffer `chunk` and handle complete requests until capacity or the poll iteration's time runs out.

        The time limit always allows at least one request. Cache hits skip the clock check, because a whole socket
        read of them takes only a few milliseconds.
        """
        fast_get = self._server.fast_get
        reads = fast_get.misses if not self._loop.is_iteration_over() else -1
        try:
            self._parser.feed(chunk)
            while self.has_capacity():
                parsed = self._parser.next()
                if parsed is None:
                    if self._parser.pending_bytes <= SMALL_MESSAGE_BYTES or self._begin_large_request():
                        return
                    break
                message, size = parsed
                if self._has_large_request:
                    self._has_large_request = False
                    self._server.end_large_request(self)
                fast_response = (
                    fast_get.try_handle(message, self._sink.login, self._in_flight > 0)
                    if self._is_admitted and not self._sink.key_queues
                    else None
                )
                if fast_response is not None:
                    if not self._enqueue(fast_response, is_optional=True):
                        self._enqueue(response(message[1], OVERLOADED))
                else:
                    self._handle(message, size)
                    if self._is_closed:
                        return
                if (fast_response is None or fast_get.misses != reads) and self._loop.is_iteration_over():
                    break
        except RpcProtocolError as error:
            self._abort(error)
        else:
            self._is_paused = True
            self._loop.resume_later(self)
        finally:
            self._report_held_bytes()
            if self._has_large_request:
                self._account.update()
            if self._is_paused or not self._poll_events & READ:
                self._update_poll_events()

    def _begin_large_request(self) -> bool:
        """Return whether the rest of a large request may be read now."""
        self._has_large_request = True
        return self._server.sending_large.take(self, self._slot.sharer)

    def _handle(self, message: Any, size: int) -> None:
        if type(message) is list and len(message) == 4:
            kind, request_id, method, params = message
            if kind == REQUEST and isinstance(request_id, int) and isinstance(method, _STRING_TYPES):
                self._in_flight += 1
                name = method if type(method) is str else as_text(method)
                self._reads_in_flight += name in READ_METHODS
                if name in CHUNK_METHODS:
                    size = max(size, CHUNK_BYTES_MAX)
                    prepare_for_chunks(self._sock)
                self._held_bytes += size
                respond = partial(self._respond, request_id, size, name)
                if self._has_failed_login and name not in ANONYMOUS_METHODS:
                    respond(LOGIN_FAILED)
                    return
                call(
                    self._loop.api, name, params, respond, self._sink, self._server.puts, self.is_owner, size
                )
                return
        match message:
            case [2, str() | bytes() as method, _]:
                self._loop.log.event("client.notification_ignored", method=as_text(method))
            case [1, int(), _, _]:
                pass  # ignore an unsolicited response
            case _:
                raise RpcProtocolError("invalid", "the message is not a MessagePack-RPC request")

    # Responses

    def _respond(self, request_id: int, size: int, method: str, outcome: object) -> None:
        """Queue the response to a request. A callable `outcome` builds it later, once there is buffer space."""
        if self._is_closed:
            return
        if callable(outcome):
            self._deferred.append((request_id, size, method, outcome))
            self._build_deferred()
            return
        self._in_flight -= 1
        self._reads_in_flight -= method in READ_METHODS
        self._held_bytes -= size
        if self._is_pipe_broken:
            self._report_held_bytes()
            self._close_if_done()
        elif not self._enqueue(response(request_id, outcome), is_optional=method in OVERLOAD_ERRORS):
            self._enqueue(response(request_id, OVERLOAD_ERRORS[method]))

    def _build_deferred(self) -> None:
        while self._deferred and (not self._send_buffer or self.has_capacity()):
            request_id, size, method, build = self._deferred.popleft()
            self._respond(request_id, size, method, None if self._is_pipe_broken else build())

    def _notify(self, method: str, params: dict[str, object], always: bool) -> bool:
        """Queue a notification, or return False if this client or all clients have too much unread output.

        `always` bypasses these limits.
        """
        is_over_limit = (
            len(self._send_buffer) >= CLIENT_NOTIFICATION_BYTES_MAX
            or self._server.held_bytes >= CLIENTS_BYTES_MAX
        )
        if self._send_buffer and is_over_limit and not always:
            return False
        if self._server.held_bytes >= UNREAD_BYTES_MAX and not always and is_large(params):
            self._is_starved, self._server.starved[self] = True, None
            return False
        return self._enqueue((NOTIFICATION, method, (params,)))

    def _enqueue(self, message: Message, *, is_optional: bool = False) -> bool:
        """Encode a message and append it to the send buffer.

        Return False without queuing it if it is optional and large, and all clients together have too much unread
        output.
        """
        if self._is_pipe_broken:
            return True
        packed = encode(message)
        is_big = len(packed) > SMALL_MESSAGE_BYTES
        if is_big and is_optional and self._server.held_bytes >= UNREAD_BYTES_MAX:
            return False
        if not self._send_buffer:
            self._loop.flush_later(self)
        self._send_buffer += packed
        self._held_bytes += len(packed)
        if is_big:
            self._report_held_bytes()
        return True

    def _report_held_bytes(self) -> None:
        """Update this connection's share of the server's total of buffered bytes, once per batch of I/O."""
        counted = self._held_bytes if self._held_bytes > UNCOUNTED_BYTES_MAX else 0
        if counted != self._counted_bytes or self._is_paused:
            self._server.adjust_held_bytes(counted - self._counted_bytes)
            self._counted_bytes = counted
            self._account.update()

    def _buffered_bytes(self) -> int:
        return self._held_bytes + self._in_flight * CLIENT_ITEM_BYTES + self._parser.pending_bytes

    # Closing

    def _end_login(self, login: Login) -> None:
        """Close the connection at once, and discard its unsent output.

        No error is sent, because the user may still have rights. The client finds out when it logs in again.
        """
        if self._sink.login is not None:
            self._sink.login.end_reason = login.end_reason
        self.close()

    def _abort(self, error: RpcProtocolError) -> None:
        self._loop.log.event("client.cut", reason=error.code, detail=error.reason)
        self._is_aborted = True
        self._enqueue(connection_error(RequestError(error.code, error.reason)))
        self.flush()
        if not self._is_closed:
            self._server.close_soon(self)

    def _close_if_done(self) -> None:
        """Close the connection if the client has finished sending and all responses have been written."""
        if self._at_eof and not self._held_bytes:
            self.close()
            return
        if self._is_aborted and not self._held_bytes:
            with suppress(OSError):  # the client may have disconnected already
                self._sock.shutdown(socket.SHUT_WR)
        self._update_poll_events()

    def _update_poll_events(self) -> None:
        events = 0
        if not self._is_closed:
            may_read = not (self._at_eof or self._is_paused)
            events = (READ if may_read else 0) | (WRITE if self._is_write_blocked else 0)
            if self._sink.on_hang_up and HAS_EPOLL and not (events or self._is_aborted):
                events = HANG_UP
        if events != self._poll_events:
            self._loop.watch(self._sock, self._poll_events, events, self.on_ready)
            self._poll_events = events
