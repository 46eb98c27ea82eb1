"""One of the many databases that `sql keep DIR --receive-only` receives, updated in short attempts (turns).

An attempt that fails becomes a problem of its copy and is repeated later, so it stops neither the process nor a
worker thread.
"""

import math
import os
import random
import sqlite3
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from enum import IntEnum
from pathlib import Path
from typing import NamedTuple

from .....client import Client, PeernodeError
from .....limits import BRIDGE_RETRY_S
from .....system.disk_usage import disk_usage
from .....text.progress import size_text
from ....database_lock import lock_path, restore_lock_file
from ....history_space import SpaceNeeded
from ....main_loop import TRANSIENT_CODES, Bridge, invalid_error
from ....sqlite_damage import Verdict
from ...shared.database import SqliteFile
from ...shared.page_checksums import FileHead
from ...shared.page_store import PageStore
from ...shared.preconditions import exclusive_use
from ...shared.sender_reports import RecentReports
from ...shared.sender_state import SenderFiles
from ...shared.sent_store import GAP_LASTING_S, SentStore
from ...shared.tamper_detection import FileTampered, lstat_or_none
from ...shared.transfer import Activity, Transfer, TransferCancelled
from ..damage_check import Check, CheckSchedule
from ..standby import LocalCopy
from . import limits

Signature = tuple[tuple[int, int, int] | None, ...]


class Lane(IntEnum):
    """The priority class of a copy's next update: a small change, opening or verifying the copy, or a long task."""

    URGENT = 0
    ORDINARY = 1
    SLOW = 2


class Source(NamedTuple):
    """The keyspace from which a database copy is updated. Its `id` may change if it is dropped and created again."""

    id: str
    has_sender: bool


class Outcome(NamedTuple):
    """The result of the last attempt to update a copy.

    It is valid until the keyspace or the file changes. To detect that, compare `changes` and `signature` with their
    current values in the `CollectedCopy`.
    """

    pages: int = 0
    total: int | None = None
    at_ms: int | None = None
    is_current: bool = False
    problems: tuple[str, ...] = ()
    changes: int = -1
    signature: Signature = ()
    position: tuple[int, int] | None = None
    """The fencing token and the log position of the version that the file has, if that is the latest."""


class Collection:
    """The state that all copies of one `sql keep DIR --receive-only` share. `node` is the worker threads' client."""

    def __init__(self, bridge: Bridge, node: Client, *, may_discard: bool, history_s: float) -> None:
        self.bridge = bridge
        self.node = node
        self.may_discard = may_discard
        self.history_s = history_s
        self.reports, self._lock = RecentReports(node), threading.Lock()
        self._holders: dict[tuple[int, int], tuple[str, Path]] = {}
        """The keyspace and the path of each open copy, by the device and inode of its lock file."""
        self._expiry_due_s = -math.inf
        self._directory = Path(bridge.location).stat() if Path(bridge.location).is_dir() else None

    @property
    def has_directory(self) -> bool:
        """Whether the path DIR of `sql keep DIR` still names the directory that the command locked at its start."""
        with suppress(OSError):
            return not self._directory or os.path.samestat(self._directory, Path(self.bridge.location).stat())
        return False

    @contextmanager
    def reserving(self, path: Path, keyspace: str) -> Iterator[None]:
        """Reserve a file for one copy, since POSIX locks do not exclude threads. Raises PeernodeError and OSError.

        Two names mean one file through a symbolic or a hard link, or on a file system that ignores case.
        """
        with self._lock:
            restore_lock_file(path)
            status = lock_path(path).stat()
            key = status.st_dev, status.st_ino
            if holder := self._holders.get(key) or self._holder_of_link(path):
                raise invalid_error(
                    f"{path} is the copy of {holder[0]}", "give each keyspace a file of its own"
                )
            self._holders[key] = keyspace, path
        try:
            yield
        finally:
            with self._lock:
                del self._holders[key]

    def _holder_of_link(self, path: Path) -> tuple[str, Path] | None:
        if (status := lstat_or_none(path)) is not None and status.st_nlink > 1:
            for holder in self._holders.values():
                if (other := lstat_or_none(holder[1])) is not None and os.path.samestat(status, other):
                    return holder
        return None

    def claim_expiry(self) -> bool:
        """Return whether the caller should now delete expired states from the undo logs of all other databases.

        Their `sql keep` commands may have stopped. Only one caller in each `AUDIT_INTERVAL_S` gets True.
        """
        with self._lock:
            if is_due := time.monotonic() >= self._expiry_due_s:
                self._expiry_due_s = time.monotonic() + limits.AUDIT_INTERVAL_S
            return is_due


