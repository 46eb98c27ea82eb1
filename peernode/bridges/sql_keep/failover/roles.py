"""Lease-based failover for `sql keep`: a bridge is a standby until it acquires the writer lock, then the writer.

The user's command runs, and the file accepts writes, only while the lease is valid. A watchdog process terminates
the command in time even if this process stalls. A daemon that stops on purpose first lets the writer end the command,
publish the last commits and release the lock. See features/writer_handover.py for the daemon's side.

A writer *reserves* its role when a planned stop begins, and gives that up only with its final version: the
application has ended or the file is sealed, and everything is published. No standby takes over meanwhile.
"""

import math
import sqlite3
import subprocess
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from ....bridge_reports import Report
from ....child_command import (
    LEASE_GRACE_S,
    CommandWatchdog,
    ProcessTree,
    shell_exit_code,
    watchdog_for,
)
from ....client import Conflict, Lease, PeernodeError
from ....client.lease_renewer import auto_renew
from ....limits import (
    BASE_IMAGE_FILE_BYTES_MIN,
    KEEP_TTL_MS_DEFAULT,
    LAST_COMMITS_S,
    LEASE_PER_OUTAGE,
    LOCK_TTL_MS_MAX,
)
from ....system.boot_clock import boot_time_s
from ....text.progress import ProgressBar
from ...main_loop import Bridge, invalid_error, read_reports, shortened
from ...replica_freshness import using_timeout
from ...sqlite_sharing import SharingCheck
from ..copies.standby import LocalCopy
from ..shared.checksum_query import ready_applications, refresh_reports
from ..shared.database import SqliteFile
from ..shared.page_checksums import MAGIC, FileHead, has_page_trailer, page_bytes_of
from ..shared.page_store import HEAD_KEY, JOURNAL_KEY, RESERVED_KEY, PageStore
from ..shared.preconditions import exclusive_use
from ..shared.reporter import Reporter
from ..shared.tamper_detection import FileTampered, lstat_or_none
from ..shared.transfer import Transfer
from .sealing import connect, seal, unseal
from .writer import PageShipper
from .writer_file import WriterFile

TRANSIENT_ERRORS = (OSError, sqlite3.OperationalError)
"""The errors after which `sql keep` retries, such as a full disk or a locked file."""
LOCKS_KEYSPACE = "locks"
POLL_S = 0.02
"""The interval at which the writer polls the file for new commits."""
LOCK_RETRY_S = 0.15
"""The interval at which a standby checks whether it can acquire the writer lock."""
FIRST_FILE_WAIT_S = 5.0
"""How long a node without a database file waits for a node that has one, before starting its command without a
file.
"""
PREFERENCE_CHECK_S = 2.0
"""How often a writer without a command looks for a standby that has one."""
UNANSWERED_PAUSE_S = 60.0
"""How long a writer that runs no application stops looking for a standby that can run one, to hand over to it.

The pause begins when such a standby has not answered a status request.
"""
EXPIRED = "the writer's lease has expired, because the writer lock was not renewed in time"
STOP_RESTARTS = "this node is the writer, so a stop restarts the application, here or on a standby"
STOP_ENDS_WRITES = "this node is the writer, so a stop makes the file read-only if a standby can take over"
STOP_CAUSE = "the daemon is stopping, or a voter that it needs for a majority"
LEASE_LOSS_WINDOW_S = 600.0
"""A lease that expires twice within this time is probably too short."""
REPLACEMENTS_WINDOW_S = 60.0
REPLACEMENTS_MAX = 5
"""A writer gives up if its file is replaced this many times within `REPLACEMENTS_WINDOW_S`.

Its own command is then the likely cause.
"""


def keep(
    bridge: Bridge,
    command: list[str],
    ttl_s: float | None,
    stop_timeout_s: float,
    bar: ProgressBar,
    *,
    may_discard: bool,
    may_take_over: bool,
    history_s: float,
) -> int:
    """Run `sql keep` with failover, until it is stopped or `command` exits.

    Returns the exit code. Raises PeernodeError.
    """
    path = Path(bridge.location)
    with suppress(OSError), path.open("rb") as file:  # `exclusive_use` reports a file that cannot be read
        check_page_format(path, file.read(1 << 16))
    SharingCheck(path).refuse_first_use(starts_application=bool(command))
    with exclusive_use(path, command):
        page_store = PageStore(bridge.node, bridge.keyspace)
        local = LocalCopy(bridge, SqliteFile(path), page_store, may_discard, history_s)
        failover = SqliteFailover(bridge, local, page_store, command, ttl_s, stop_timeout_s, bar)
        return failover.run(may_take_over=may_take_over)


