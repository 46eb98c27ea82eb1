"""The main loops of `sql keep --send-only` and `--receive-only`, whose roles never change."""

from __future__ import annotations

import os
import sqlite3
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from random import SystemRandom

from ...bridge_reports import RECEIVES, SENDS, Report
from ...client import Changes, PeernodeError
from ...system.boot_clock import boot_time_s
from ...text.progress import ProgressBar
from ..database_lock import locked_for_sending
from ..main_loop import REPORT_REFRESH_S, Bridge, invalid_error, read_reports, shortened
from ..replica_freshness import is_behind
from .database import SqliteFile
from .failover import exclusive_use
from .keyspace_watcher import KeyspaceWatcher
from .page_checksums import READ_ONLY_MODE, FileHead, flags_of
from .page_store import PageStore
from .passive.obstacles import NoSnapshot, Obstacle
from .passive.reader import PassiveFile
from .passive.wal_holder import WalHolder
from .passive.write_watcher import WriteWatcher
from .preconditions import check_file_system, check_size
from .reporter import Reporter
from .sender import Sender
from .sender_reports import RecentReports, SentReporter
from .sender_state import SenderFiles
from .sent_store import SentStore, open_page_store
from .standby import LocalCopy
from .succession import SendingRefused
from .tamper_detection import FileTampered
from .transfer import Transfer, TransferCancelled

POLL_S = 0.05
"""The least interval at which `--send-only` looks for new commits, and at which a copy answers `sql status`."""
BUSY_POLL_S = 0.01
"""How often `--send-only` tries again to read its file while the application's writes prevent a consistent read."""
LAST_READ_S = 1.0
"""How long `--send-only` tries to read the last commit when it is being stopped."""
CHECK_INTERVAL_S = 0.5
"""How often `--receive-only`, and a `--send-only` that is waiting to send, reread the keyspace on the local node."""
FILE_AUDIT_INTERVAL_S = 5.0
"""How often `sql keep --send-only` verifies the next few pages of its file against their checksums."""
BEHIND_LOGGED_S, BEHIND_WARNING_S = 2.0, 30.0
"""How long changes may stay unsent before `--send-only` logs why, and before it reports that as a problem."""


def send(bridge: Bridge, bar: ProgressBar, *, may_take_over: bool) -> int:
    """Run `sql keep --send-only` until it is stopped. Return the exit code. Raises PeernodeError."""
    path = Path(bridge.location)
    with sole_sender(path), closing(PassiveFile(path, SenderFiles(path).former_record)) as file:
        SendingLoop(bridge, file, bar, may_take_over).run()
    return bridge.exit_code


@contextmanager
def sole_sender(path: Path) -> Iterator[None]:
    """Check that the file can be sent, and lock out other `sql keep` commands in the block. Raises PeernodeError."""
    if not os.access(path.parent, os.X_OK) or (os.path.lexists(path) and not os.access(path, os.R_OK)):
        raise invalid_error(
            f"cannot read {path}", "check that its directory exists, and that this user can read the file"
        )
    check_file_system(path)
    files = SenderFiles(path)
    with ExitStack() as stack:
        try:
            if files.load() is None:  # a replicated file that has outgrown the limit must still start
                check_size(path)
            files.create_directory()
            stack.enter_context(locked_for_sending(path))
        except OSError as error:
            raise invalid_error(
                f"cannot keep the state of a sender: {error}",
                "set PEERNODE_HOME to a lasting directory that this user can write",
            ) from None
        files.remove_temporaries()
        yield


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
    warning_s = time.monotonic() + BEHIND_WARNING_S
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


