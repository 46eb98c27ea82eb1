"""The daemon's log: one line an event on stderr, with a stable name and fields, for people and for grep.

`2026-11-24T12:00:00.123Z info member.dead name=b why="the link closed ..."`. Values of keys are never logged.
A reader that stands still (a terminal after ^S, a collector that hangs) loses lines, and the daemon goes on.
"""

from __future__ import annotations

import json
import select
import sys
from collections import deque
from collections.abc import Callable
from datetime import UTC, datetime
from typing import NamedTuple, TextIO

from .limits import LOG_LINES_KEPT

LEVELS = ("debug", "info", "warning", "error")
LINE_CHARS_MAX = 4000
"""The longest line: a pipe that is ready takes 4096 bytes at once."""
REPEAT_MS = 10_000
"""A warning that goes on is repeated at most this often."""
KIND_LINES_MAX = 1000
"""Lines of one kind that may come at once. Strangers can cause hundreds a second, and must not fill the disk."""
KIND_LINES_PER_S = 1
"""How many of them may follow in the long run."""
REASON_BUDGETS = {"unsupported_version": (3, 1 / 60)}
"""The same two limits for reasons that persist until an operator acts, while the refused peer keeps dialling."""
WARNINGS = frozenset(
    (
        "clock.jumped",
        "content.differs",
        "handover.incomplete",
        "node.isolated",
        "store.altered",
        "sync.damaged_rows",
    )
)
"""Events at which somebody should look."""
PLAIN = frozenset("abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-_.:/[]")


class Line(NamedTuple):
    at_ms: int
    level: str
    event: str
    fields: dict[str, str]


class Log:
    """Writes the log. `wall_ms` returns the time, so that a simulated daemon logs simulated time."""

    def __init__(self, level: str, wall_ms: Callable[[], int], out: TextIO | None = None) -> None:
        self._least, self._wall_ms, self._out = LEVELS.index(level), wall_ms, out or sys.stderr
        self.kept: deque[Line] = deque(maxlen=LOG_LINES_KEPT)
        """The last ones, also those that its reader had no room for."""
        self.written, self.began_ms = 0, wall_ms()
        self._lost = 0
        self._repeated: dict[str, tuple[int, int]] = {}
        """For each repeated warning: when it was logged last, and how often it has happened since."""
        self._budgets: dict[str, tuple[int, float, int]] = {}
        """For each kind of event: when it came last, how many lines it had left, and how many it lacked since."""

    def event(self, name: str, **fields: str) -> None:
        """Log an event. Of a flood of one kind only some lines are written, which tell how many `times` it came."""
        now_ms, kind = self._wall_ms(), f"{name} {fields.get('reason')}"
        lines_max, per_s = REASON_BUDGETS.get(fields.get("reason", ""), (KIND_LINES_MAX, KIND_LINES_PER_S))
        last_ms, left, lacked = self._budgets.get(kind, (now_ms, lines_max, 0))
        left = min(lines_max, left + max(0, now_ms - last_ms) / 1000 * per_s)
        if left < 1:
            self._budgets[kind] = (now_ms, left, lacked + 1)
            return
        self._budgets[kind] = (now_ms, left - 1, 0)
        self._write(
            "warning" if name in WARNINGS else "info",
            name,
            fields | ({"times": str(lacked + 1)} if lacked else {}),
        )

    def warning(self, name: str, **fields: str) -> None:
        self._write("warning", name, fields)

    def repeated(self, name: str, **fields: str) -> None:
        """Log a warning that may come many times a second: the first at once, later ones as a number now and then."""
        now_ms = self._wall_ms()
        told_ms, since = self._repeated.get(name, (now_ms - REPEAT_MS, 0))
        if abs(now_ms - told_ms) < REPEAT_MS:
            self._repeated[name] = (told_ms, since + 1)
            return
        self._repeated[name] = (now_ms, 0)
        self.warning(name, **fields, **({"times": str(since + 1)} if since else {}))

    def debug(self, name: str, **fields: str) -> None:
        self._write("debug", name, fields)

    def _write(self, level: str, name: str, fields: dict[str, str]) -> None:
        if LEVELS.index(level) < self._least:
            return
        chars_max = LINE_CHARS_MAX // (len(fields) or 1)
        line = Line(self._wall_ms(), level, name, {it: text[:chars_max] for it, text in fields.items()})
        self.kept.append(line)
        self.written += 1
        if not _has_room(self._out):
            self._lost += 1
            return
        if self._lost:
            lost, self._lost = self._lost, 0
            self._print(line_of(line.at_ms, "warning", "log.lost", {"lines": str(lost)}))
        self._print(line_of(line.at_ms, level, name, fields))

    def _print(self, line: str) -> None:
        try:
            print(line[:LINE_CHARS_MAX], file=self._out, flush=True)
        except (BrokenPipeError, OSError):
            pass  # nobody reads the log any more: no reason to stop serving


def line_of(at_ms: int, level: str, event: str, fields: dict[str, str]) -> str:
    when = datetime.fromtimestamp(at_ms / 1000, UTC).isoformat(timespec="milliseconds")
    text = " ".join(f"{field}={_quoted(value)}" for field, value in fields.items())
    return f"{when.removesuffix('+00:00')}Z {level} {event} {text}".rstrip()


def _has_room(out: TextIO) -> bool:
    """Whether a line can be written without waiting."""
    poller = select.poll()
    try:
        poller.register(out, select.POLLOUT)
    except (OSError, ValueError):  # it is in memory
        return True
    return bool(poller.poll(0))


def _quoted(value: str) -> str:
    return (
        value
        if value and set(value) <= PLAIN
        else json.dumps(value, ensure_ascii=True).replace("\x7f", r"\u007f")
    )
