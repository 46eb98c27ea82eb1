"""The daemon's structured log: one line per event on stderr, with a stable event name and fields.

For example: `2026-11-24T12:00:00.123Z info member.dead name=b why="the link closed ..."`. Stored values are never
logged. If the reader stalls (a terminal after Ctrl-S, a hung log collector), lines are dropped so that the daemon
never blocks.
"""

import json
import select
import sys
from collections import deque
from collections.abc import Callable
from datetime import UTC, datetime
from typing import NamedTuple, TextIO

from .limits import LOG_LINES_KEPT
from .text.progress import ProgressBar

LEVELS = ("debug", "info", "warning", "error")
LINE_CHARS_MAX = 4000
"""The maximum length of a log line. A writable pipe accepts 4096 bytes without blocking."""
REPEAT_MS = 10_000
"""The minimum interval between log lines for a recurring warning."""
REPEAT_SUBJECTS_MAX = 64
"""The subjects, such as services, whose repeated warnings are rate-limited separately. Others share one limit."""
KIND_LINES_MAX = 1000
"""The burst limit for log lines with the same event name and reason.

Unauthenticated connections can cause hundreds per second, and must not fill the disk.
"""
KIND_LINES_PER_S = 1
"""The sustained rate limit for log lines with the same event name and reason."""
REASON_BUDGETS = {"unsupported_version": (3, 1 / 60)}
"""Stricter (burst, lines per second) limits for refusals that recur on every dial until an operator acts."""
WARNINGS = frozenset(
    (
        "clock.jumped",
        "content.differs",
        "handover.incomplete",
        "node.isolated",
        "store.altered",
        "sync.damaged_rows",
        "sync.manifest_unsound",
    )
)
"""The events that are logged as warnings, because they need an operator's attention."""
UNQUOTED_CHARS = frozenset("abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-_.:/[]")


class LogRecord(NamedTuple):
    at_ms: int
    level: str
    event: str
    fields: dict[str, str]


class Log:
    """Writes the log. `wall_ms` returns the time, so that a simulated daemon logs simulated time."""

    def __init__(self, level: str, wall_ms: Callable[[], int], out: TextIO | None = None) -> None:
        self._min_level = LEVELS.index(level)
        self._wall_ms = wall_ms
        self._out = out or sys.stderr
        self.bar = ProgressBar(stream=self._out, quiet=self._min_level > LEVELS.index("info"))
        """A progress bar below the last line. Each new line erases it first."""
        self.recent: deque[LogRecord] = deque(maxlen=LOG_LINES_KEPT)
        """The most recent log records, including those that were not printed because the output was blocked."""
        self.written, self.started_ms = 0, wall_ms()
        self._dropped = 0
        self._repeated: dict[tuple[str, str], tuple[int, int]] = {}
        """For each recurring warning and subject: when it was last logged, and how often it was suppressed since."""
        self._budgets: dict[str, tuple[int, float, int]] = {}
        """A token bucket per event name and reason: (time of the last event, tokens left, lines suppressed)."""

    def event(self, name: str, **fields: str) -> None:
        """Log an event, rate-limited by name and reason.

        After suppressed lines, the next line reports the number of occurrences in the field `times`.
        """
        now_ms, kind = self._wall_ms(), f"{name} {fields.get('reason')}"
        lines_max, per_s = REASON_BUDGETS.get(fields.get("reason", ""), (KIND_LINES_MAX, KIND_LINES_PER_S))
        last_ms, tokens, suppressed = self._budgets.get(kind, (now_ms, lines_max, 0))
        tokens = min(lines_max, tokens + max(0, now_ms - last_ms) / 1000 * per_s)
        if tokens < 1:
            self._budgets[kind] = (now_ms, tokens, suppressed + 1)
            return
        self._budgets[kind] = (now_ms, tokens - 1, 0)
        self._write(
            "warning" if name in WARNINGS else "info",
            name,
            fields | ({"times": str(suppressed + 1)} if suppressed else {}),
        )

    def warning(self, name: str, **fields: str) -> None:
        self._write("warning", name, fields)

    def repeated(self, name: str, subject: str = "", /, **fields: str) -> None:
        """Log a frequent warning at most once per `REPEAT_MS` and `subject`, with its occurrences in `times`."""
        now_ms, kind = self._wall_ms(), (name, subject)
        if subject and kind not in self._repeated and len(self._repeated) >= REPEAT_SUBJECTS_MAX:
            oldest = min(self._repeated, key=self._repeated.__getitem__)
            if abs(now_ms - self._repeated[oldest][0]) < REPEAT_MS:
                kind = (name, "")
            else:
                del self._repeated[oldest]
        logged_ms, suppressed = self._repeated.get(kind, (now_ms - REPEAT_MS, 0))
        if abs(now_ms - logged_ms) < REPEAT_MS:
            self._repeated[kind] = (logged_ms, suppressed + 1)
            return
        self._repeated[kind] = (now_ms, 0)
        self.warning(name, **fields, **({"times": str(suppressed + 1)} if suppressed else {}))

    def audit(self, name: str, **fields: str) -> None:
        """Log an event of the audit log, at any log level. The caller limits the rate."""
        self._record("info", name, fields)

    def debug(self, name: str, **fields: str) -> None:
        self._write("debug", name, fields)

    def show_progress(self, bytes_done: int, bytes_total: int) -> None:
        """Update the progress bar, unless the terminal is stopped and would block the daemon."""
        if _is_writable(self._out):
            self.bar.update(bytes_done, bytes_total)

    def _write(self, level: str, name: str, fields: dict[str, str]) -> None:
        if LEVELS.index(level) >= self._min_level:
            self._record(level, name, fields)

    def _record(self, level: str, name: str, fields: dict[str, str]) -> None:
        chars_max = LINE_CHARS_MAX // (len(fields) or 1)
        line = LogRecord(
            self._wall_ms(), level, name, {field: text[:chars_max] for field, text in fields.items()}
        )
        self.recent.append(line)
        self.written += 1
        if not _is_writable(self._out):
            self._dropped += 1
            return
        if self._dropped:
            dropped, self._dropped = self._dropped, 0
            self._print(format_line(line.at_ms, "warning", "log.lost", {"lines": str(dropped)}))
        self._print(format_line(line.at_ms, level, name, fields))

    def _print(self, line: str) -> None:
        self.bar.clear()
        try:
            print(line[:LINE_CHARS_MAX], file=self._out, flush=True)
        except BrokenPipeError, OSError:
            pass  # a closed log is no reason to stop serving


def format_line(at_ms: int, level: str, event: str, fields: dict[str, str]) -> str:
    when = datetime.fromtimestamp(at_ms / 1000, UTC).isoformat(timespec="milliseconds")
    return f"{when.removesuffix('+00:00')}Z {format_event(level, event, fields)}"


def format_event(level: str, event: str, fields: dict[str, str]) -> str:
    text = " ".join(f"{field}={_quoted(value)}" for field, value in fields.items())
    return f"{level} {event} {text}".rstrip()


def _is_writable(out: TextIO) -> bool:
    """Return whether a line can be written to `out` without blocking."""
    poller = select.poll()
    try:
        poller.register(out, select.POLLOUT)
    except OSError, ValueError:  # an in-memory stream
        return True
    return bool(poller.poll(0))


def _quoted(value: str) -> str:
    return (
        value
        if value and set(value) <= UNQUOTED_CHARS
        else json.dumps(value, ensure_ascii=True).replace("\x7f", r"\u007f")
    )
