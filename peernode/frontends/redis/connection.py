"""Socket I/O for one Redis client: reads pipelined requests and sends the replies in request order.

A reply that acknowledges or reveals a write is held until that write is durable.
"""

import socket
from collections import deque
from collections.abc import Callable

from peernode.protocol.inputs import Barrier, WaitUntilDurable

from ...limits import CLIENT_BYTES_MAX, CLIENTS_BYTES_MAX, INCREMENTAL_STAGED_BYTES_MAX, RECEIVE_BYTES_MAX
from ...runtime.client_memory import Account
from ...system.epoll import HANG_UP, READ, WRITE
from ..poll_loop import PollLoop
from ..tls_socket import TlsSocket
from .cluster.decider import DeciderClient
from .cluster.router import ShardServices, SlotRouter
from .context import GroupCommit
from .database import to_command_error
from .dispatch import CommandDispatcher
from .interfaces import DeferredReply, IncrementalWork, PolledClient
from .resp.encoder import OK, CommandError, error
from .resp.parser import OversizedRequest, RespError, RespParser
from .session import RedisSession

WORK_SLICE_S = 0.001
"""How long an incremental command may run before it yields to other clients."""
UNSENT_ALLOWANCE_BYTES = 64 * 1024
"""The amount of unsent output that any client may have without being throttled or disconnected."""
PUSH_BACKLOG_BYTES_MAX = 32 << 20
"""A client with more unsent output than this is disconnected at the next push message, as Redis does with slow
subscribers.
"""


