"""The main loop of `sql keep --send-only`, whose role never changes."""

import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from random import SystemRandom

from ....bridge_reports import SENDS, Report
from ....client import PeernodeError
from ....system.boot_clock import boot_time_s
from ....text.progress import ProgressBar
from ...database_lock import locked_for_sending
from ...main_loop import REPORT_REFRESH_S, Bridge, invalid_error, read_reports, shortened
from ...replica_freshness import is_behind
from ..passive.obstacles import NoSnapshot, Obstacle
from ..passive.reader import PassiveFile
from ..passive.write_watcher import WriteWatcher
from ..shared.page_checksums import READ_ONLY_MODE, ROLLBACK_MODE, flags_of
from ..shared.preconditions import check_file_system, check_size
from ..shared.reporter import Reporter
from ..shared.sender_reports import SentReporter
from ..shared.sender_state import SenderFiles
from ..shared.sent_store import SentStore
from ..shared.transfer import Transfer, TransferCancelled
from .keyspace_watcher import KeyspaceWatcher
from .sender import Sender
from .succession import SendingRefused

POLL_S = 0.05
"""The least interval at which `--send-only` looks for new commits."""
BUSY_POLL_S = 0.01
"""How often `--send-only` tries again to read its file while the application's writes prevent a consistent read."""
LAST_READ_S = 1.0
"""How long `--send-only` tries to read the last commit when it is being stopped."""
CHECK_INTERVAL_S = 0.5
"""How often a `--send-only` that is waiting to send rereads the keyspace on the local node."""
FILE_AUDIT_INTERVAL_S = 5.0
"""How often `sql keep --send-only` verifies the next few pages of its file against their checksums."""
PAUSE_AFTER_S = 20.0
"""How long `--send-only` waits for a pause between short connections in WAL mode before it forces one."""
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


class SendingLoop:
    """The main loop of `sql keep --send-only`, which sends the file's commits until the command is stopped.

    A `SendingRefused` at the start ends the command. A later one is only reported as a problem.
    """

    def __init__(self, bridge: Bridge, file: PassiveFile, bar: ProgressBar, may_take_over: bool) -> None:
        self._bridge = bridge
        self._file = file
        self._may_take_over = may_take_over
        store = SentStore(bridge.node, bridge.keyspace)
        self._sender = Sender(bridge, file, store, SystemRandom(), may_take_over=may_take_over)
        self._sent = SentReporter(bridge.node, bridge.keyspace, store)
        self._writes = WriteWatcher(file.path, bridge.wake)
        self._keys = KeyspaceWatcher(bridge)
        self._reporter = Reporter(bridge, file, bar, self._describe, stores_version=False)
        self._has_keyspace = self._has_started = False
        self._due_s = 0.0
        self._audit_due_s = 0.0
        self._current_s = time.monotonic()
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
            with self._bridge.tolerating(OSError):
                self._pass_on_notices()
                self._reporter.publish()
                if not self._bridge.is_report_deferred:
                    self._report_due_s = time.monotonic() + REPORT_REFRESH_S

    def _pass_on_notices(self) -> None:
        """Have the daemon report each past loss until `health --seen`."""
        files = SenderFiles(self._file.path)
        if notices := files.notices():
            for notice in notices:
                self._bridge.state.report_until_seen(shortened(notice))
            files.notices_path.unlink()

    def _pause(self) -> None:
        """Wait until the file should be read again.

        The wait lasts at least `POLL_S`, however often the application writes, or `BUSY_POLL_S` while a read of the
        file needs only a brief pause in those writes.
        """
        file, began_s = self._file, time.monotonic()
        if file.obstacle == Obstacle.BUSY or self._awaited == Obstacle.BUSY:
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
        if flags_of(file.first_page) != ROLLBACK_MODE:
            file.force_pause(PAUSE_AFTER_S)
        self._bridge.warn("moved", file.former.problem)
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
        if file.has_snapshot and (is_due or is_retry or is_asked or is_changed):
            self._stepped_total = file.checksums.total
            self._send()
        if self._awaited is not None:
            self._note_progress(self._awaited or file.obstacle or "")
        if self._stepped_total is not None and not (self._unsent() or self._bridge.link_problem()):
            self._sent.note_sent(self._stepped_total, looked_s)

    def _send(self) -> None:
        bridge = self._bridge
        self._awaited = None
        self._report_due_s = 0.0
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
        problems = self._sender.problems
        if flags_of(self._file.first_page) == READ_ONLY_MODE:
            problems.append(
                f"{self._file.path.name} is the read-only copy of a `sql keep` that was killed, so no application "
                f"can write it; replace it by NEW after: peernode sql recover -k {self._bridge.keyspace} --to NEW"
            )
        return {"role": SENDS, "at_ms": None, "problems": problems}
