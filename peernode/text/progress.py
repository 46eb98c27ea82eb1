"""Shows the progress of a long transfer as one line on a terminal, and formats byte counts.

Unlike `click.progressbar`, the bar suits a process that keeps running: it appears only for a transfer that takes a
while, its total may change, and it leaves nothing behind in the output.
"""

import os
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Self, TextIO

from .terminal import display_width, one_line, truncate

SHOW_AFTER_S = 0.5
"""A transfer that ends sooner than this shows no bar."""
REDRAW_INTERVAL_S = 0.1
BAR_COLUMNS = 20
LABEL_COLUMNS_MIN = 12
DEFAULT_COLUMNS = 80
ERASE_LINE = "\r\x1b[K"


class ProgressBar:
    """A progress bar on stderr. It writes nothing unless stderr is a terminal, and never raises an I/O error.

    One instance can show any number of transfers, one after another. Call `clear` before printing anything else.
    Used as a context manager, it clears itself on exit.
    """

    def __init__(
        self,
        label: str = "",
        *,
        quiet: bool = False,
        stream: TextIO | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.label = label
        self._stream = stream or sys.stderr
        self._clock = clock
        is_terminal = bool(self._stream) and self._stream.isatty()  # `sys.stderr` is None if it was closed
        self.is_enabled = is_terminal and not quiet and os.environ.get("TERM") != "dumb"
        self._start: tuple[float, int] | None = None
        """The time and the byte count of the current transfer's first update."""
        self._next_draw_s = 0.0
        self._is_drawn = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.finish()

    def update(self, bytes_done: int, bytes_total: int) -> None:
        """Report progress, as often as is convenient. The transfer ends when `bytes_done` reaches `bytes_total`."""
        if not self.is_enabled:
            return
        if bytes_done >= bytes_total:
            self.finish()
            return
        now_s = self._clock()
        if self._start is None:
            self._next_draw_s = now_s + SHOW_AFTER_S
        if self._start is None or bytes_done < self._start[1]:
            self._start = (now_s, bytes_done)
        if now_s >= self._next_draw_s:
            self._next_draw_s = now_s + REDRAW_INTERVAL_S
            start_s, start_bytes = self._start
            bytes_per_s = int((bytes_done - start_bytes) / max(now_s - start_s, REDRAW_INTERVAL_S))
            self._draw(bar_line(self.label, bytes_done, bytes_total, bytes_per_s, self._columns()))

    def clear(self) -> None:
        """Erase the bar, so that a message can be printed. A later update draws it again."""
        if self._is_drawn:
            self._draw("")

    def finish(self) -> None:
        """Erase the bar and end the current transfer."""
        self.clear()
        self._start = None

    def _draw(self, line: str) -> None:
        self._is_drawn = bool(line)
        if self._is_in_background():
            return
        with suppress(OSError):  # a closed terminal must not stop the transfer
            self._stream.write(ERASE_LINE + line)
            self._stream.flush()

    def _is_in_background(self) -> bool:
        """Return whether this is a background job of a shell, whose bar would erase what the user is typing."""
        try:
            return os.tcgetpgrp(self._stream.fileno()) != os.getpgrp()
        except OSError:  # not the controlling terminal, so there is no job control
            return False

    def _columns(self) -> int:
        try:
            return os.get_terminal_size(self._stream.fileno()).columns or DEFAULT_COLUMNS
        except OSError:
            return DEFAULT_COLUMNS


def bar_line(label: str, bytes_done: int, bytes_total: int, bytes_per_s: int, columns: int) -> str:
    """Return the line of a progress bar. The last column stays free, since a wrapped line cannot be erased."""
    filled = BAR_COLUMNS * bytes_done // bytes_total
    figures = progress_text(bytes_done, bytes_total - bytes_done)
    rate = f", {size_text(bytes_per_s)}/s" if bytes_per_s else ""
    detail = f"[{'#' * filled:-<{BAR_COLUMNS}}] {figures}{rate}"
    if display_width(detail) + LABEL_COLUMNS_MIN + 2 > columns:
        detail = figures
    label = truncate(one_line(label), max(columns - display_width(detail) - 2, LABEL_COLUMNS_MIN))
    return truncate(f"{label} {detail}".lstrip(), columns - 1)


def progress_text(bytes_done: int, bytes_remaining: int) -> str:
    """Format progress as in `1.0 MiB of 4.0 MiB (25 %)`. It shows 100 % only if nothing remains."""
    total = bytes_done + bytes_remaining
    percent = 100 * bytes_done // total if total else 100
    return f"{size_text(bytes_done)} of {size_text(total)} ({percent} %)"


def size_text(size: int) -> str:
    """Format a byte count in human-readable form, such as `1.5 MiB`."""
    for unit, shift in (("GiB", 30), ("MiB", 20), ("KiB", 10)):
        if size >> shift:
            return f"{size / (1 << shift):.1f} {unit}"
    return f"{size} bytes"
