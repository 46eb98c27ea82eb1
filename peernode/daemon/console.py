"""Prints the daemon's messages for the operator who started it."""

import stat
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from shlex import quote
from typing import TextIO

from ..limits import NOT_READY_S
from ..text.terminal import one_line


def print_notice(*lines: str) -> None:
    """Print each non-empty line to standard error, prefixed with the program's name."""
    for line in lines:
        if line:
            print_line(sys.stderr, f"peernode: {one_line(line)}")


def warn_if_public(path: Path, what: str, consequence: str) -> None:
    """Print a warning if all users may read a file that holds a secret."""
    with suppress(OSError):  # an orchestrator may be replacing the file
        if path.stat().st_mode & stat.S_IROTH:
            print_notice(
                f"warning: the {what} {path} is readable by all users, and lets them {consequence}; "
                f"fix it with: chmod 600 {quote(str(path))}"
            )


@contextmanager
def notice_if_slow(text: str) -> Iterator[None]:
    """Print what the daemon is waiting for if the block takes long, even if it blocks the event loop."""
    timer = threading.Timer(NOT_READY_S, print_notice, [f"waiting: {text}"])
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


def print_line(out: TextIO, line: str) -> None:
    """Print a line, ignoring errors: a full disk or a closed pipe must not stop the daemon."""
    with suppress(OSError):
        print(line, file=out, flush=True)
