"""Says on stderr what a command is waiting for, and after Ctrl-C, whether the operation continues.

Every slow request is reported without help from its command. The method tells what the daemon is waiting for, and
the daemon's health report, fetched on a second connection, names the members or the disk that may be the cause.
"""

import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from ..client.errors import PeernodeError, TimedOut
from ..client.transport.wait_observer import OBSERVER, OBSERVER_S_MAX, WaitObserver
from ..method_table import METHOD_TABLE
from ..text.progress import ERASE_LINE
from .output import Output
lazy from ..client import Client

NOTICE_AFTER_S = 2.5
"""A shorter wait is not reported. A survey of the members takes 2 s if one of them is down."""
RECHECK_S_MAX = 30.0
REASONS_SHOWN_MAX = 3

AWAITED = {
    "blob.get": "the next part of the large value, from the disk or another member",
    "blob.list": "the next part of the large value, from the disk or another member",
    "blob.replicate": "other members to copy the large value",
    "blob": "the disk to store or read the large value",
    "cluster.leave": "other members to take over this node's data",
    "event.request": "replies from the members",
    "event": "the members to receive the event",
    "keyspace": "the keyspace's voters or replicas",
    "kv": "the disk, or the members that must confirm or serve the request",
    "lock": "a majority of the voters for locks",
    "node.ok_to_stop": "the members to report on their data",
    "store.check": "the database to be checked",
    "store.copy": "the database to be copied",
    "sync": "the members to report on their data, and for writes that this node lacks",
    "txn": "a majority of the keyspace's voters",
    "user": "the members to confirm the change",
}
"""What the daemon may be waiting for, by method or group of methods."""

NOTHING_CONTINUES = "nothing continues in the background"
MAY_CONTINUE = "the daemon may still carry out the request"
AFTER_INTERRUPT = {
    "auth": "",
    "blob": "the transfer is abandoned",
    "cluster.leave": "the node continues to leave; to stop its handoff, run: peernode leave --cancel",
    "event.request": "the request has ended, but responders that have started it continue",
    "event.subscribe": "",
    "lock.acquire": "if the lock is still granted, it is free again after 1.23 times its --ttl",
}
"""By method, the text that tells the user what still goes on after Ctrl-C has interrupted a request.

For other methods, the text depends on whether the method is read-only.
"""


class WaitReporter(WaitObserver):
    """Prints the notices about one command's waits. With JSON output it is silent, to keep stderr parsable."""

    def __init__(self, output: Output) -> None:
        self.output = output
        self._shown = self._outcome = ""
        self._due_s = 0.0
        """When the daemon may next be asked for the cause of a wait."""

    @contextmanager
    def observing(self) -> Iterator[None]:
        """Report the slow requests of this thread during the block, and an interruption of any wait."""
        token = OBSERVER.set(None if self.output.is_json or self.output.quiet else self)
        try:
            yield
        except KeyboardInterrupt:
            if self._outcome:
                self._print(f"interrupted: {self._outcome}")
            raise
        finally:
            OBSERVER.reset(token)

    @contextmanager
    def waiting(self, outcome: str = "") -> Iterator[None]:
        """Mark a block that waits by polling. `outcome` tells the user what still goes on if Ctrl-C interrupts it."""
        try:
            yield
        except KeyboardInterrupt:
            self._outcome = outcome or self._outcome or NOTHING_CONTINUES
            raise

    def say(self, text: str) -> None:
        """Say what the command is waiting for, unless that was the last thing said."""
        if text != self._shown:
            self._shown = text
            self._print(f"waiting: {text}")

    def on_waiting(self, path: Path, method: str, waited_s: float) -> None:
        # A blocked stderr must not keep a process from noticing that it has lost its lock.
        if waited_s >= NOTICE_AFTER_S and time.monotonic() >= self._due_s and method != "lock.renew":
            self._due_s = time.monotonic() + min(waited_s, RECHECK_S_MAX)
            self.say(describe_wait(path, method))

    def on_interrupted(self, method: str) -> None:
        is_read_only = method in METHOD_TABLE and METHOD_TABLE[method].is_read_only
        outcome = look_up(AFTER_INTERRUPT, method, "" if is_read_only else MAY_CONTINUE)
        self._outcome = outcome or (NOTHING_CONTINUES if self._shown else "")  # silent as when `top` ends

    def _print(self, text: str) -> None:
        if not (self.output.is_json or self.output.quiet):
            if sys.stderr.isatty():
                sys.stderr.write(ERASE_LINE)  # a progress bar, or the echo of Ctrl-C
            self.output.notice(text)


def describe_wait(path: Path, method: str) -> str:
    """Return what a request is waiting for, and what the daemon knows to be wrong."""
    try:
        with Client(path, timeout_s=OBSERVER_S_MAX / 2) as node:
            if method == "cluster.leave" and (awaited := node.call("node.status").get("leave_waits_for")):
                return f"the handoff waits for {'; '.join(awaited[:REASONS_SHOWN_MAX])}"
            reasons = node.call("node.health")["reasons"]
    except TimedOut:
        return f"the daemon at {path} does not respond; it may be paused, overloaded or blocked by its disk"
    except PeernodeError:  # for example, this user may not see the node's status
        reasons = []
    text = f"the request needs {look_up(AWAITED, method, 'its disk or other members')}"
    more = ["see: peernode health"] if len(reasons) > REASONS_SHOWN_MAX else []
    return f"{text}; the node reports: {'; '.join(reasons[:REASONS_SHOWN_MAX] + more)}" if reasons else text


def look_up(table: dict[str, str], method: str, default: str) -> str:
    return table.get(method, table.get(method.partition(".")[0], default))
