"""Tests of commands that are interrupted by Ctrl-C or by a closed output pipe."""

import os
import subprocess
import sys

from ...waiting import DEADLINE_S

INTERRUPTED_WHILE_IT_LOADS = """
import runpy, signal, sys

class Finder:
    def find_spec(name, path=None, target=None):
        if name == "peernode.cli.root":
            signal.raise_signal(signal.SIGINT)

sys.meta_path.insert(0, Finder)
runpy.run_module("peernode", run_name="__main__")
"""


def test_an_early_interrupt_shows_no_traceback() -> None:
    """Ctrl-C exits with 130 and no traceback, even while the CLI is still being imported."""
    done = subprocess.run(
        [sys.executable, "-P", "-c", INTERRUPTED_WHILE_IT_LOADS],
        capture_output=True,
        timeout=DEADLINE_S,
        check=False,
    )

    assert (done.returncode, done.stdout, done.stderr) == (130, b"", b"")


def test_broken_pipe_is_not_an_error() -> None:
    """A command exits silently with 0 if its output pipe is closed, as in `help --json | head -1`."""
    reader, writer = os.pipe()
    os.close(reader)
    done = subprocess.run(
        [sys.executable, "-P", "-m", "peernode", "help", "--json"],
        stdout=writer,
        stderr=subprocess.PIPE,
        timeout=DEADLINE_S,
        check=False,
    )
    os.close(writer)

    assert (done.returncode, done.stderr) == (0, b"")
