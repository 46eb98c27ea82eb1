"""Registers a running `peernode reply` with the daemon, so that `health` shows when it is gone."""

import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from ..child_command import TERMINATION_SIGNALS
from ..client import Client, NotAllowed, PeernodeError, TimedOut
from ..system.service_manager import is_service
from .main_loop import exit_reason, shortened
from .state_reporter import EXIT_TIMEOUT_S, StateReporter

INTERVAL_S = 5.0
"""How often `peernode reply` tells the daemon that it is running.

A restarted daemon learns of the command within this time.
"""


@contextmanager
def expected_responder(node: Client, connect: Callable[[], Client], topic: str) -> Iterator[None]:
    """Register a `reply` command with the daemon during the block, and report why it ends.

    This applies only if the command runs as a service or on a leaf. A thread reports on a connection of its own,
    because the program that handles a request may run for any length of time.
    """
    is_expected = is_service()
    with suppress(PeernodeError):  # a user who may not read the status may not report either
        is_expected = is_expected or "leaf" in node.status()
    if not is_expected:
        yield
        return
    presence = ResponderPresence(connect, shortened(topic))
    (thread := threading.Thread(target=presence.run, daemon=True)).start()
    fatal = [signals for signals in TERMINATION_SIGNALS if signal.getsignal(signals) is signal.SIG_DFL]

    def end() -> None:
        for signum in fatal:
            signal.signal(signum, signal.SIG_DFL)
        presence.has_ended.set()
        thread.join(EXIT_TIMEOUT_S)

    def on_signal(signum: int, _: object) -> None:
        presence.reason = f"it got {signal.Signals(signum).name}"
        end()
        signal.raise_signal(signum)

    for signum in fatal:
        signal.signal(signum, on_signal)
    try:
        yield
    finally:
        if isinstance(error := sys.exc_info()[1], Exception) and not isinstance(error, TimedOut):
            presence.reason, presence.is_orderly = exit_reason(error), False
        end()


class ResponderPresence:
    """Tells the daemon periodically that one `reply` command is running, also across restarts of the daemon."""

    def __init__(self, connect: Callable[[], Client], topic: str) -> None:
        self._connect, self._topic = connect, topic
        self.has_ended = threading.Event()
        self.reason = "it was ended"
        self.is_orderly = True

    def run(self) -> None:
        while True:
            try:
                with self._connect() as node:
                    self._report(node)
            except NotAllowed:
                return
            except PeernodeError:
                if not self.has_ended.wait(INTERVAL_S / 5):
                    continue
            return

    def _report(self, node: Client) -> None:
        identity = {"kind": "reply", "place": self._topic, "keyspace": "", "role": "replies"}
        state = StateReporter(node, identity, lambda: None)
        state.has_started = True
        while True:
            state.send()
            node.call("bridge.heartbeat", name=shortened(f"reply {self._topic}"), pid=os.getpid())
            if self.has_ended.wait(INTERVAL_S):
                break
        state.send_exit(self.reason, is_orderly=self.is_orderly, is_retired=self.is_orderly)
