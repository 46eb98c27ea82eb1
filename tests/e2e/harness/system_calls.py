"""Traces a daemon with strace, and parses the trace into system calls with start and end positions."""

import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import NamedTuple

import pytest

from .daemons import Daemon

LINE = re.compile(r"(?P<thread>\d+) +(?:<\.\.\. (?P<resumed>\w+) resumed>|(?P<name>\w+)\()(?P<rest>.*)")
UNFINISHED = " <unfinished ...>"

SYNC_MS = 5
SLOW_DISK = (
    *("strace", "-D", "-f", "--seccomp-bpf", "-qq", "-o", "/dev/null", "-e", "trace=fdatasync,fsync"),
    *("-e", f"inject=fdatasync,fsync:delay_exit={SYNC_MS * 1000}"),
)
"""The prefix of a command whose syncs are to be slow. With `-D`, the started process is the command itself."""


class Call(NamedTuple):
    """One system call. `began` and `ended` are the line numbers of its start and end in the trace."""

    name: str
    text: str
    began: int
    ended: int


@contextmanager
def traced(daemon: Daemon, calls: str, prefix: tuple[str, ...] = ()) -> Iterator[Path]:
    """Run `daemon` under strace during the block, then kill it. Yield the path of the trace file."""
    if shutil.which("strace") is None:
        pytest.skip("strace is not installed")
    trace = daemon.home / f"{daemon.name}.trace"
    options = ("-f", "-y", "-s", "8192", "-e", f"trace={calls}", "-o", str(trace))
    try:
        daemon.start(prefix=("strace", *options, *prefix))
        yield trace
    finally:
        for child in Path(f"/proc/{daemon.pid}/task/{daemon.pid}/children").read_text().split():
            os.kill(int(child), signal.SIGKILL)
        daemon.wait()


@cache
def sqlite_sync_call() -> str:
    """The system call with which this build of SQLite syncs files: `fdatasync` or `fsync`."""
    program = "import sqlite3, sys; sqlite3.connect(sys.argv[1]).execute('CREATE TABLE t (a)')"
    with tempfile.TemporaryDirectory() as directory:
        trace = Path(directory) / "trace"
        strace = ("strace", "-f", "-e", "trace=fsync,fdatasync", "-o", str(trace))
        subprocess.run([*strace, sys.executable, "-I", "-S", "-c", program, f"{directory}/probe"], check=True)
        (name,) = {call.name for call in read_calls(trace)}
    return name


def read_calls(trace: Path) -> list[Call]:
    """Return the system calls of all threads in a trace, in order of completion."""
    calls: list[Call] = []
    open_calls: dict[str, tuple[str, int]] = {}
    for number, line in enumerate(trace.read_text().splitlines()):
        match = LINE.match(line)
        if match is None:
            continue  # a signal, or an exit
        thread, text = match["thread"], match["rest"]
        if match["resumed"]:
            before, began = open_calls.pop(thread)
            calls.append(Call(match["resumed"], before + text, began, number))
        elif text.endswith(UNFINISHED):
            open_calls[thread] = (text.removesuffix(UNFINISHED), number)
        else:
            calls.append(Call(match["name"], text, number, number))
    return calls
