"""The end of a poll loop."""

import socket
from typing import Any

import pytest
import trio
import trio.testing

from peernode.frontends.socket.connection import SocketConnection
from peernode.frontends.socket.server import SocketServer

from .idle_api import idle_api

STOPS = 40
"""trio runs two woken tasks in random order, so each stop has an even chance to close the loop first."""


@pytest.mark.trio
async def test_client_that_is_woken_at_the_stop_does_not_use_the_closed_loop() -> None:
    """A wait that times out just as the daemon stops wakes a task, which runs although it has been cancelled."""
    unused: Any = None
    for _ in range(STOPS):
        api = idle_api()
        vars(api.runtime).update(after_turn=[], poller_fds=[])
        ours, theirs = socket.socketpair()
        with theirs:
            async with trio.open_nursery() as nursery:
                server = SocketServer(unused, api, unused, nursery)
                server.registry.open.add(SocketConnection(ours, server.registry))
                nursery.start_soon(server.serve)
                await trio.testing.wait_all_tasks_blocked()
                server.resume_later(WokenClient())
                nursery.cancel_scope.cancel()
            assert b"is stopping" in theirs.recv(1000)
            assert theirs.recv(1) == b""


class WokenClient:
    """A connection whose wait has ended, like one that the Redis frontend resumes after WAIT."""

    def flush(self) -> None: ...
    def resume(self) -> None: ...

    def can_resume(self) -> bool:
        return True
