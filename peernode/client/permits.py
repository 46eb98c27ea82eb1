"""The client's state for replying to requests: those that may not start yet, and the unconfirmed answers.

A request may start only with the requester's time-limited permission, a *permit*, which
protocol/features/events/permits.py explains. Both clients use this module, and it does no I/O. The state outlives the
subscription's connection, so that after a restart of the daemon no request is lost or started twice, and no answer is
lost.
"""

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from threading import Lock
from typing import NamedTuple

from ..system.signal_safe_lock import SignalSafeLock
from .answers import Event, Notice
from .calls import requests
from .calls.requests import RpcRequest
from .errors import Closed, NoDaemon, PeernodeError, TimedOut
from .limits import RESPONDER_BYTES_MAX, RESPONDER_REQUESTS_MAX, VALUE_BYTES_MAX

Requester = tuple[str, int]
"""The name and run of a requester's node."""


class Question(NamedTuple):
    """A responder's latest call of `event.permit` for a request. `valid_until_s` is 0 until the permit arrives."""

    attempt: int
    asked_s: float
    valid_until_s: float = 0.0


class ResponderState:
    """Decides when a request may start. All times are on the boot clock.

    Each requester has a queue, so that one that cannot be reached delays no other. Only the first request of a queue
    asks for its permit, and only while the application waits for a request.
    """

    def __init__(self) -> None:
        self._lock = SignalSafeLock(Lock())
        """Lets other threads reply while one waits for the next request."""
        self._queues: dict[Requester, deque[Event]] = {}
        self._queued = self._queued_bytes = 0
        self._questions: dict[str | None, Question] = {}
        self._attempts = count(1)
        self._running: dict[str | None, None] = {}
        self._answers: dict[str | None, RpcRequest[object]] = {}
        self._has_reconnected = False

    def add(self, request: Event) -> None:
        """Queue a request that needs a permit. Beyond the limits, drop the oldest request of the longest queue."""
        with self._lock:
            self._queues.setdefault((request.origin, request.run), deque()).append(request)
            self._queued += 1
            self._queued_bytes += len(request.data)
            while self._queued > RESPONDER_REQUESTS_MAX or self._queued_bytes > RESPONDER_BYTES_MAX:
                self._pop(max(self._queues.values(), key=len)[0])

    def on_notification(self, notice: Notice) -> None:
        """Handle a `permit` notification, or the `responding` notification that begins each connection."""
        params = notice.params
        with self._lock:
            if notice.method == "responding":
                self._questions.clear()
                self._has_reconnected = True
            elif not params["attempt"]:
                self._answers.pop(params["request"], None)
            elif (asked := self._questions.get(params["request"])) and asked.attempt == params["attempt"]:
                if params["valid_ms"]:
                    until_s = asked.asked_s + params["valid_ms"] / 1000
                    self._questions[params["request"]] = asked._replace(valid_until_s=until_s)
                else:
                    self._pop(
                        next(
                            queue[0]
                            for queue in self._queues.values()
                            if queue[0].request == params["request"]
                        )
                    )

    def take(self, now_s: float) -> Event | None:
        """Return a request that may start now, if there is one. It is never returned again."""
        with self._lock:
            for queue in self._queues.values():
                asked = self._questions.get(queue[0].request)
                if asked is not None and now_s < asked.valid_until_s:
                    request = self._pop(queue[0])
                    self._questions.clear()  # the other requests may end while this one runs
                    self._running[request.request] = None
                    if len(self._running) > RESPONDER_REQUESTS_MAX:
                        del self._running[next(iter(self._running))]
                    return request
        return None

    @contextmanager
    def calling(self, now_s: float) -> Iterator[list[RpcRequest[object]]]:
        """Yield the RPC calls that the client must make before it waits, after `take` has returned None.

        If the block fails, the calls become due again. The error is suppressed if it means only that the daemon is
        unavailable.
        """
        calls = self._due_calls(now_s)
        try:
            yield calls
        except BaseException as failure:
            self.on_notification(Notice("responding", {}))
            if isinstance(failure, Closed) or not isinstance(failure, NoDaemon | TimedOut):
                raise

    def _due_calls(self, now_s: float) -> list[RpcRequest[object]]:
        with self._lock:
            calls = list(self._answers.values()) if self._has_reconnected else []
            self._has_reconnected = False
            for request in (queue[0].request for queue in self._queues.values()):
                if request not in self._questions or self._questions[request].valid_until_s:
                    asked = self._questions[request] = Question(next(self._attempts), now_s)
                    calls.append(RpcRequest("event.permit", {"request": request, "attempt": asked.attempt}))
            return calls

    def reply(
        self,
        request: Event,
        data: requests.Bytes | None,
        error: str | None,
        exit_code: int | None,
        stderr: str,
    ) -> RpcRequest[object]:
        """Return the call that replies to a request. An `event.answer` is kept until the requester has it."""
        with self._lock:
            if request.request not in self._running:
                return requests.reply(request, data, error)
            failure = {"error": error, "exit_code": exit_code, "stderr": stderr}
            call = self._answers[request.request] = RpcRequest[object](
                "event.answer", {"request": request.request, "data": data, **failure}
            )
            if len(self._answers) > RESPONDER_BYTES_MAX // VALUE_BYTES_MAX:
                del self._answers[next(iter(self._answers))]
            return call

    @contextmanager
    def replying(self, request: Event) -> Iterator[None]:
        """Wrap the RPC call that `reply` has returned, and mark the request as answered if it succeeds.

        If the daemon rejects the call, the error is raised and the application may reply again. If the daemon is only
        unavailable, a kept answer is sent later, and no error is raised.
        """
        try:
            yield
        except (PeernodeError, TypeError) as failure:
            is_kept = request.request in self._answers and isinstance(failure, NoDaemon | TimedOut)
            if isinstance(failure, Closed) or not is_kept:
                with self._lock:
                    self._answers.pop(request.request, None)
                raise
        with self._lock:
            self._running.pop(request.request, None)

    def _pop(self, request: Event) -> Event:
        """Remove the first request of a queue, which then goes behind the other queues."""
        queue = self._queues.pop((request.origin, request.run))
        queue.popleft()
        if queue:
            self._queues[request.origin, request.run] = queue
        self._queued -= 1
        self._queued_bytes -= len(request.data)
        self._questions.pop(request.request, None)
        return request