def check_page_format(path: Path, start: bytes) -> None:
    """Raise PeernodeError if the application could not open a replica of the file that begins with `start`."""
    first_page = start[: page_bytes_of(start)]
    if first_page.startswith(MAGIC) and len(first_page) > 100 and has_page_trailer(first_page):
        raise invalid_error(
            f"{path} is written with a checksum or encryption extension, which would reject its replicas",
            "copy the data to a file without that extension, as `sqlite3 OLD .dump | sqlite3 NEW` does",
        )


class LeaseExpired(Conflict):
    """The writer may no longer write, because it did not renew the writer lock in time."""


class SqliteFailover:
    """Switches one SQLite file between standby and writer, and runs `command` while it is the writer.

    `ttl_s` is the duration of the writer's lease, or None to follow the node's network profile.
    """

    def __init__(
        self,
        bridge: Bridge,
        local: LocalCopy,
        page_store: PageStore,
        command: list[str],
        ttl_s: float | None,
        stop_timeout_s: float,
        bar: ProgressBar,
    ) -> None:
        self._bridge = bridge
        self._node = bridge.node
        self._page_store = page_store
        self._local = local
        self._file = local.file
        self._command = command
        self._stop_warning = STOP_RESTARTS if command else STOP_ENDS_WRITES
        self._ttl_s = ttl_s or KEEP_TTL_MS_DEFAULT / 1000
        self._has_default_ttl = ttl_s is None
        self._lock = f"sql/{bridge.keyspace}"
        self._name = local.file.path.name
        self._began_s = boot_time_s()
        self._lock_attempt_s = -math.inf
        self._stop_timeout_s = stop_timeout_s
        self._held: tuple[str | None, float] = None, -math.inf
        """The version of the lock at the last refusal, and the time until which its lease lasts at least."""
        self._has_lost_lease = self._may_take_over = False
        self._has_handed_over = False
        """Whether the file was sealed under an application that may still run, and has no new writer yet."""
        self._keeps_wal = True
        """Whether the application's journal mode is WAL."""
        self._writing: WriterFile | None = None
        self._exit_code: int | None = None
        """The exit code of the user's command, once it has exited on its own."""
        self._shipper: PageShipper | None = None
        """Publishes pages while this node is the writer. It is None until the database file exists."""
        self._losses_s: deque[float] = deque(maxlen=100)
        self._replacements_s: deque[float] = deque(maxlen=REPLACEMENTS_MAX)
        self._role = "copy"
        self._reporter = Reporter(bridge, self._file, bar, self._describe, stores_version=True)
        self._preference_due_s = self._yields_until_s = -math.inf
        self._writer_lease: Lease | None = None
        """The lease under which pages are being published. Its expiry cancels the transfer."""
        self._file.on_progress = self._report_progress
        local.on_lost_commits = lambda saved: bridge.state.report_lost(shortened(str(saved)))

    def run(self, *, may_take_over: bool) -> int:
        """Run until this process is stopped or the user's command exits. Return the exit code.

        With `may_take_over`, the first takeover does not wait for the final version of a writer that has stopped.
        """
        self._may_take_over = may_take_over
        try:
            while not self._is_ending:
                # The next `refresh` handles tampering.
                with self._bridge.tolerating(*TRANSIENT_ERRORS), suppress(FileTampered):
                    self._has_data()
                    self._check_replacements()
                    self._publish_status("copy")
                    if self._ensure_keyspace() and (lease := self._run_standby()) is not None:
                        self._take_over(lease)
            if self._file.first_page and not self._has_handed_over:
                with suppress(*TRANSIENT_ERRORS, FileTampered, PeernodeError):
                    self._local.refresh()
                    unseal(self._file, keeps_wal=self._keeps_wal, may_replace=False)
        finally:
            self._local.history.close()
            self._file.close()
            self._reporter.close()
        return self._bridge.exit_code if self._bridge.is_stopped else self._exit_code or 0

    @property
    def _is_stopping(self) -> bool:
        return self._bridge.is_stopped or self._bridge.state.is_daemon_stopping

    @property
    def _is_ending(self) -> bool:
        return self._bridge.is_stopped or self._exit_code is not None

    def _has_data(self) -> bool:
        """Read the file's changes, and return whether it has data.

        A large file is not read while the cluster has no version to compare it with, because SQLite's read lock would
        block the application's commits.
        """
        status = None if self._file.first_page else lstat_or_none(self._file.path)
        is_large = status is not None and status.st_size >= BASE_IMAGE_FILE_BYTES_MIN
        if is_large and (not self._bridge.has_keyspace("coordinated") or self._page_store.head() is None):
            with suppress(sqlite3.DatabaseError), closing(connect(self._file.path)) as connection:
                ((self._file.page_count,),) = connection.execute("PRAGMA page_count")
                return True
        self._local.refresh()
        return self._file.has_data

    def _check_replacements(self) -> None:
        times_s = self._replacements_s
        if len(times_s) == REPLACEMENTS_MAX and times_s[-1] < times_s[0] + REPLACEMENTS_WINDOW_S:
            text = (
                f"{self._name} was replaced {len(times_s)} times in a minute while this node was the writer"
            )
            raise invalid_error(
                text, "if the command copies, renames or deletes the file, let it use SQL or `.restore`"
            )

    def _ensure_keyspace(self) -> bool:
        """Create the keyspace if needed, and return whether it exists.

        It is created under the writer lock, so that both sides of a network partition cannot each create one. It is
        not created if there is neither a command nor local data, because the name may be mistyped.
        """
        if not self._bridge.has_keyspace("coordinated"):
            is_needed = self._command or self._may_be_first_writer(math.inf)
            if not is_needed or (lease := self._acquire()) is None:
                self._bridge.wait(LOCK_RETRY_S)
                return False
            try:
                self._node.create_keyspace(self._bridge.keyspace, "coordinated")
            finally:  # otherwise the next attempt would wait for this lease to expire
                with suppress(Conflict):
                    self._node.release(lease)
        return True

    def _run_standby(self) -> Lease | None:
        """Follow the writer until this node acquires the lock. Return the lease, or None if stopped first."""
        wait_until_s = time.monotonic() + FIRST_FILE_WAIT_S
        if self._has_default_ttl:
            extra_ms = LEASE_PER_OUTAGE * self._node.info()["outage_ms"]
            self._ttl_s = min(LOCK_TTL_MS_MAX, KEEP_TTL_MS_DEFAULT + extra_ms) / 1000
        with self._page_store.watch(HEAD_KEY) as heads:
            while not self._bridge.is_stopped:
                head = self._page_store.head()
                may_write = self._may_be_first_writer(wait_until_s) if head is None else self._follow(head)
                self._local.audit()
                self._publish_status("copy")
                is_due = may_write and boot_time_s() > max(
                    self._lock_attempt_s + LOCK_RETRY_S, self._yields_until_s
                )
                may_acquire = is_due and not self._bridge.state.is_daemon_stopping
                if may_acquire and (lease := self._acquire()) is not None:
                    return lease
                if head is not None:
                    self._bridge.log_state(self._standby_message(head))
                if heads.hear(LOCK_RETRY_S) is not None:
                    while heads.hear(0) is not None:
                        pass
        return None

    def _follow(self, head: FileHead) -> bool:
        """Update the file to the cluster's version, and return whether this node could be the next writer."""
        self._keeps_wal = self._page_store.note(JOURNAL_KEY) is None
        may_write = self._local.follow(head)
        if self._should_be_read_only(head):
            self._file.set_read_only()
        if head.writer != self._bridge.name and not self._bridge.state.is_daemon_stopping:
            self._has_handed_over = False
        return not self._awaits_last_writer(head) and may_write

    def _may_be_first_writer(self, wait_until_s: float) -> bool:
        """Return whether this node may become the first writer of a keyspace that has no database yet.

        It may if its file has data. Otherwise it needs a command, must wait until `wait_until_s`, and no other node
        may report data.
        """
        if self._has_data():
            return True
        suffix = (
            f"; if there is none, {self._command[0]} starts on this machine in {FIRST_FILE_WAIT_S:g} s"
            if self._command
            else ""
        )
        self._bridge.log_state(f"waiting for a node that has {self._name}{suffix}")
        if not self._command or time.monotonic() < wait_until_s:
            return False
        return all(report["pages"] <= 1 for report in self._other_reports())

    def _should_be_read_only(self, head: FileHead) -> bool:
        """Return whether the local file should be made read-only while this node lacks the writer lock.

        A restarted writer gets two lease periods to regain the lock, so that its applications' open connections
        stay writable.
        """
        if self._local.is_source:
            return self._has_lost_lease or boot_time_s() > self._began_s + 2 * self._ttl_s
        return self._file.checksums.total == head.total

    def _standby_message(self, head: FileHead) -> str:
        if head.writer == self._bridge.name:
            return f"this node wrote {self._name} last, and waits for the writer lock before it writes again"
        if not head.is_whole:
            return f"waiting for the first copy of {self._name}, which only {head.writer} has"
        suffix = (
            f"; {self._command[0]} starts on this machine if this node takes over" if self._command else ""
        )
        return f"standby with a read-only copy of {head.writer}'s database{suffix}"

    def _acquire(self) -> Lease | None:
        """Try to take the writer lock. Only a change of the lock or the end of its lease makes that worthwhile.

        Each attempt asks the voters, whereas this node's replica shows a change without any traffic.
        """
        self._lock_attempt_s = boot_time_s()
        version = None
        with suppress(PeernodeError):  # the attempt reports the cause
            item = self._node.get(self._lock, keyspace=LOCKS_KEYSPACE)
            version = item.version if item else None
        if version is not None and version == self._held[0] and boot_time_s() < self._held[1]:
            return None
        try:
            return self._node.acquire(self._lock, ttl=self._ttl_s)
        except Conflict as conflict:
            if not conflict.retryable:
                raise
            self._held = version, self._lock_attempt_s + conflict.details.get("retry_ms", 0) / 1000
            return None
        except PeernodeError as error:
            if error.code == "unavailable":
                error.message = f"this node cannot become the writer: {error.message}"
            raise

    def _take_over(self, lease: Lease) -> None:
        process_tree = ProcessTree()
        self._preference_due_s = -math.inf
        try:
            with (
                watchdog_for(process_tree) as watchdog,
                auto_renew(lambda: self._node.path, self._node.timeout_s, lease),
            ):
                self._bridge.state.delay_stop(self._stop_warning)
                self._bridge.state.send()
                if self._bridge.state.is_daemon_stopping:
                    return
                head = self._page_store.head(quorum=True)
                if head is None and not (self._has_data() or self._command):
                    return
                if head is not None and not self._is_next_writer(head):
                    return
                with self._term(head, lease):
                    with self._running_command(process_tree, watchdog, lease) as child:
                        hands_over = self._run_writer(lease, watchdog, child)
                        self._reserve_if_stopping()
                        self._stop_command(process_tree, child, lease, watchdog)
                    is_final = self._seal() if hands_over else bool(self._command)
                    self._publish_last_commits(lease, watchdog)
                    if is_final and self._shipper is not None and self._shipper.is_current:
                        self._shipper.reserve(False)
        except Conflict as conflict:
            self._bridge.log_state(f"this node is no longer the writer: {conflict.message}")
            if isinstance(conflict, LeaseExpired) or lease.left_s <= 0:
                self._count_loss()
        except FileTampered as tampered:
            self._bridge.log_state(f"{tampered} while it was in use. The cluster's version takes its place")
            self._local.is_source = False
            self._replacements_s.append(boot_time_s())
        finally:
            self._role = "copy"
            self._bridge.state.delay_stop("")
            self._become_standby()

    def _is_next_writer(self, head: FileHead) -> bool:
        return (
            self._local.follow(head, quorum=True)
            and not self._awaits_last_writer(head, quorum=True)
            and not self._should_yield(head, self._file.checksums.total)
        )

    def _awaits_last_writer(self, head: FileHead, *, quorum: bool = False) -> bool:
        """Return whether another node has reserved the writer's role, and report a problem if it is not running."""
        is_reserved = (
            head.writer != self._bridge.name
            and not self._may_take_over
            and self._page_store.note(RESERVED_KEY, quorum=quorum) == head.writer.encode()
        )
        is_absent = is_reserved and head.writer not in (report["node"] for report in self._other_reports())
        problem = (
            f"{self._name} has no writer, because {head.writer} has stopped before it sent its last commits; "
            f"start `sql keep` on {head.writer}, or give them up by running it here with --take-over"
        )
        self._bridge.warn("reserved", problem * is_absent)
        return is_reserved

    @contextmanager
    def _term(self, head: FileHead | None, lease: Lease) -> Iterator[None]:
        """Claim the cluster's version, and leave the file to the application during the block."""
        self._writing = file = WriterFile(
            self._bridge, self._local, lambda: self._shipper.head if self._shipper else None
        )
        try:
            if head is not None:
                self._local.adopt_owner(quorum=True)
                if head.writer != self._bridge.name:
                    self._local.history.prepare_for_writes()
                self._keeps_wal = self._page_store.note(JOURNAL_KEY, quorum=True) is None
                self._start_shipping(file, head, lease)
            unseal(self._file, keeps_wal=self._keeps_wal, may_replace=True)
            file.begin()
            self._reporter.file = file.reader
            self._has_handed_over = self._may_take_over = False
            yield
        finally:
            self._file.close()
            file.end()
            self._reporter.file, self._shipper = self._file, None

    def _become_standby(self) -> None:
        """Seal and reopen the file after a term or an attempt to begin one, unless this process is about to exit."""
        file, self._writing = self._writing, None
        if not self._local.is_source or self._is_ending:
            return
        self._has_lost_lease = True
        self._has_handed_over |= not self._command
        if file is None:
            self._file.set_read_only()
            return
        with suppress(OSError, sqlite3.Error):  # `_run_standby` tries again
            seal(self._file.path)
        self._local.resume(file.reader.checksums, file.unpublished)

    def _start_shipping(self, file: WriterFile, head: FileHead | None, lease: Lease) -> None:
        check_page_format(self._file.path, file.reader.first_page)
        self._shipper = PageShipper(self._bridge, self._local, file, head, lease.fence)

    def _step(self, lease: Lease, *, is_last: bool = False) -> bool:
        """As the writer, replicate the file's new commits. Return whether there was something to do.

        A missing file is left for the command to create, because many programs set up their schema only then.
        """
        assert self._writing is not None
        if is_last:
            self._writing.await_snapshot()
        else:
            self._writing.refresh()
        if self._shipper is None and self._writing.reader.first_page:
            self._start_shipping(self._writing, self._page_store.head(quorum=True), lease)
        if self._shipper is None:
            return False
        if is_last:
            self._shipper.compact_backlog()
        self._local.audit()
        # No other node can take over before the first copy is complete, so that one is not cancelled.
        self._writer_lease = lease if self._shipper.head.is_whole else None
        try:
            is_busy = self._shipper.step()
        finally:
            self._writer_lease = None
        self._local.at_ms = self._shipper.head.at_ms
        return is_busy

    def _run_writer(
        self, lease: Lease, watchdog: CommandWatchdog, child: subprocess.Popen[bytes] | None
    ) -> bool:
        """Publish the application's commits until the term should end. Return whether to seal the file."""
        runs = f"; {self._command[0]} runs on this machine" if self._command else ""
        state = f"{self._bridge.name} writes {self._name} (fencing token {lease.fence}){runs}"
        self._bridge.log_state(state)
        self._warn_if_single_voter()
        self._role = "writes"

        def may_maintain() -> bool:
            self._check_may_write(lease, watchdog)
            self._publish_status("writes")
            return not self._is_stopping and (child is None or child.poll() is None)

        while not self._bridge.is_stopped:
            code = None if child is None else child.poll()
            self._check_may_write(lease, watchdog)
            if code is not None:
                self._exit_code = shell_exit_code(code)
                self._bridge.log(f"{self._command[0]} exited with code {self._exit_code}")
                break
            is_daemon_stopping = self._bridge.state.is_daemon_stopping
            is_reserved = self._reserve_if_stopping()
            if is_daemon_stopping and self._begin_handover():
                return not self._command or self._has_standby()
            if self._publish(lease, may_maintain):
                self._bridge.log_state(state)
                self._bridge.state.delay_stop("" if is_reserved else self._stop_warning)
                if self._writing is not None and self._writing.is_sealed:
                    self._bridge.log(
                        f"{self._name} was restored from a read-only copy; the next writer makes it writable"
                    )
                    return True
                if self._shipper and self._should_yield(
                    self._shipper.head, self._reporter.file.checksums.total
                ):
                    return True
        return self._has_standby()

    def _reserve_if_stopping(self) -> bool:
        """Reserve the writer's role if a planned stop has begun. Return whether the stop can lose no commit now."""
        if self._is_stopping:
            with suppress(PeernodeError):  # without a majority, the stop is like a crash
                if self._shipper is not None:
                    self._shipper.reserve()
                return True
        return False

    def _begin_handover(self) -> bool:
        """Return whether to give up the writer's role because the daemon is stopping.

        Without a command, the application cannot be ended, so the file is made read-only instead. That affects its
        connections until they are reopened, and is therefore avoided if no standby could take over.
        """
        if self._command:
            self._bridge.log_state(f"stopping {self._command[0]}, because {STOP_CAUSE}")
            return True
        return self._has_standby() and self._bridge.state.confirm_stop()

    def _seal(self) -> bool:
        """Make the file read-only for a handover, and return whether that has succeeded."""
        self._bridge.log_state(f"making {self._name} read-only, so that another node can take over")
        with self._bridge.tolerating(*TRANSIENT_ERRORS):  # the last commits are published all the same
            seal(self._file.path)
            self._has_handed_over = True
        return self._has_handed_over

    def _has_standby(self) -> bool:
        with suppress(PeernodeError):  # the daemon has stopped
            return any(report["role"] == "copy" for report in self._other_reports())
        return False

    def _other_reports(self) -> list[Report]:
        return [
            report
            for report in read_reports(self._node, "keep")
            if report["keyspace"] == self._bridge.keyspace and report["node"] != self._bridge.name
        ]

    def _publish_last_commits(self, lease: Lease, watchdog: CommandWatchdog) -> None:
        """Publish what the application has left. Retry after temporary errors while a stopping daemon waits."""
        is_done = False
        while not is_done and time.monotonic() < self._bridge.state.daemon_stops_at_s < math.inf:
            self._check_may_write(lease, watchdog)
            with self._bridge.tolerating(*TRANSIENT_ERRORS):
                self._step(lease, is_last=True)
                is_done = True
        if not is_done:
            self._step(lease, is_last=True)

    def _should_yield(self, head: FileHead, total: int) -> bool:
        """Return whether this writer, which runs no application, should hand over to a standby that can run one.

        It does so only while its file, with the checksum `total`, equals the published version `head`.
        """
        if self._command or boot_time_s() < self._preference_due_s:
            return False
        if not head.is_whole or head.total != total:
            return False
        self._preference_due_s = boot_time_s() + PREFERENCE_CHECK_S
        with suppress(PeernodeError):  # the next check tries again
            if not (stored := ready_applications(read_reports(self._node, "keep"), self._bridge.keyspace)):
                return False
            if ready := ready_applications(refresh_reports(self._node, stored), self._bridge.keyspace):
                self._yields_until_s = boot_time_s() + self._ttl_s
                self._bridge.log_state(
                    f"leaving {self._name} to {ready[0]['node']}, which has a command to run"
                )
                return True
            self._preference_due_s = boot_time_s() + UNANSWERED_PAUSE_S
        return False

    def _check_may_write(self, lease: Lease, watchdog: CommandWatchdog) -> None:
        if lease.left_s <= 0 or watchdog.has_fired:
            raise LeaseExpired(EXPIRED)

    def _publish(self, lease: Lease, may_maintain: Callable[[], bool] | None = None) -> bool:
        """Publish new transactions, or wait briefly if there are none. Return False after a temporary error.

        With `may_maintain`, also maintain the base image (a full copy), for as long as that function returns True.
        """
        with using_timeout(self._node, max(POLL_S, self._ttl_s)):
            is_done = False
            with self._bridge.tolerating(*TRANSIENT_ERRORS):
                self._bridge.state.send()  # a writer that cannot publish must also learn of the daemon's stop
                is_busy = self._step(lease)
                self._publish_status("writes")
                if self._shipper is not None and may_maintain is not None:
                    if self._shipper.is_current and not self._is_stopping:
                        self._shipper.reserve(False)
                    self._shipper.maintain(may_maintain)
                if not is_busy:
                    self._bridge.wait(POLL_S)
                is_done = True
        return is_done

    def _stop_command(
        self,
        process_tree: ProcessTree,
        child: subprocess.Popen[bytes] | None,
        lease: Lease,
        watchdog: CommandWatchdog,
    ) -> None:
        """Give the command time to exit, and keep publishing what it commits meanwhile."""
        if child is None:
            return

        def publish(_: float) -> None:
            self._check_may_write(lease, watchdog)
            is_overdue = time.monotonic() > self._bridge.state.daemon_stops_at_s - LAST_COMMITS_S
            if is_overdue and process_tree.terminate(0):
                self._bridge.log(
                    f"killed {self._command[0]}, because the daemon cannot wait any longer; "
                    "if it needs more time, stop `sql keep` before the daemon"
                )
            self._publish(lease)

        process_tree.pid = child.pid if child.poll() is None else None  # the pid may have been reused
        if process_tree.terminate(self._stop_timeout_s, publish):
            self._bridge.log(
                f"killed {self._command[0]}, which was still running {self._stop_timeout_s:g} s after SIGTERM; "
                "if it needs more time, raise --stop-timeout"
            )

    @contextmanager
    def _running_command(
        self, process_tree: ProcessTree, watchdog: CommandWatchdog, lease: Lease
    ) -> Iterator[subprocess.Popen[bytes] | None]:
        """Run the user's command during the block.

        A separate thread passes lease renewals to the watchdog, so that slow work in the main thread cannot delay
        them.
        """
        if not self._command:
            yield None
            return
        finished = threading.Event()

        def forward_deadlines() -> None:
            while not finished.wait(LEASE_GRACE_S / 2):
                watchdog.set_deadline(lease.until_s)

        child = process_tree.start(self._command, {"PEERNODE_FENCE": lease.fence})
        watchdog.set_deadline(lease.until_s)
        thread = threading.Thread(target=forward_deadlines)
        thread.start()
        grace_s = self._stop_timeout_s
        try:
            yield child
        except Conflict, FileTampered:
            grace_s = 0  # the command's next commit could not be replicated
            raise
        finally:
            process_tree.pid = child.pid if child.poll() is None else None  # the pid may have been reused
            if process_tree.terminate(grace_s) or watchdog.has_fired:
                self._bridge.log(
                    f"killed {self._command[0]}, because this node may no longer write {self._name}"
                )
            child.poll()
            finished.set()
            thread.join()

    def _count_loss(self) -> None:
        self._losses_s.append(boot_time_s())
        for problem in self._lease_problem():
            self._bridge.log(problem)

    def _lease_problem(self) -> list[str]:
        count = sum(boot_time_s() < lost_s + LEASE_LOSS_WINDOW_S for lost_s in self._losses_s)
        text = (
            f"the lease of {self._ttl_s:g} s has expired {count} times in "
            f"{LEASE_LOSS_WINDOW_S / 60:g} minutes; if this machine "
            f"is overloaded or its network is slow, raise --ttl on all nodes, for example to {5 * self._ttl_s:g}s"
        )
        return [text] if count > 1 else []

    def _warn_if_single_voter(self) -> None:
        with suppress(PeernodeError):
            voters = self._node.keyspace(self._bridge.keyspace)["voters"]
            if len(voters) == 1 and len(self._node.members()) > 1:
                self._bridge.log(
                    f"{voters[0]['name']} is the only voter, so no node can write while it is down. "
                    "For failover, add a third member, which may be a witness: peernode run --witness"
                )

    def _publish_status(self, role: str) -> None:
        self._role = role
        self._reporter.publish()

    def _report_progress(self, transfer: Transfer) -> None:
        if self._writer_lease is not None and self._writer_lease.left_s <= 0:
            raise LeaseExpired(EXPIRED)
        self._reporter.report_progress(transfer)
        self._reserve_if_stopping()

    def _describe(self) -> dict[str, Any]:
        return {
            "role": self._role,
            "at_ms": self._local.at_ms,
            "problems": [*self._local.problems.values(), *self._lease_problem()],
            "has_command": bool(self._command),
        }
