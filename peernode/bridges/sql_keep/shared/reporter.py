"""Stores the status report of a `sql keep` process, shows the progress of its transfers, and answers `sql status`."""

import sqlite3
import time
from collections.abc import Callable
from contextlib import suppress

from ....bridge_reports import KEEP_TOPIC, Report
from ....client import PeernodeError
from ....text.progress import ProgressBar
from ...database_lock import restore_lock_file
from ...main_loop import REPORT_REFRESH_S, Bridge
from ...status_requests import StatusRequests
from ..passive.obstacles import Obstacle
from ..passive.reader import PassiveFile
from .database import SqliteFile
from .tamper_detection import FileTampered
from .transfer import Transfer, show_progress

TRANSFER_REPORTED_AFTER_S = 0.25
"""How long an operation must run to be reported as a transfer. Until then, `sql status` waits for its result."""
IN_TRANSFER = -1
"""The placeholder for the checksum of a file that is being transferred or written. It equals that of no version."""


class Reporter:
    """Publishes the replication status of `file`.

    `describe` returns the fields `role`, `at_ms` and `problems`, and any others of the role.

    Each stored report is a replicated write. Unless `stores_version` is set, the stored report therefore omits all
    fields that a transaction changes, and the version is reported only on request.
    """

    def __init__(
        self,
        bridge: Bridge,
        file: SqliteFile | PassiveFile,
        bar: ProgressBar,
        describe: Callable[[], Report],
        *,
        stores_version: bool,
    ) -> None:
        self._bridge = bridge
        self.file = file
        self._has_lock_file = isinstance(file, SqliteFile)
        self._bar = bar
        self._describe = describe
        self._omitted: Report = {} if stores_version else {"pages": 0, "total": None, "at_ms": None}
        self._requests = StatusRequests(bridge, KEEP_TOPIC)
        self._busy_since_s: float | None = None

    def close(self) -> None:
        self._requests.close()

    def publish(self) -> None:
        """Store the status report of this process in the cluster, and answer any `sql status`."""
        self._busy_since_s = None
        self._bar.finish()
        self._respond(lambda: self._report() | self._omitted, self._current_report)

    def report_progress(self, transfer: Transfer) -> None:
        """Show and report the progress of a long operation, without reading the file that it is using."""
        show_progress(self._bar, self.file.path.name, transfer)
        self._busy_since_s = self._busy_since_s or time.monotonic()
        if time.monotonic() > self._busy_since_s + TRANSFER_REPORTED_AFTER_S:
            progress = {"place": self._bridge.location, "total": IN_TRANSFER, "transfer": transfer._asdict()}
            report = self._report() | progress
            try:
                self._respond(lambda: report | self._omitted, lambda: report)
            except PeernodeError:  # work on the local file must not depend on the daemon
                self._busy_since_s = time.monotonic() + REPORT_REFRESH_S

    def _respond(self, stored: Callable[[], Report], current: Callable[[], Report]) -> None:
        if self._has_lock_file:
            restore_lock_file(self.file.path)
        self._requests.subscribe()
        self._bridge.report(stored)
        for request in self._requests.take():
            with suppress(PeernodeError):  # the report may need the daemon
                self._requests.reply(request, current())

    def _current_report(self) -> Report:
        """Reread the file and return a status report. Its checksum, `total`, is None if reading fails."""
        total = None
        with suppress(OSError, sqlite3.DatabaseError, FileTampered):
            total = self._current_total()
        return self._report() | {"place": self._bridge.location, "total": total}

    def _current_total(self) -> int | None:
        file = self.file
        if isinstance(file, PassiveFile):
            file.refresh()
            return {None: file.checksums.total, Obstacle.BUSY: IN_TRANSFER}.get(file.obstacle)
        if file.first_page:
            file.refresh()
        return None if file.is_replaced else file.checksums.total

    def _report(self) -> Report:
        version = {"pages": self.file.page_count, "total": self.file.checksums.total}
        # Version 1.0 ignores the replies of a bridge whose report lacks `answers`.
        return {**self._describe(), **version, "answers": True, "transfer": None}
