"""Finds damage that a sender's file has passed on to its copy, and remembers the last state that had none.

A copy that has changed is checked once a day, and at the first version with a new fencing token. Each start of its
sender takes one, and a crash or a power cut precedes most damage. The check reads a snapshot through a connection of
its own, so the copy is updated meanwhile.
"""

import json
import math
import shlex
import sqlite3
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

from ....limits import COPY_CHECK_INTERVAL_S
from ....system.atomic_files import replace_file
from ....system.daemon_registry import make_directories
from ...sqlite_damage import Judgement, Verdict, judge, open_for_check
from ..shared.database import SqliteFile
from .history.segments import history_path
from .standby import LocalCopy

RECORD_SUFFIX = ".check"
REPEAT_RATIO, RESTART_PAUSE_S_MAX = 100, 30.0
"""The pause between two checks of one copy as a multiple of their duration, and its limit after a sender's start.

A damaged copy is checked whenever it has changed, and a sender may start again and again.
"""


class CheckRecord(NamedTuple):
    """The last check of the copy at `path`, which is stored beside its history.

    At `at_s` on the wall clock, the copy had the checksum `total`, sent under the fencing token `fence`.
    `passed_total` is the checksum of the last state without damage. While the copy `is_damaged`, `passed_ms` is when
    that state arrived, unless the history lacks it.
    """

    path: str
    keyspace: str
    at_s: float = 0.0
    total: int | None = None
    fence: int = 0
    is_damaged: bool = False
    passed_total: int | None = None
    passed_ms: int | None = None


def read_record(location: Path) -> CheckRecord | None:
    with suppress(OSError, ValueError, TypeError):
        return CheckRecord(**json.loads(location.read_bytes()))
    return None


def recovery_command(path: str, arrived_ms: int) -> str:
    """Return the command that recovers the state which the copy at `path` reached at `arrived_ms`."""
    return f"peernode sql recover {shlex.quote(path)} --arrived --before {arrived_ms + 1} --to sound.db"


class Check:
    """One check of the state that `file` has now. The constructor raises sqlite3.Error."""

    def __init__(self, file: SqliteFile, fence: int) -> None:
        self.checksums = file.checksums
        self.total = file.checksums.total
        self.fence = fence
        self.size, self.took_s = file.page_count * file.page_bytes, 0.0
        self.judgement: Judgement | None = None
        self._cancelled, self._ended = threading.Event(), threading.Event()
        self._connection = open_for_check(file.path)
        try:
            self._connection.executescript("BEGIN; PRAGMA schema_version")
        except sqlite3.Error:
            self._connection.close()
            raise

    def run(self) -> None:
        """Set `judgement`. This may be called in another thread, while the file is updated."""
        began_s = time.monotonic()
        try:
            with closing(self._connection):
                judgement = judge(self._connection, self.size, self._cancelled.is_set)
            self.took_s, self.judgement = time.monotonic() - began_s, judgement
        finally:
            self._ended.set()

    def cancel(self) -> None:
        """Return once `run` has ended early. That must precede closing the file, which drops the check's locks."""
        self._cancelled.set()
        with suppress(sqlite3.ProgrammingError):  # it has ended
            self._connection.interrupt()
        self._ended.wait()


class CheckSchedule:
    """Decides when the copy of `keyspace` at the resolved `path` is checked, and keeps the result across restarts."""

    def __init__(self, path: Path, keyspace: str, log: Callable[[str], None]) -> None:
        self._path, self._log = path, log
        self._location = history_path(path).with_suffix(RECORD_SUFFIX)
        self.record = (read_record(self._location) or CheckRecord(str(path), ""))._replace(keyspace=keyspace)
        self.due_s, self.fence = math.inf, 0
        """The monotonic time of the next check, and the fencing token under which the copy's state was sent."""
        self._ended_s, self._pause_s = -math.inf, 0.0

    @property
    def problem(self) -> str:
        if not (record := self.record).is_damaged:
            return ""
        remedy = "no state of its history has passed a check; see `peernode sql history`"
        if record.passed_ms is not None:
            remedy = f"for the last sound state, run: {recovery_command(record.path, record.passed_ms)}"
        return f"{self._path.name} is damaged, as is the file that was sent; repair or replace that; {remedy}"

    @property
    def is_urgent(self) -> bool:
        """Whether the copy was checked before, and its sender has started since."""
        return self.record.total is not None and self.record.fence != self.fence

    def plan(self, total: int) -> None:
        """Set `due_s` for a copy that has the checksum `total`."""
        age_s = time.time() - self.record.at_s
        if total == self.record.total:
            self.due_s = math.inf
        elif self.is_urgent:
            self.due_s = self._ended_s + min(self._pause_s, RESTART_PAUSE_S_MAX)
        elif self.record.is_damaged or age_s < 0:
            self.due_s = self._ended_s + self._pause_s
        else:
            self.due_s = time.monotonic() + COPY_CHECK_INTERVAL_S - age_s

    def conclude(self, check: Check, judgement: Judgement, local: LocalCopy) -> None:
        """Record the result of a check, and pin or release the last sound state. Raises FileTampered."""
        self._ended_s, self._pause_s = time.monotonic(), REPEAT_RATIO * check.took_s
        if check.checksums is not local.file.checksums:  # the file was replaced meanwhile
            return
        record = self.record._replace(at_s=time.time(), total=check.total, fence=check.fence)
        if judgement.verdict == Verdict.DAMAGED:
            if not record.is_damaged:
                local.file.audit(local.file.page_count)  # damage on this disk is repaired from the cluster
                self._log(f"SQLite reports for {self._path.name}: {judgement.reason!r:.200}")
            record = record._replace(is_damaged=True, passed_ms=local.history.pin_sound(record.passed_total))
        elif judgement.is_finished:
            record = record._replace(is_damaged=False, passed_total=check.total, passed_ms=None)
            local.history.release_sound()
        if judgement.verdict == Verdict.UNCHECKED:
            self._log(f"{self._path.name} cannot be fully checked for damage: {judgement.reason!r:.200}")
        earlier, self.record = self.problem, record
        if self.problem != earlier:
            self._log(self.problem or f"{self._path.name} is no longer damaged")
        with suppress(OSError):  # the next start repeats the check
            make_directories(self._location.parent)
            with replace_file(self._location, Path(f"{self._location}.new")) as file:
                file.write(json.dumps(record._asdict()).encode())
