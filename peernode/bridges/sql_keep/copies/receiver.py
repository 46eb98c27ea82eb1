"""The main loop of `sql keep FILE --receive-only`, whose role never changes."""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from ....bridge_reports import RECEIVES, Report
from ....client import Changes, PeernodeError
from ....text.progress import ProgressBar
from ...main_loop import Bridge, invalid_error
from ..shared.database import SqliteFile
from ..shared.page_checksums import FileHead
from ..shared.page_store import PageStore
from ..shared.preconditions import exclusive_use
from ..shared.reporter import Reporter
from ..shared.sender_reports import RecentReports
from ..shared.sender_state import SenderFiles
from ..shared.sent_store import SentStore, open_page_store
from ..shared.tamper_detection import FileTampered
from .standby import LocalCopy

POLL_S = 0.05
"""The interval at which a copy answers `sql status`."""
CHECK_INTERVAL_S = 0.5
"""How often `--receive-only` rereads the keyspace on the local node."""
MISSING_WARNING_S = 30.0
"""How long the keyspace may be missing before that is reported as a problem."""


def receive(bridge: Bridge, bar: ProgressBar, *, may_discard: bool, history_s: float) -> int:
    """Run `sql keep FILE --receive-only` until it is stopped. Return the exit code. Raises PeernodeError."""
    with opened_copy(Path(bridge.location), may_discard=may_discard) as file:
        if (store := await_store(bridge)) is not None:
            reports = RecentReports(bridge.node)
            local = LocalCopy(
                bridge, file, store, may_discard, history_s, is_receive_only=True, reports=reports
            )
            with closing(local.history):
                ReceivingLoop(bridge, local, store, bar).run()
    return bridge.exit_code


@contextmanager
def opened_copy(path: Path, *, may_discard: bool) -> Iterator[SqliteFile]:
    """Open a file as a receive-only copy, and lock out other `sql keep` commands in the block.

    Raises PeernodeError.
    """
    if (files := SenderFiles(path)).load() is not None and path.exists() and not may_discard:
        hint = "pass --send-only, or pass --discard to save the file and replace it"
        raise invalid_error(f"{path} was last used with --send-only", hint)
    with exclusive_use(path, []), closing(SqliteFile(path)) as file:
        files.forget()
        yield file


def await_store(bridge: Bridge) -> PageStore | None:
    """Wait until the keyspace exists, because its policy tells how it is written. Return None if stopped first."""
    warning_s = time.monotonic() + MISSING_WARNING_S
    while not bridge.is_stopped:
        if Path(bridge.location).is_dir():  # it was late, so it was taken for a file
            raise invalid_error(f"{bridge.location} has become a directory", "start this command again")
        with bridge.tolerating():
            if bridge.node.keyspace(bridge.keyspace)["defined"]:
                store = open_page_store(bridge.node, bridge.keyspace)
                bridge.has_keyspace("lww" if store.has_sender else "coordinated")
                bridge.warn("keyspace", "")
                return store
            bridge.log_state(
                f"waiting for a writer to create the keyspace {bridge.keyspace!r}; "
                f"if the writer is a leaf, run on a member: {bridge.creation_command('lww')}"
                + f"; to use that name as a pattern, create the directory {bridge.location} and restart"
                * bridge.keyspace.endswith("*")
            )
            if time.monotonic() > warning_s:
                problem = (
                    f"the keyspace {bridge.keyspace!r} does not exist; check --keyspace, or start its writer"
                )
                bridge.warn("keyspace", problem + ", or create the directory" * bridge.keyspace.endswith("*"))
            bridge.report(lambda: {"role": RECEIVES, "pages": 0, "total": None, "at_ms": None})
        bridge.wait(CHECK_INTERVAL_S)
    return None


class ReceivingLoop:
    """The main loop of `sql keep FILE --receive-only`, which keeps a read-only copy up to date.

    The changes come from a `sql keep --send-only`, or from the current writer of a file that has failover.
    """

    def __init__(self, bridge: Bridge, local: LocalCopy, store: PageStore, bar: ProgressBar) -> None:
        self._bridge, self._local, self._store = bridge, local, store
        self._reporter = Reporter(bridge, local.file, bar, self._describe, stores_version=False)
        local.file.on_progress = self._reporter.report_progress

    def run(self) -> None:
        with closing(self._reporter):
            while not self._bridge.is_stopped:
                # The next `refresh` handles tampering.
                with (
                    self._bridge.tolerating(OSError, sqlite3.DatabaseError),
                    suppress(FileTampered),
                    self._store.watch_head() as changes,
                ):
                    while not self._bridge.is_stopped:
                        self._bridge.log_state(update_copy(self._local, self._store))
                        self._report_gap()
                        self._await_change(changes)
            leave_writable(self._local)

    def _report_gap(self) -> None:
        gap = self._store.lasting_gap(time.monotonic()) if isinstance(self._store, SentStore) else ""
        self._bridge.warn("gap", gap_problem(self._local.file.path, gap))

    def _await_change(self, changes: Changes) -> None:
        until_s = time.monotonic() + CHECK_INTERVAL_S
        while time.monotonic() < until_s and not self._bridge.is_stopped:
            with self._bridge.tolerating():  # a node with a full disk stores no report
                self._reporter.publish()
            if changes.hear(POLL_S) is not None:
                while time.monotonic() < until_s and changes.hear(0) is not None:
                    pass
                return

    def _describe(self) -> Report:
        return {"role": RECEIVES, "at_ms": self._local.at_ms, "problems": [*self._local.problems.values()]}


def update_copy(local: LocalCopy, store: PageStore) -> str:
    """Bring a receive-only copy to the version that this node holds, and return a description of its state."""
    local.refresh()
    if (head := store.head()) is not None and local.follow(head):
        local.file.set_read_only()
    local.audit()
    return copy_state(local, head)


def copy_state(local: LocalCopy, head: FileHead | None) -> str:
    if head is None or not local.file.first_page:
        return f"waiting for the first version of {local.file.path.name}"
    return f"receiving a read-only copy of {head.writer}'s database"


def gap_problem(path: Path, gap: str) -> str:
    return gap and f"{path.name} may be outdated, because {gap}; a running sender repairs that"


def leave_writable(local: LocalCopy) -> None:
    """Turn a copy that is no longer updated into an ordinary database, if that is possible."""
    with suppress(OSError, sqlite3.DatabaseError, FileTampered, PeernodeError):
        local.refresh()
        local.file.set_read_only(False)