class SendingLoop:
    """The main loop of `sql keep --send-only`, which sends the file's commits until the command is stopped.

    A `SendingRefused` at the start ends the command. A later one is only reported as a problem.
    """

    def __init__(self, bridge: Bridge, file: PassiveFile, bar: ProgressBar, may_take_over: bool) -> None:
        self._bridge, self._file, self._may_take_over = bridge, file, may_take_over
        store = SentStore(bridge.node, bridge.keyspace)
        self._sender = Sender(bridge, file, store, SystemRandom(), may_take_over=may_take_over)
        self._sent = SentReporter(bridge.node, bridge.keyspace, store)
        self._holder = WalHolder(file.path)
        self._writes = WriteWatcher(file.path, bridge.wake)
        self._keys = KeyspaceWatcher(bridge)
        self._reporter = Reporter(bridge, file, bar, self._describe, stores_version=False)
        self._has_keyspace = self._has_started = False
        self._due_s, self._audit_due_s, self._current_s = 0.0, 0.0, time.monotonic()
        self._report_due_s = 0.0
        self._stepped_total: int | None = None
        """The checksum of the snapshot that this process has last tried to send."""
        self._awaited: str | Obstacle | None = ""
        """What must happen before the last snapshot of the file can be sent.

        It is "" if the cluster has that snapshot, and None after an error or a refusal to send.
        """
        file.on_progress = self._report_progress

    def run(self) -> None:
        with (
            closing(self._reporter),
            closing(self._writes),
            closing(self._keys),
            closing(self._holder),
            closing(self._sender),
            suppress(TransferCancelled),
        ):
            while not self._bridge.is_stopped:
                self._writes.renew()
                with self._bridge.tolerating(OSError), self._bridge.state.answering(self._unsent):
                    self._step()
                self._report_if_due()
                self._pause()
            with suppress(OSError, NoSnapshot, PeernodeError):
                if self._has_keyspace and self._file.await_snapshot(LAST_READ_S):
                    awaited = self._sender.step(time.monotonic())
                    self._bridge.state.is_drained = not (awaited and self._file.has_data)

    def _report_if_due(self) -> None:
        if time.monotonic() >= self._report_due_s:
            with self._bridge.tolerating():
                self._reporter.publish()
                if not self._bridge.is_report_deferred:
                    self._report_due_s = time.monotonic() + REPORT_REFRESH_S

    def _pause(self) -> None:
        """Wait until the file should be read again.

        The wait lasts at least `POLL_S`, however often the application writes, or `BUSY_POLL_S` while a read of the
        file needs only a brief pause in those writes.
        """
        file, began_s = self._file, time.monotonic()
        if file.obstacle == Obstacle.BUSY or self._awaited == Obstacle.BUSY or self._holder.is_active:
            self._writes.note_activity()
        shortest_s = BUSY_POLL_S if file.awaits_pause else POLL_S
        is_woken = self._bridge.wait(BUSY_POLL_S if file.awaits_pause else self._writes.pause_s)
        if is_woken or file.obstacle:  # a status request may have ended the wait
            self._report_due_s = 0.0
        if (rest_s := began_s + shortest_s - time.monotonic()) > 0:
            time.sleep(rest_s)

    def _unsent(self) -> str:
        """Return why the file's last commit has not been sent to the cluster, or "" if it has."""
        awaited = self._file.obstacle or self._awaited
        if awaited is None or self._file.former.are_in_use:
            return "it cannot send; see: peernode health"
        if isinstance(awaited, Obstacle):
            awaited = awaited.awaited(self._file.path.name)
        return awaited and shortened(f"they wait for {awaited}")

    def _step(self) -> None:
        file = self._file
        if not self._has_keyspace:
            self._prepare_keyspace()
            self._has_keyspace = True
        if is_due := time.monotonic() >= self._due_s:
            self._due_s = time.monotonic() + CHECK_INTERVAL_S
        if time.monotonic() >= self._audit_due_s and file.obstacle is None:
            self._audit_due_s = time.monotonic() + FILE_AUDIT_INTERVAL_S
            file.audit()
        looked_s = boot_time_s()
        file.refresh()
        moved = (
            f"{file.path.name} was moved or replaced while a program had it open, whose commits are therefore not "
            "sent; restart that program, and copy its latest rows from the old file"
        )
        self._bridge.warn("moved", moved * file.former.are_in_use)
        self._sender.rest(time.monotonic())
        is_due = is_due and (
            self._keys.has_changed() or file.is_suspect or time.monotonic() >= self._sender.due_s
        )
        if is_changed := file.has_snapshot and file.checksums.total != self._stepped_total:
            self._writes.note_activity()
        if file.obstacle == Obstacle.NO_DATABASE and not self._has_started:
            raise invalid_error(f"{file.path} is not a SQLite database", file.obstacle.remedy(file.path.name))
        is_asked = self._bridge.state.is_asked
        is_retry = file.obstacle is None and self._awaited == Obstacle.BUSY
        try:
            if file.has_snapshot and (is_due or is_retry or is_asked or is_changed):
                self._stepped_total = file.checksums.total
                self._send()
        finally:
            self._hold_wal_if_starved()
        if self._awaited is not None:
            self._note_progress(self._awaited or file.obstacle or "")
        if self._stepped_total is not None and not (self._unsent() or self._bridge.link_problem()):
            self._sent.note_sent(self._stepped_total, looked_s)

    def _send(self) -> None:
        bridge, self._awaited, self._report_due_s = self._bridge, None, 0.0
        try:
            self._awaited = self._sender.step(time.monotonic())
        except NoSnapshot as overwritten:
            self._awaited = overwritten.obstacle
            return
        except SendingRefused as refusal:
            if not (self._has_started or is_behind(bridge.node, allows_lag=True)):
                raise
            bridge.warn("refusal", f"{refusal.message}; {refusal.hint}")
        else:
            bridge.warn("refusal", "")
        self._has_started = True

    def _hold_wal_if_starved(self) -> None:
        holder, file = self._holder, self._file
        was_holding = holder.is_holding
        holder.update(is_starved=Obstacle.BUSY in (file.obstacle, self._awaited))
        if holder.is_holding and not was_holding:
            self._bridge.log(f"keeping a connection to {file.path.name} open until its writes pause")
        if holder.awaits_snapshot:
            file.hurry()

    def _prepare_keyspace(self) -> None:
        """Create the keyspace unless it exists, and refuse to start beside a sender that is running."""
        bridge = self._bridge
        bridge.ensure_keyspace("lww")
        for report in () if self._may_take_over else read_reports(bridge.node, "keep"):
            is_other = (report["node"], report["place"]) != (bridge.name, bridge.location)
            is_sending = report["role"] == SENDS and not report.get("problems")
            if is_other and is_sending and report["keyspace"] == bridge.keyspace:
                raise SendingRefused(
                    f"{report['node']} already sends {report['place']} to the keyspace {bridge.keyspace!r}",
                    hint="give each file its own --keyspace, or pass --take-over to replace that sender",
                )

    def _note_progress(self, awaited: str | Obstacle) -> None:
        name, now_s = self._file.path.name, time.monotonic()
        is_empty = self._file.obstacle is None and not self._file.has_data
        if not awaited:
            self._current_s = now_s
        remedy = "check the path, and start the application" if is_empty else "see `peernode sync status`"
        if isinstance(awaited, Obstacle):
            remedy, awaited = awaited.remedy(name), awaited.awaited(name)
        if not awaited:
            self._bridge.log_state(f"{self._bridge.name} sends {name}")
        elif now_s > self._current_s + BEHIND_LOGGED_S or is_empty:
            self._bridge.log_state(f"waiting for {awaited}")
        problem = f"the copies of {name} are behind: its changes wait for {awaited}; {remedy}"
        self._bridge.warn("behind", problem if now_s > self._current_s + BEHIND_WARNING_S else "")

    def _report_progress(self, transfer: Transfer) -> None:
        if self._bridge.is_stopped and transfer.bytes_remaining:
            raise TransferCancelled
        self._reporter.report_progress(transfer)

    def _describe(self) -> Report:
        problems = self._sender.problems + self._holder.problems
        if flags_of(self._file.first_page) == READ_ONLY_MODE:
            problems.append(
                f"{self._file.path.name} is the read-only copy of a `sql keep` that was killed, so no application "
                f"can write it; replace it by NEW after: peernode sql recover -k {self._bridge.keyspace} --to NEW"
            )
        return {"role": SENDS, "at_ms": None, "problems": problems}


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
