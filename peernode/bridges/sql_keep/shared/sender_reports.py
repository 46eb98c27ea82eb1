"""Lets `sql keep --send-only` report that it has no unsent changes, and lets other commands read those reports.

The daemons pass them on and measure their age: see features/leaves/sender_reports.py.
"""

import math
import threading
from contextlib import suppress
from typing import NamedTuple

from ....client import Client, PeernodeError
from ....system.boot_clock import boot_time_s
from .page_checksums import FileHead, FileSnapshot
from .page_store import PageStore

REPORT_INTERVAL_S = 4.0
"""How often `sql keep --send-only` tells its daemon that it has nothing unsent."""


class SenderReport(NamedTuple):
    """A report that the database of `sender` was equal to the sent `version`, `age_ms` ago."""

    sender: str
    is_leaf: bool
    version: FileSnapshot
    age_ms: int

    def is_met_by(self, version: FileSnapshot) -> bool:
        """Return whether `version` has the content that the sender has reported, or is a later one."""
        return version.total == self.version.total or version[:2] > self.version[:2]

    def doubt_about(self, version: FileSnapshot) -> str:
        """Return a warning if the sender has reported a later version than `version`, or else ""."""
        return "" if self.is_met_by(version) else f"the sender {self.sender} has reported a later version"


def latest_reports(node: Client) -> dict[str, SenderReport]:
    """Return, by keyspace, the latest report from a `sql keep --send-only` that it had no unsent changes.

    The result is empty if the client may not read the reports.
    """
    with suppress(PeernodeError):
        return {
            item["keyspace"]: SenderReport(
                item["sender"], item["is_leaf"], FileSnapshot(*item["version"]), item["age_ms"]
            )
            for item in node.call("bridge.senders")["items"]
        }
    return {}


class RecentReports:
    """A thread-safe cache of the senders' reports that they have no unsent changes.

    It asks the daemon at most once in `REPORT_INTERVAL_S`.
    """

    def __init__(self, node: Client) -> None:
        self._node, self._asking = node, threading.Lock()
        self._answer: tuple[float, dict[str, SenderReport]] = -math.inf, {}
        """When the reports were last requested, in seconds since boot, and those reports by keyspace."""

    def confirms(self, keyspace: str, head: FileHead, since_s: float) -> bool:
        """Return whether the sender has reported that it had no later version than `head` at a time after `since_s`.

        `since_s` is in seconds since boot.
        """
        if boot_time_s() >= self._answer[0] + REPORT_INTERVAL_S and self._asking.acquire(blocking=False):
            try:
                self._answer = boot_time_s(), latest_reports(self._node)
            finally:
                self._asking.release()
        asked_s, reports = self._answer
        if (report := reports.get(keyspace)) is None or asked_s - report.age_ms / 1000 <= since_s:
            return False
        return report.version.fence == head.fence and report.is_met_by(head.snapshot)


class SentReporter:
    """Periodically tells the daemon that this `sql keep --send-only` has no unsent changes."""

    def __init__(self, node: Client, keyspace: str, store: PageStore) -> None:
        self._node = node
        self._keyspace = keyspace
        self._store = store
        self._version: FileSnapshot | None = None
        self._due_s = -math.inf

    def note_sent(self, total: int, looked_s: float) -> None:
        """Tell the daemon, if that is due, that the file equaled the sent version with the checksum `total`.

        `looked_s` is when the file was read, on the boot clock.
        """
        if boot_time_s() < self._due_s:
            return
        self._due_s = boot_time_s() + REPORT_INTERVAL_S
        with suppress(PeernodeError):  # the last report then gets older
            if self._version is None or self._version.total != total:
                head = self._store.head()
                self._version = head.snapshot if head and head.total == total else None
            if self._version is not None:
                age_ms = round(1000 * (boot_time_s() - looked_s))
                self._node.call(
                    "bridge.sent", keyspace=self._keyspace, version=[*self._version], age_ms=age_ms
                )
