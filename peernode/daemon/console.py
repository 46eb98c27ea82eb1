"""Prints the daemon's messages for the operator who started it."""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TextIO

from ..limits import NOT_READY_S
from ..text.terminal import one_line


def print_notice(*lines: str) -> None:
    """Print each non-empty line to standard error, prefixed with the program's name."""
    for line in lines:
        if line:
            print_line(sys.stderr, f"peernode: {one_line(line)}")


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
