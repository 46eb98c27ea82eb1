"""Tests of when a poll loop serves consecutive reads without returning to trio's scheduler."""

import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest
import trio
import trio.testing

from peernode.frontends import read_streak
from peernode.frontends.read_streak import ReadStreaks
from peernode.limits import READ_STREAK_PAUSE_S, READ_STREAK_S

REQUEST_S = 0.3 * READ_STREAK_S
FULL_STREAK = 4


class Loop:
    """A poll loop with one client, one peer and a manual clock. Each byte from the client is a request."""

    def __init__(self, stack: ExitStack) -> None:
        self.client, self._requests = map(stack.enter_context, socket.socketpair())
        self.peer, link = map(stack.enter_context, socket.socketpair())
        self.poller_fds = [link.fileno(), self._requests.fileno()]
        self.now_s, self.last_turn_s = 100.0, 0.0
        self._streaks = ReadStreaks(self._requests.fileno(), self, lambda: self.now_s)

    def wake(self, on_request: Callable[[], object] = lambda: None) -> int:
        """Offer a streak in an otherwise idle trio run, and return the number of requests that it served."""
        served = []

        def poll_once() -> None:
            served.append(self._requests.recv(1))
            self.now_s += REQUEST_S
            on_request()

        async def serve() -> None:
            await trio.testing.wait_all_tasks_blocked()
            self._streaks.serve(self.now_s, poll_once)

        trio.run(serve)
        return len(served)


@pytest.fixture
def loop() -> Iterator[Loop]:
    with ExitStack() as stack:
        yield Loop(stack)


def test_streak_begins_with_the_second_request_and_is_bounded(loop: Loop) -> None:
    """An isolated request starts no streak, and an endless series does not keep other tasks from running."""
    loop.client.sendall(bytes(100))
    assert [loop.wake(), loop.wake(), loop.wake()] == [0, FULL_STREAK, FULL_STREAK]


def test_peer_message_ends_a_streak(loop: Loop) -> None:
    """A readable link goes before the client's further requests."""
    loop.client.sendall(bytes(100))
    loop.wake()
    assert loop.wake(lambda: loop.peer.send(b"x")) == 1


def test_turn_ends_a_streak_and_prevents_the_next(loop: Loop) -> None:
    """After a write, the loop must be free to receive the outcome of its commit."""
    loop.client.sendall(bytes(100))
    loop.wake()
    assert loop.wake(lambda: setattr(loop, "last_turn_s", loop.now_s)) == 1
    assert loop.wake() == 0


def test_futile_wait_pauses_streaks(loop: Loop) -> None:
    """A client that cannot send during a streak is not delayed on each of its requests."""
    assert [loop.wake(), loop.wake()] == [0, 0]
    loop.client.sendall(bytes(100))
    assert loop.wake() == 0
    loop.now_s += 2 * READ_STREAK_PAUSE_S
    assert [loop.wake(), loop.wake()] == [0, FULL_STREAK]


def test_many_descriptors_pause_streaks(loop: Loop, monkeypatch: pytest.MonkeyPatch) -> None:
    """On a hub with a thousand links, each read would otherwise make trio count them."""
    loop.client.sendall(bytes(100))
    loop.wake()
    with monkeypatch.context() as patch:
        patch.setattr(read_streak, "CROWD_DESCRIPTORS", -1)
        assert loop.wake() == 0
    assert loop.wake() == 0
    loop.now_s += 2 * read_streak.CROWD_PAUSE_S
    assert [loop.wake(), loop.wake()] == [0, FULL_STREAK]