class CollectedCopy:
    """The local copy of the database in `keyspace`, as one of many that a process receives.

    The file is used only under a lock, by `take_turn`, `begin_check` and `close`. Other threads set `source`,
    `changes` and `is_written`, and read `outcome`, `transfer` and `schedule`.
    """

    def __init__(self, collection: Collection, keyspace: str, path: Path) -> None:
        self._collection = collection
        self.keyspace = keyspace
        self.path = path
        bridge = collection.bridge
        self.name = bridge.name
        self.cluster_id = bridge.cluster_id
        self.clock = bridge.clock
        self.log: Callable[[str], None] = self._log
        self.source: Source | None = None
        """The keyspace to follow. If it is None, the next update closes the file."""
        self.changes = 0
        """A counter that is raised whenever the keyspace may have changed."""
        self.is_written = False
        """Whether a watch has reported a write to the keyspace since the last update began."""
        self.outcome = Outcome()
        self.transfer: Transfer | None = None
        self.due_s, self.rest_until_s = math.inf, -math.inf
        """No update of the copy starts before `rest_until_s`, and one is due at `due_s` even without a change."""
        self._resources = ExitStack()
        self._opened: tuple[Source, LocalCopy, PageStore] | None = None
        self._file = os.path.realpath(path)
        self._reach = self._least_lane = Lane.URGENT
        self._slow_turns = 0
        self._postponable: Activity = "receiving"
        self._is_postponed = False
        """Whether the running update was cancelled as too long, to be repeated by a worker for slow updates."""
        self._state = self._gap = self._suspected_gap = ""
        self._audit_due_s = time.monotonic() + random.uniform(0, limits.AUDIT_INTERVAL_S)
        self._search_allowed_s = self._progress_s = -math.inf
        self._wants_gap_search = False
        self._searched: tuple[FileHead | None, float] = None, -math.inf
        """The database version at the last search for missing log records, and the earliest time for the next search.

        That time applies only if the version has changed since.
        """
        self._behind_since_s = math.inf
        self._lock = threading.RLock()
        self.schedule = CheckSchedule(Path(self._file), keyspace, self._log)
        self._check: Check | None = None

    @property
    def problems(self) -> list[str]:
        return [*filter(None, (self.schedule.problem, *self.outcome.problems))]

    @property
    def gap_problem(self) -> str:
        name, gap = Path(self._file).name, self._gap
        return gap and f"{name} may be outdated, because {gap}; a running sender repairs that"

    @property
    def is_open(self) -> bool:
        return self._opened is not None

    @property
    def is_stopped(self) -> bool:
        return self._collection.bridge.is_stopped

    @property
    def lane(self) -> Lane:
        is_urgent = self.is_written and (self.is_open or self.outcome == Outcome())
        return max(self._least_lane, Lane.URGENT if is_urgent else Lane.ORDINARY)

    def signature(self) -> Signature:
        """Return values that change when the file or its WAL is written, replaced or removed."""
        return signature_of(self.path), signature_of(Path(f"{self._file}-wal"))

    def take_turn(self, reach: Lane) -> None:
        """Make one attempt to bring the file up to date. This never raises.

        `reach` is the slowest class of updates that the calling worker thread serves. A slower update is left to
        another thread.
        """
        began_s = time.monotonic()
        changes = self.changes
        was_open = self.is_open
        self._reach = reach
        self._progress_s = began_s
        self._is_postponed = False
        with self._lock:
            outcome, awaited = self._attempt()
        now_s, self.transfer = time.monotonic(), None
        self._behind_since_s = min(self._behind_since_s, now_s) if awaited else math.inf
        if awaited and not outcome.problems and now_s > self._behind_since_s + BRIDGE_RETRY_S:
            outcome = outcome._replace(problems=(f"{self.path.name} is not updated: {awaited}",))
        took_long = now_s > began_s + limits.SLOW_TURN_S and (was_open or bool(awaited))
        self._slow_turns = self._slow_turns + 1 if took_long else 0
        if (is_slow := self._slow_turns >= limits.SLOW_TURNS_NAMED) and not outcome.problems:
            problem = f"{self.path.name} is slow: each update takes more than {limits.SLOW_TURN_S:g} s"
            outcome = outcome._replace(problems=(problem,))
        for problem in outcome.problems:
            if problem not in self.outcome.problems:
                self._log(problem)
        self.outcome = outcome._replace(changes=changes, signature=outcome.signature or self.signature())
        if self._is_postponed or is_slow or (awaited and (took_long or self._least_lane == Lane.SLOW)):
            self._least_lane = Lane.SLOW
        else:
            self._least_lane = Lane.ORDINARY if took_long else Lane.URGENT
        self.rest_until_s = now_s + min(now_s - began_s, limits.RETRY_RANGE_S[1]) * took_long
        self.due_s = now_s if self._is_postponed else self._next_turn_s(now_s, now_s - began_s)

    def begin_check(self) -> Check | None:
        """Return a check of the file, which the caller must run, or None if the copy is busy or cannot be read."""
        if not self._lock.acquire(timeout=limits.CHECK_WAIT_S):
            return None
        try:
            self.schedule.due_s = math.inf
            if self._opened is None or self._check is not None:
                return None
            self._check = Check(self._opened[1].file, self.schedule.fence)
            return self._check
        except sqlite3.Error:  # a later turn makes the check due again
            return None
        finally:
            self._lock.release()

    def close(self, *, leaves_writable: bool = True) -> None:
        with self._lock:
            if self._check is not None:
                self._check.cancel()
            if self._opened is not None and leaves_writable and self._collection.has_directory:
                leave_writable(self._opened[1])
            self._opened = self._check = None
            self._gap = self._suspected_gap = ""
            with suppress(OSError, sqlite3.Error, FileTampered):
                self._resources.close()

    def wait(self, timeout_s: float) -> None:
        """Sleep while pages are missing, or raise TransferCancelled if waiting would not help.

        Waiting helps only in a keyspace with failover, where pages may arrive after their version. A version from
        `sql keep --send-only` is either complete when it appears, or invalid.
        """
        if self.source is None or self.source.has_sender:
            raise TransferCancelled
        self._require_slow_lane()
        if time.monotonic() > self._progress_s + limits.STALL_S:
            raise TransferCancelled
        time.sleep(timeout_s)

    def log_state(self, state: str) -> None:
        if state != self._state:
            self._state = state
            self._log(state)

    def _log(self, text: str) -> None:
        self._collection.bridge.log(f"{self.keyspace}: {text}")

    def _attempt(self) -> tuple[Outcome, str]:
        """Try to update the database copy. Return the outcome, and what the copy still waits for, or ""."""
        failed = self.outcome._replace(total=None, position=None, is_current=False, problems=(), signature=())
        try:
            return self._update()
        except TransferCancelled:
            return failed, "it waits for other large transfers"
        except PeernodeError as error:
            if error.retryable or error.code in TRANSIENT_CODES:
                return failed, error.message
            problem = f"{error.message}; {error.hint}" if error.hint else error.message
        except (OSError, sqlite3.DatabaseError, FileTampered) as error:
            return failed, str(error).strip().partition("\n")[0] or type(error).__name__
        except Exception as error:  # noqa: BLE001 - a bug that one sender's data triggers must not stop the others
            problem = f"{self.path.name} cannot be updated, because of a bug in peernode: {error!r}"
            if problem not in self.outcome.problems:
                self._log(traceback.format_exc())
        self.close(leaves_writable=False)
        return failed._replace(problems=(problem,)), problem

    def _update(self) -> tuple[Outcome, str]:
        source = self.source
        was_written = self.is_written
        self.is_written = False
        if source is not None and not self._collection.has_directory:
            raise OSError(
                "its directory was moved, replaced or unmounted; put it back, or restart the command"
            )
        if self._opened and (self._opened[0] != source or self._file != os.path.realpath(self.path)):
            self.close()
        if source is None:
            return Outcome(), ""
        _, local, store = self._opened = self._opened or self._open(source)
        restore_lock_file(local.file.path)
        try:
            self._postponable = "reading"  # only here, because saving the history must not be interrupted
            local.refresh()
        finally:
            self._postponable = "receiving"
        if (head := store.head()) is not None:
            self._check_growth(local, head)
            if local.follow(head):
                local.file.set_read_only()
            elif self._is_postponed:
                raise TransferCancelled
        if self._reach > Lane.URGENT and time.monotonic() >= self._audit_due_s:
            self._audit_due_s = time.monotonic() + limits.AUDIT_INTERVAL_S
            local.history.expires_others = self._collection.claim_expiry()
            self._wants_gap_search = True
            local.audit()
        if isinstance(store, SentStore):  # a write that brings no new version may follow a gap
            self._wants_gap_search |= was_written and local.file.checksums.total == self.outcome.total
            self._search_for_gap(store, head)
        else:
            self._wants_gap_search = False
        self.log_state(copy_state(local, head))
        self._schedule_check(local, store, head)
        return self._judge(local, store, head)

    def _open(self, source: Source) -> tuple[Source, LocalCopy, PageStore]:
        shared, self._file = self._collection, os.path.realpath(self.path)
        path = Path(self._file)
        store = (SentStore if source.has_sender else PageStore)(shared.node, self.keyspace)
        with ExitStack() as stack:
            file = self._open_file(path, stack)
            local = LocalCopy(
                self,
                file,
                store,
                shared.may_discard,
                shared.history_s,
                is_receive_only=True,
                reports=shared.reports,
            )
            stack.enter_context(closing(local.history))
            if self.schedule.record.path != self._file:
                self.schedule = CheckSchedule(path, self.keyspace, self._log)
            file.on_progress = self._on_progress
            self._resources, self._wants_gap_search = stack.pop_all(), True
        return source, local, store

    def _open_file(self, path: Path, stack: ExitStack) -> SqliteFile:
        stack.enter_context(self._collection.reserving(path, self.keyspace))
        file = stack.enter_context(opened_copy(path, may_discard=self._collection.may_discard))
        file.busy_timeout_s = limits.LOCK_WAIT_S
        return file

    def _schedule_check(self, local: LocalCopy, store: PageStore, head: FileHead | None) -> None:
        """Record the result of a check for damage that has ended, and set the time of the next."""
        if (check := self._check) is not None and (judgement := check.judgement) is not None:
            if judgement.verdict == Verdict.DAMAGED and check.size > limits.SMALL_TRANSFER_BYTES:
                self._require_slow_lane()
            self._check = None
            self.schedule.conclude(check, judgement, local)
        if head is not None and head.total == local.file.checksums.total:
            # A restarted sender inherits the last version under its own token, before it sends what has changed.
            edition = store.edition_of(head) if isinstance(store, SentStore) else None
            self.schedule.fence = edition.segment_of(head.end - 1).fence if edition else head.fence
        if local.file.is_read_only and self._check is None:
            self.schedule.plan(local.file.checksums.total)

    def _check_growth(self, local: LocalCopy, head: FileHead) -> None:
        size, file = head.pages * head.page_bytes, local.file
        if size > limits.UNCHECKED_BYTES and (growth := size - file.page_count * file.page_bytes) > 0:
            needed, directory = size + growth, file.path.parent
            if disk_usage(directory).free < needed:
                raise SpaceNeeded(
                    f"a version of {size_text(size)} needs {size_text(needed)} of free space in {directory}, "
                    "to leave room for the other copies",
                    needed,
                )
        wal_bytes = file.frames * file.page_bytes
        is_short = wal_bytes > limits.UNCHECKED_BYTES and disk_usage(file.path.parent).free < wal_bytes
        if is_short and head.total != file.checksums.total and not file.checkpoint():
            raise SpaceNeeded(
                "its WAL would fill the disk; end the read transaction that is open on it", wal_bytes
            )

    def _search_for_gap(self, store: SentStore, head: FileHead | None) -> None:
        """Search the sender's log for missing records, if that is wanted and the rate limit allows it.

        A gap counts only if it is found twice, because records may arrive out of order.
        """
        began_s = time.monotonic()
        if head != self._searched[0]:
            self._search_allowed_s = self._searched[1]
        if self._wants_gap_search and self._reach > Lane.URGENT and began_s >= self._search_allowed_s:
            found = store.gap() if self._suspected_gap else store.look_for_gap(began_s)
            self._gap = found if found == self._suspected_gap else ""
            self._suspected_gap, self._wants_gap_search = found, bool(found)
            earliest_s = began_s + max(GAP_LASTING_S, limits.REST_RATIO * (time.monotonic() - began_s))
            self._searched = head, earliest_s
            self._search_allowed_s = earliest_s + (store.audit_rest_s if self._gap else 0)

    def _judge(self, local: LocalCopy, store: PageStore, head: FileHead | None) -> tuple[Outcome, str]:
        signature, file = self.signature(), local.file
        file.refresh()  # after the signature, which otherwise could include a change that has not been seen
        is_equal = head is not None and head.is_whole and head.total == file.checksums.total
        if head is None:
            awaited = "its keyspace has no readable version" if file.has_data else ""
        elif not head.is_whole or (isinstance(store, SentStore) and store.awaits_image(head)):
            awaited = "the pages of its latest version have not all arrived; see `peernode sync status`"
        else:
            awaited = "" if is_equal else "the stored pages do not match the checksum of their version"
        problems = local.problems | {"history": local.history.problem or local.history.loss}
        texts = tuple(filter(None, (*problems.values(), self.gap_problem)))
        is_current = is_equal and not (awaited or self._suspected_gap)
        found = file.page_count, file.checksums.total, local.at_ms or None
        position = (head.fence, head.end) if head and is_equal else None
        return Outcome(*found, is_current, texts, signature=signature, position=position), awaited

    def _next_turn_s(self, now_s: float, took_s: float) -> float:
        if self.source is None:
            return math.inf
        if self._behind_since_s <= now_s:
            shortest_s, longest_s = limits.RETRY_RANGE_S
            return now_s + min(
                max(shortest_s, (now_s - self._behind_since_s) / 10, limits.REST_RATIO * took_s), longest_s
            )
        if self._slow_turns >= limits.SLOW_TURNS_NAMED:  # a quick turn ends the report
            return now_s + limits.REST_RATIO * took_s
        return min(self._audit_due_s, self._search_allowed_s if self._wants_gap_search else math.inf)

    def _on_progress(self, transfer: Transfer) -> None:
        if transfer != self.transfer:
            self.transfer, self._progress_s = transfer, time.monotonic()
        if transfer.activity == "receiving" and self.is_stopped:
            raise TransferCancelled
        if transfer.activity == self._postponable and transfer.bytes_remaining > limits.SMALL_TRANSFER_BYTES:
            self._require_slow_lane()

    def _require_slow_lane(self) -> None:
        if self._reach < Lane.SLOW:
            self._is_postponed = True
            raise TransferCancelled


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


def copy_state(local: LocalCopy, head: FileHead | None) -> str:
    if head is None or not local.file.first_page:
        return f"waiting for the first version of {local.file.path.name}"
    return f"receiving a read-only copy of {head.writer}'s database"


def leave_writable(local: LocalCopy) -> None:
    """Turn a copy that is no longer updated into an ordinary database, if that is possible."""
    with suppress(OSError, sqlite3.DatabaseError, FileTampered, PeernodeError):
        local.refresh()
        local.file.set_read_only(False)


def signature_of(path: Path) -> tuple[int, int, int] | None:
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_mtime_ns
