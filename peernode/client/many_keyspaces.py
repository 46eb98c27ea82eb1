"""Lets the threads of one process follow thousands of keyspaces over a few connections. Not a public interface."""

import math
import threading
from collections.abc import Callable
from contextlib import closing, suppress

from ..limits import CLIENT_SUBSCRIPTIONS_MAX
from .blocking import Client
from .calls import requests
from .errors import PeernodeError
from .subscription import SubscriptionChannel
from .transport.channels import Channels
from .transport.reconnect import DEFAULT_RECONNECT_POLICY
from .transport.resume_state import WatchResumeState


class ThreadChannels(Channels, threading.local):
    """Connections to the daemon, which each thread opens for itself with the same arguments."""


class ThreadClient(Client):
    """A client that opens one connection per thread, so that no request queues behind another thread's chunks.

    It connects to the same daemon as the client `node`.
    """

    def __init__(self, node: Client) -> None:
        self._channels = ThreadChannels(node.path, node.timeout_s, DEFAULT_RECONNECT_POLICY)


class WatchGroup(SubscriptionChannel):
    """Watches up to `CLIENT_SUBSCRIPTIONS_MAX` keyspaces over one connection, which is not restored when it is lost.

    A thread calls `on_change` with the name of each keyspace that changes. Methods raise PeernodeError.
    """

    def __init__(self, node: Client, on_change: Callable[[str], None]) -> None:
        unused = WatchResumeState(b"", None, None, True)
        super().__init__(node.path, unused, node.timeout_s, DEFAULT_RECONNECT_POLICY)
        self._on_change, self._reporting = on_change, threading.Lock()
        self._names: dict[int, str] = {}
        self.is_open = True
        threading.Thread(target=self._listen, daemon=True).start()

    @property
    def has_room(self) -> bool:
        return self.is_open and len(self._names) < CLIENT_SUBSCRIPTIONS_MAX

    def add(self, keyspace: str, prefix: bytes) -> None:
        """Watch the keys under `prefix`. A change that precedes the return of this call may not be reported."""
        self._names[self.call(requests.watch(prefix, keyspace, None, True))["watch"]] = keyspace

    def catch_up(self) -> None:
        """Return once `on_change` has been called for the changes that precede this call."""
        for _ in range(2):  # the daemon holds notifications back until the first response has left its buffer
            self.call(requests.info())
        self._report_changes()

    def close(self) -> None:
        self.is_open = False
        super().close()

    def _listen(self) -> None:
        with closing(self), suppress(PeernodeError):
            while self._connection.wait(lambda: bool(self._connection.notices), math.inf):
                self._report_changes()

    def _report_changes(self) -> None:
        with self._reporting:
            for _ in range(len(notices := self._connection.notices)):
                if (name := self._names.get(notices.popleft().params.get("watch", -1))) is not None:
                    self._on_change(name)
