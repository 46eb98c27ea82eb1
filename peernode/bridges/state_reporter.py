"""Tells the daemon that a `files` or `sql` command is running, whether it has unsent changes, and why it exits.

`ok-to-stop` needs an answer from after its own start, and a stopping daemon waits for a failover writer. See
admin/claims/bridges.py for the daemon's side.
"""

import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from ..client import Client, PeernodeError
from ..system.service_manager import is_service

STATE_INTERVAL_S = 1.0
"""The least time between two calls of `bridge.state` that only check whether the daemon asks for unsent changes."""
EXIT_TIMEOUT_S = 2.0
"""How long an exiting `files`, `sql` or `reply` command waits for its daemon."""


class StateReporter:
    """Reports the state of one `files`, `sql` or `reply` command to the daemon.

    `wake` interrupts the command's sleep when the daemon asks for unsent changes.
    """

    def __init__(self, node: Client, identity: dict[str, str], wake: Callable[[], None]) -> None:
        self._node = node
        self._identity = identity
        self._wake = wake
        self.has_started = False
        self.is_drained = False
        """Whether this command, which is stopping, found in its last check that all its changes have been sent."""
        self.asked_s = -math.inf
        """When the daemon last asked for this command's unsent changes."""
        self.connections = 0
        """A counter that rises whenever the daemon may have lost this command's registration, as after a restart."""
        self.daemon_stops_at_s = math.inf
        """When the daemon ends its wait for failover writers, in `time.monotonic`. It is finite during a stop."""
        self._lost_paths: list[str] = []
        """The saved files that the daemon has yet to learn of."""
        self._question: int | None = None
        self._answered, self._unsent = 0, ""
        self._sent: dict[str, object] = {}
        self._due_s = -math.inf

    @property
    def is_asked(self) -> bool:
        """Whether the daemon is waiting for this command to have sent all its changes, as for `ok-to-stop`."""
        return self._question is not None and (self._answered, self._unsent) != (self._question, "")

    @property
    def is_daemon_stopping(self) -> bool:
        return self.daemon_stops_at_s < math.inf

    def confirm_stop(self) -> bool:
        """Ask the daemon again whether it is stopping. The last response may have come from before its restart."""
        with suppress(PeernodeError):
            self._call(**self._sent)
        return self.is_daemon_stopping

    def delay_stop(self, warning: str) -> None:
        """As a failover writer, have a stopping daemon wait for this command. It takes effect with the next `send`.

        `ok-to-stop` shows `warning`. An empty one lets the daemon stop.
        """
        self._unsent = warning

    def report_lost(self, path: str) -> None:
        """Have `health` name a file with commits that a failover has lost."""
        self._lost_paths.append(path)
        with suppress(PeernodeError):  # `send` tries again
            self._send_lost()

    def report_until_seen(self, problem: str) -> None:
        """Have `health` show a past loss until it is acknowledged. Raises PeernodeError."""
        self._node.call("bridge.lost", bridge=self._identity, path="", text=problem)

    @contextmanager
    def answering(self, find_unsent: Callable[[], str]) -> Iterator[None]:
        """After the block, tell the daemon which changes are still unsent, if it had asked before the block began.

        In the block, the caller looks for changes and sends them.

        `find_unsent` describes what is left, or returns "". Its text must not name a file or a row, because those
        names are keys.
        """
        question = self._question if self.is_asked else None
        yield
        if question is not None:
            self._answered, self._unsent = question, find_unsent()
            self.send()

    def send(self) -> None:
        """Send the command's state to the daemon if it has changed or is due again. Raises PeernodeError."""
        state = {"has_started": self.has_started, "answered": self._answered, "unsent": self._unsent}
        if state == self._sent and time.monotonic() < self._due_s:
            return
        question = self._call(**state)
        self._sent, self._due_s = state, time.monotonic() + STATE_INTERVAL_S
        if question not in (None, self._question):
            self.asked_s = time.monotonic()
            self._wake()
        self._question = question
        self._send_lost()

    def send_exit(self, why: str, *, is_orderly: bool, is_retired: bool) -> None:
        with suppress(PeernodeError):  # the daemon then knows only that the bridge is gone
            self._node.timeout_s = min(self._node.timeout_s, EXIT_TIMEOUT_S)
            self._call(exit=why, is_orderly=is_orderly, is_retired=is_retired, is_service=is_service())

    def _send_lost(self) -> None:
        while self._lost_paths:
            self._node.call("bridge.lost", bridge=self._identity, path=self._lost_paths[0])
            del self._lost_paths[0]

    def _call(self, **state: object) -> int | None:
        response: dict[str, int | None] = self._node.call("bridge.state", bridge=self._identity, **state)
        self.connections += not response.get("is_known")
        stop_in_ms = response.get("stop_in_ms")
        self.daemon_stops_at_s = math.inf if stop_in_ms is None else time.monotonic() + stop_in_ms / 1000
        return response.get("question")
