"""Receives the requests of `files status` and `sql status` in a bridge, whose main loop answers them."""

import json
import threading
from collections import deque
from contextlib import suppress

from ..bridge_reports import Report
from ..client import Event, Events, PeernodeError
from .main_loop import Bridge

REQUESTS_MAX = 64
"""The most status requests that wait for a busy bridge. Older ones are dropped."""


class StatusRequests:
    """A queue of the requests with `topic`. A thread receives them, and wakes the bridge's main loop."""

    def __init__(self, bridge: Bridge, topic: str) -> None:
        self._bridge, self._topic = bridge, topic
        self._queue = deque[Event](maxlen=REQUESTS_MAX)
        self._events: Events | None = None

    def close(self) -> None:
        if (events := self._events) is not None:
            events.close()

    def subscribe(self) -> None:
        """Subscribe unless the last subscription still works. Raises PeernodeError.

        Call this regularly, because a subscription ends if the daemon's data directory is lost.
        """
        if self._events is None:
            self._events = self._bridge.node.subscribe(self._topic, answers=True)
            threading.Thread(target=self._listen, args=(self._events,), daemon=True).start()

    def take(self) -> list[Event]:
        """Remove and return the requests that have arrived."""
        return [self._queue.popleft() for _ in range(len(self._queue))]

    def reply(self, request: Event, report: Report) -> None:
        """Answer a request, unless its sender has stopped waiting or the subscription has ended."""
        if (events := self._events) is not None:
            with suppress(PeernodeError):
                events.reply(request, json.dumps(report))

    def _listen(self, events: Events) -> None:
        with suppress(PeernodeError), events:  # the subscription is closed, or cannot be resumed
            for request in events:
                self._queue.append(request)
                self._bridge.wake()
        self._events = None
