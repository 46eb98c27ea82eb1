"""Timestamps for the log lines of long-running commands, in local time with its offset.

Stdout, the output of a child process, and the error with which a command exits get no timestamp.
"""

import time
from dataclasses import dataclass

from ..text.point_in_time import format_time
from ..text.progress import ProgressBar
from .global_options import Context
from .output import Output


@dataclass(frozen=True)
class TimestampedOutput(Output):
    """Starts each message on stderr with the current time, after erasing `bar`."""

    bar: ProgressBar | None = None

    def notice(self, text: str) -> None:
        if self.bar is not None:
            self.bar.clear()
        super().notice(timestamped(text))


def timestamped(text: str) -> str:
    return f"{format_time(time.time_ns() // 1_000_000)} {text}"


def with_timestamps(context: Context, bar: ProgressBar | None = None) -> Context:
    """Return a context whose messages have timestamps. A note that is printed later keeps its original time."""
    plain = context.output
    output = context.waits.output = TimestampedOutput(plain.form, plain.quiet, plain.is_default, bar)
    return context._replace(output=output, note=lambda text: context.note(timestamped(text)))
