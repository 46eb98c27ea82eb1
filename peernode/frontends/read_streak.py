"""Serves consecutive reads without returning to trio's scheduler between them.

Suspending and waking a task costs as much as serving a cached read. If a client sends one read after another to an
otherwise idle node, the poll loop therefore sleeps in the kernel until the next request, for a *streak* of at most
`READ_STREAK_S`. A message from a peer, a request to another poll loop or any input to the core ends the streak at
once. Timers and other tasks wait for its end.
"""

import select
from collections.abc import Callable
from math import inf
from typing import Protocol

import trio

from ..limits import READ_STREAK_PAUSE_S, READ_STREAK_S

FD_SETSIZE = 1024
"""`select` accepts only lower file descriptors. Unlike `poll`, it has timeouts of less than a millisecond."""
CROWD_DESCRIPTORS, CROWD_PAUSE_S = 256, 10.0
"""Above this many descriptors awaiting input, the check whether trio is idle is suspended for this many seconds.

The check visits every descriptor, so it is slow when there are many.
"""


class NodeActivity(Protocol):
    """The attributes of `Runtime` that show whether the node has other work."""

    last_turn_s: float
    poller_fds: list[int]


class ReadStreaks:
    """Decides when the poll loop with the epoll descriptor `fd` may start a streak, and runs it."""

    def __init__(self, fd: int, activity: NodeActivity, now: Callable[[], float]) -> None:
        self._fd = fd
        self._activity = activity
        self._now = now
        self._last_served_s = -inf
        self._last_futile_s = -inf
        """When a streak last got no request. A client that a task relays, for example, cannot send one meanwhile."""

    def serve(self, woken_s: float, poll_once: Callable[[], object]) -> None:
        """Call `poll_once` whenever a client is ready, until the streak that began at `woken_s` ends."""
        if woken_s - self._last_served_s < READ_STREAK_S and self._is_node_idle(woken_s):
            self._serve_until(woken_s + READ_STREAK_S, poll_once)
        self._last_served_s = self._now()

    def _is_node_idle(self, now_s: float) -> bool:
        if now_s - max(self._activity.last_turn_s, self._last_futile_s) <= READ_STREAK_PAUSE_S:
            return False
        statistics = trio.lowlevel.current_statistics()
        if getattr(statistics.io_statistics, "tasks_waiting_read", 0) > CROWD_DESCRIPTORS:
            self._last_futile_s = now_s + CROWD_PAUSE_S
            return False
        return max(self._activity.poller_fds) < FD_SETSIZE and not statistics.tasks_runnable

    def _serve_until(self, until_s: float, poll_once: Callable[[], object]) -> None:
        activity, only_clients = self._activity, [self._fd]
        last_turn_s, has_served = activity.last_turn_s, False
        while activity.last_turn_s == last_turn_s and (left_s := until_s - self._now()) > 0:
            if select.select(activity.poller_fds, (), (), left_s)[0] != only_clients:
                if not has_served:
                    self._last_futile_s = until_s
                return
            poll_once()
            has_served = True
