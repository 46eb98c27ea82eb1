"""Polls sockets for readiness with `select.epoll`, or with a fallback on systems that lack it.

`selectors` would work everywhere, but makes requests a fifth slower when they arrive one at a time.
"""

import select
import selectors

READ, WRITE = select.POLLIN, select.POLLOUT
HAS_EPOLL = hasattr(select, "epoll")
HANG_UP = select.POLLHUP
"""The event for a peer that has closed its socket. Only `select.epoll` reports it, and without registration."""
READ_HANG_UP = getattr(select, "EPOLLRDHUP", 0)
"""The event for a peer that has closed at least its sending side, or 0 if unsupported."""


class SelectorPoller:
    """Implements the needed subset of `select.epoll` with `selectors`, for systems without epoll."""

    def __init__(self) -> None:
        self._selector = selectors.DefaultSelector()

    def fileno(self) -> int:
        return self._selector.fileno()

    def register(self, fd: int, events: int) -> None:
        self._selector.register(fd, _to_selector_events(events))

    def modify(self, fd: int, events: int) -> None:
        self._selector.modify(fd, _to_selector_events(events))

    def unregister(self, fd: int) -> None:
        self._selector.unregister(fd)

    def poll(self, timeout_s: float) -> list[tuple[int, int]]:
        ready = self._selector.select(timeout_s)
        return [(key.fd, _to_poll_events(kinds)) for key, kinds in ready]

    def close(self) -> None:
        self._selector.close()


Poller = select.epoll if HAS_EPOLL else SelectorPoller


def has_hung_up(fd: int) -> bool:
    """Return whether the peer has fully closed its socket.

    Always False on systems without epoll, which cannot distinguish that from a half-close.
    """
    if not HAS_EPOLL:
        return False
    poll = select.poll()
    poll.register(fd, 0)
    return any(events & HANG_UP for _, events in poll.poll(0))


def has_stopped_sending(fd: int) -> bool:
    """Return whether the peer has closed at least its sending side, even if unread data precedes that."""
    poll = select.poll()
    poll.register(fd, READ_HANG_UP)
    return bool(poll.poll(0))


def _to_selector_events(events: int) -> int:
    return (events & READ and selectors.EVENT_READ) | (events & WRITE and selectors.EVENT_WRITE)


def _to_poll_events(kinds: int) -> int:
    return (kinds & selectors.EVENT_READ and READ) | (kinds & selectors.EVENT_WRITE and WRITE)