class RedisConnection:
    """The socket of one Redis client. Reads its requests and sends the replies in request order."""

    def __init__(
        self,
        sock: socket.socket,
        loop: PollLoop[PolledClient],
        open_session: Callable[[RedisConnection], RedisSession],
        shards: ShardServices,
        tls: TlsSocket | None = None,
    ) -> None:
        self._sock, self._loop = sock, loop
        self._transport = tls or sock
        self.session = open_session(self)
        self._context = self.session.context
        self._buffers = self._context.buffers
        self._decider = None if self.session.is_cluster else DeciderClient(self.session, self)
        self._dispatcher = CommandDispatcher(
            self.session,
            loop.is_iteration_over,
            SlotRouter(self.session, self, shards),
            self._decider,
        )
        self.parser = RespParser(is_authenticated=self.session.is_authenticated)
        self._replies: list[bytes] = []
        """The replies produced in the current poll iteration.

        `_uncommitted` holds the indexes of those that must wait for the iteration's commit.
        """
        self._uncommitted: list[int] = []
        self._has_buffered_writes = False
        """Whether the `SetBuffer` may hold writes of this client, which its next GET must see."""
        self._is_executing = False
        self._deferred_pushes: deque[bytes] = deque()
        """Push messages to send after the reply to the request that is being executed."""
        self._queued_batches: deque[tuple[GroupCommit | None, list[bytes], list[int]]] = deque()
        """Reply batches of earlier poll iterations, as (commit to wait for or None, replies, indexes of the replies
        that depend on the commit).
        """
        self._send_buffer = bytearray()
        self._unsent_bytes = 0
        """The total size of this client's replies that have not been sent yet."""
        self._request_bytes = 0
        """The memory used by this client's incomplete request and open transaction."""
        self._is_throttled = False
        """Whether processing of received requests is suspended until replies have been sent or other clients have
        been served.
        """
        self._deferred: DeferredReply | None = None
        """The outstanding deferred reply, if any. Further requests on this connection wait for it."""
        self._work: IncrementalWork | None = None
        """The incremental command, if any, that is running for this client across several poll iterations."""
        self._is_work_silent = False
        self._work_commit = GroupCommit()
        """Records whether a commit of the incremental command's earlier slices has failed."""
        self._retry_request: list[bytes] | None = None
        """A request that could not start yet, and is retried in the next poll iteration."""
        self._unread: list[list[bytes] | OversizedRequest | RespError] = []
        """The results of reading ahead, in reverse order. They come next, once the deferred reply has been sent."""
        self._is_closing = False
        """Whether the connection is closing: no further requests are handled, but queued replies are still sent."""
        self.is_overrun = False
        """Whether a push message for this client was dropped.

        If so, the connection is closed at the end of the poll iteration.
        """
        self._is_closed = False
        self._poll_events = 0
        self._account = Account(
            self._context.api.shared.client_memory,
            lambda: self.session.slot.client,
            self.close,
            lambda: self._unsent_bytes + self._request_bytes + self.session.state_bytes,
        )
        self.session.sessions[self.session.client_id] = self.session
        self._update_poll_events()

    @property
    def needs_commit(self) -> bool:
        """Whether any reply of the current poll iteration must wait for the iteration's commit."""
        return bool(self._uncommitted)

    @property
    def unsent_bytes(self) -> int:
        """The number of bytes queued for this client and not yet sent."""
        return self._unsent_bytes

    def count_memory(self, pinned_bytes: int = 0) -> None:
        """Bring the client's account up to date after it has set something up, or released it."""
        self._account.pin(pinned_bytes)
        self._account.update()

    def enqueue(self, message: bytes) -> None:
        """Queue a message for the client, after all output that is already queued."""
        if self._is_closed:
            return
        self._replies.append(message)
        self._add_unsent_bytes(len(message))
        self._loop.flush_later(self)

    def push(self, message: bytes) -> None:
        """Queue an unsolicited message, or mark the client for disconnection if its backlog is too large."""
        is_congested = (
            self._unsent_bytes > UNSENT_ALLOWANCE_BYTES and self._buffers.unsent_bytes > 2 * CLIENTS_BYTES_MAX
        )
        if self.is_overrun or is_congested or self._unsent_bytes > PUSH_BACKLOG_BYTES_MAX:
            self.is_overrun = True
            self._loop.flush_later(self)
        else:
            self.enqueue(message)

    def push_after_reply(self, message: bytes) -> None:
        """Queue an unsolicited message. If a request of this client is executing, its reply goes first."""
        if self._is_executing:
            self._deferred_pushes.append(message)
        else:
            self.push(message)

    def _add_unsent_bytes(self, size: int) -> None:
        self._unsent_bytes += size
        self._buffers.unsent_bytes += size

    @property
    def _has_output_capacity(self) -> bool:
        """Whether unsent output is low enough to handle another request from this client.

        When the total for all clients exceeds the limit, only clients without unsent output may continue.
        """
        is_within_limits = (
            self._unsent_bytes < CLIENT_BYTES_MAX and self._buffers.unsent_bytes < CLIENTS_BYTES_MAX
        )
        return is_within_limits or not self._unsent_bytes

    @property
    def _has_paused_requests(self) -> bool:
        """Whether received requests wait for their turn. As in Redis, they run even if the client has gone."""
        is_paused = self._deferred is not None or self._is_throttled
        return is_paused and bool(self.parser.unparsed_bytes or self._unread or self._retry_request)

    def defer_reply(self) -> DeferredReply:
        """Return a deferred reply, and suspend this connection's requests until that reply is sent."""

        def send_reply(message: bytes) -> None:
            assert self._deferred is deferred, "answered twice"
            self._is_throttled = self._has_paused_requests  # they run before the end of the stream is read
            self._deferred = None
            self.enqueue(b"" if is_silent else message)
            self._loop.resume_later(self)

        is_silent = bool(self.session.replies_to_skip)
        self._deferred = deferred = DeferredReply(send_reply)
        return deferred

    def retry_later(self, request: list[bytes]) -> DeferredReply:
        """Schedule `request` to be executed again after other clients have been served."""
        self.wake()
        return self.suspend(request)

    def suspend(self, request: list[bytes]) -> DeferredReply:
        """Hold `request` back, and execute it again when `wake` is called, or earlier."""
        self._retry_request, self._deferred = request, DeferredReply(self.enqueue)
        return self._deferred

    def wake(self) -> None:
        self._loop.resume_later(self)

    def read_ahead(self) -> list[bytes] | None:
        """Take the next buffered request, if it is complete and valid. The current request must defer its reply."""
        try:
            request = self._unread.pop() if self._unread else self.parser.next()
        except RespError as failure:
            request = failure
        if isinstance(request, OversizedRequest | RespError):
            self._unread.append(request)
            return None
        return request

    def unread(self, request: list[bytes]) -> None:
        """Make `request` the next one to be executed. The current request must defer its reply."""
        self._unread.append(request)

    def run_slice(self, work: IncrementalWork) -> bytes | DeferredReply:
        """Run an incremental command for one time slice, and return its reply if it finishes.

        Otherwise return a `DeferredReply`, and continue the command in a later poll iteration.
        """
        deadline_s = self._context.now_s + WORK_SLICE_S
        is_over = self._is_executing and self._decider is not None and self._decider.holds_slice()
        while not is_over:
            try:
                next(work)
            except StopIteration as done:
                return bytes(done.value)
            is_over = self._context.now_s >= deadline_s or self._must_commit()
        if self._is_executing:
            self._is_work_silent = bool(self.session.replies_to_skip)
            self._work_commit = GroupCommit()
        self._work = work
        self._deferred = DeferredReply(self.enqueue)
        self._schedule_next_slice()
        return self._deferred

    def _must_commit(self) -> bool:
        """Return whether an incremental command must wait for its writes. A small disk takes only small commits."""
        runtime = self._context.api.runtime
        return self._context.needs_commit and (
            runtime.staged_bytes > INCREMENTAL_STAGED_BYTES_MAX or runtime.disk.measure().needs_reserve
        )

    def _schedule_next_slice(self) -> None:
        """Continue an incremental command soon. If it writes, keep it from getting far ahead of the disk."""
        context = self._context
        if context.needs_commit:
            context.api.dispatch(WaitUntilDurable(self._work_commit.on_outcome))
        if self._must_commit():
            context.api.dispatch(Barrier(lambda _: self.wake()))
        else:
            self.wake()

    def _continue_work(self, work: IncrementalWork) -> None:
        """Run the next time slice of an incremental command.

        The final reply always waits for a commit, because the writes of earlier slices may not be durable yet.
        """
        self._work = self._deferred = None
        self.session.frontend.sets.submit()
        self._context.needs_commit = False
        try:
            if self._work_commit.error is not None:
                raise to_command_error(self._work_commit.error)
            reply = self.run_slice(work)
        except CommandError as exc:
            reply = error(str(exc))
        if isinstance(reply, bytes) and not self._is_work_silent:
            self._uncommitted.append(len(self._replies))
            self.enqueue(reply)

    def close_after_flush(self) -> None:
        """Stop handling requests, and close the connection once all queued replies have been sent."""
        self._is_closing = True

    def on_ready(self, events: int) -> None:
        """Handle the socket's epoll events: a hang-up, space to write or data to read."""
        if events & HANG_UP:
            self.close_after_flush()
        if events & ~READ and self._send_buffer:
            self._send()
        if events & ~WRITE and self._poll_events & READ:
            self._read()

    def _read(self) -> None:
        try:
            chunk = self._transport.recv(RECEIVE_BYTES_MAX)
        except BlockingIOError:
            return
        except OSError:  # reset by the client
            self.close()
            return
        if not chunk:
            self.close_after_flush()
            self._loop.flush_later(self)
        elif (
            (run := self.parser.sole_set(chunk))
            and not (self._unsent_bytes or self._deferred or self._unread or self._is_closing)
            and self._serve_sets(*run)
        ):
            self._loop.flush_later(self)
        else:
            self.parser.feed(chunk)
            self.resume()

    def _set_request_bytes(self, size: int) -> None:
        """Record how much memory this client's unfinished requests use.

        If the total for all clients exceeds the limit and this client's share is large, send an error and close the
        connection.
        """
        self._buffers.pending_request_bytes += size - self._request_bytes
        self._request_bytes = size
        self._account.update()
        if (
            self._buffers.pending_request_bytes > CLIENTS_BYTES_MAX
            and size > RECEIVE_BYTES_MAX
            and not self._is_closing
        ):
            self.enqueue(error("ERR too many large requests are in progress; try again later"))
            self.close_after_flush()

    def can_resume(self) -> bool:
        return True

    def resume(self) -> None:
        """Execute buffered requests until one blocks, too much output is unsent, or the time slice ends."""
        context = self._context
        session = self.session
        parser = self.parser
        if self._work is not None and not (self._decider and self._decider.holds_slice()):
            self._continue_work(self._work)  # even after a disconnect, so that FLUSHDB runs to completion
        if self._is_closed:
            return
        replies = self._replies
        try:
            retry = self._pop_retry_request() if self._retry_request else None
            while self._deferred is None and not self._is_closing:
                request, retry = retry or (self._pop_unread() if self._unread else self._next_request()), None
                if request is None:
                    break
                context.needs_commit = False
                self._is_executing = True
                reply = self._dispatcher.execute(request)
                self._is_executing = False
                self._has_buffered_writes |= context.needs_commit
                if self._retry_request is not None:
                    break
                session.frontend.requests += 1
                if not (session.replies_to_skip and session.suppress_reply(reply)) and isinstance(
                    reply, bytes
                ):
                    if context.needs_commit:
                        self._uncommitted.append(len(replies))
                    replies.append(reply)
                    self._add_unsent_bytes(len(reply))
                while self._deferred_pushes:
                    self.push(self._deferred_pushes.popleft())
                if self._loop.is_iteration_over() and self._yield_to_others():
                    break
        except RespError as exc:
            self.enqueue(error(f"ERR Protocol error: {exc}"))
            self.close_after_flush()
        request_bytes = parser.pending_bytes + session.transaction_bytes
        if (request_bytes or self._request_bytes) and not self._is_closed:
            self._set_request_bytes(request_bytes)
        self._loop.flush_later(self)

    def _pop_retry_request(self) -> list[bytes] | None:
        request = self._retry_request
        self._retry_request = None
        self._deferred = None
        return request

    def _pop_unread(self) -> list[bytes] | OversizedRequest | None:
        """Return the next request that was read ahead, or None if too much output is unsent."""
        self._is_throttled = self._unsent_bytes > UNSENT_ALLOWANCE_BYTES and not self._has_output_capacity
        if self._is_throttled:
            return None
        if isinstance(unread := self._unread.pop(), RespError):
            raise unread
        return unread

    def _next_request(self) -> list[bytes] | OversizedRequest | None:
        """Serve any leading runs of GETs and SETs, and return the request that follows them.

        Returns None if no complete request is buffered, too much output is unsent, or the time slice has ended.
        """
        parser = self.parser
        while True:
            self._is_throttled = self._unsent_bytes > UNSENT_ALLOWANCE_BYTES and not self._has_output_capacity
            if self._is_throttled:
                return None
            if not parser.has_short_name():
                return parser.next()
            if keys := parser.peek_gets():
                if not self._serve_gets(keys):
                    return parser.next()
            elif (run := parser.peek_sets()) and self._serve_sets(*run):
                parser.consume_sets()
            else:
                return parser.next()
            if not parser.unparsed_bytes or (self._loop.is_iteration_over() and self._yield_to_others()):
                return None

    def _serve_sets(self, keys: list[bytes], values: list[bytes]) -> bool:
        """Add a run of SETs to the batch of writes, and queue their replies. Return False if that is not possible."""
        if not self._dispatcher.buffer_sets(keys, values):
            return False
        self._has_buffered_writes = True
        first, count = len(self._replies), len(keys)
        self._uncommitted += range(first, first + count)
        self._replies += [OK] * count
        self._add_unsent_bytes(len(OK) * count)
        return True

    def _serve_gets(self, keys: list[bytes]) -> bool:
        """Serve pipelined GETs for `keys` on the fast path. Return whether at least one was served."""
        if self._has_buffered_writes:
            self._has_buffered_writes = False
            self.session.frontend.sets.submit()
        if replies := self._dispatcher.serve_gets(keys, UNSENT_ALLOWANCE_BYTES):
            self.parser.consume_gets(len(replies), len(keys))
            self._replies.append(joined := b"".join(replies))
            self._add_unsent_bytes(len(joined))
        return bool(replies)

    def _yield_to_others(self) -> bool:
        """Postpone this client's remaining requests to a later poll iteration. Return whether it is throttled.

        Changes nothing if the client is already waiting for a deferred reply.
        """
        if self._deferred is None:
            self._is_throttled = True
            self._loop.resume_later(self)
        return self._is_throttled

    def flush(self) -> None:
        """Send the replies of this poll iteration, unless they must wait for a commit or for earlier replies."""
        if self.is_overrun and not self._is_closed:
            self._context.log.event(
                "redis.client_cut", reason="the client is not reading the data sent to it"
            )
            self.close()
        elif self._replies:
            commit, self._has_buffered_writes = self._context.commit, False
            replies, self._replies = self._replies, []
            uncommitted, self._uncommitted = self._uncommitted, []
            if uncommitted or self._queued_batches:
                self._queued_batches.append((commit if uncommitted else None, replies, uncommitted))
                if uncommitted and not commit.is_done:
                    commit.waiters.append(self)
                else:
                    self._release_batches()
            else:
                self._send_buffer += b"".join(replies)
        self._send()

    def on_commit_done(self) -> None:
        """Send the replies that were waiting for a commit that has now succeeded or failed."""
        if not self._is_closed:
            self._release_batches()
            self._send()

    def _release_batches(self) -> None:
        while self._queued_batches and ((commit := self._queued_batches[0][0]) is None or commit.is_done):
            _, replies, uncommitted = self._queued_batches.popleft()
            if commit is not None and commit.error is not None:
                error_reply = error(str(to_command_error(commit.error)))
                for index in uncommitted:
                    self._add_unsent_bytes(len(error_reply) - len(replies[index]))
                    replies[index] = error_reply
            self._send_buffer += b"".join(replies)

    def _send(self) -> None:
        if self._is_closed:
            return
        if self._send_buffer:
            try:
                sent = self._transport.send(self._send_buffer)
            except BlockingIOError:
                sent = 0
            except OSError:
                if not self._has_paused_requests:
                    self.close()
                    return
                sent = len(self._send_buffer)
            del self._send_buffer[:sent]
            self._add_unsent_bytes(-sent)
            if self._is_throttled and self._has_output_capacity:
                self._loop.resume_later(self)
        if self._is_closing and not (
            self._send_buffer or self._queued_batches or self._deferred or self._replies
        ):
            self.close()
        elif (
            self._poll_events != READ
            or self._send_buffer
            or self._deferred
            or self._is_closing
            or self._is_throttled
        ):
            self._update_poll_events()
            self._account.update()

    def close(self) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        self._add_unsent_bytes(-self._unsent_bytes)
        self._replies.clear()
        self._queued_batches.clear()
        self._send_buffer.clear()
        self._set_request_bytes(0)
        self._update_poll_events()
        del self.session.sessions[self.session.client_id]
        self.session.run_cleanups()
        self._account.close()
        self.session.slot.release()
        self._transport.close()

    def _update_poll_events(self) -> None:
        events = 0
        if not self._is_closed:
            may_read = self._deferred is None and not self._is_closing and not self._is_throttled
            events = (READ if may_read else 0) | (WRITE if self._send_buffer else 0)
        if events != self._poll_events:
            self._loop.watch(self._sock, self._poll_events, events, self.on_ready)
            self._poll_events = events
