"""Tests the progress bar of long transfers."""

import io
import os
from itertools import count

import pytest

from peernode.text.progress import ERASE_LINE, ProgressBar, bar_line, progress_text
from peernode.text.terminal import display_width

MIB = 1 << 20


@pytest.fixture(autouse=True)
def capable_terminal(monkeypatch):
    monkeypatch.setenv("TERM", "xterm")


def shown_on_terminal(step_s, **options):
    """Return what a terminal receives during a transfer of 4 MiB, in which each MiB takes `step_s`."""
    master, slave = os.openpty()
    with os.fdopen(master, "rb") as screen, os.fdopen(slave, "w") as stream:
        bar = ProgressBar("video.mp4", stream=stream, clock=count(step=step_s).__next__, **options)
        for done in range(5):
            bar.update(done * MIB, 4 * MIB)
        print(file=stream, flush=True)
        return screen.readline().decode().removesuffix("\r\n")


def test_long_transfer_is_drawn_and_erased():
    """The bar shows the amount and the rate, and leaves an empty line when the transfer ends."""
    lines = shown_on_terminal(step_s=1).split(ERASE_LINE)
    assert lines[1] == "video.mp4 [#####---------------] 1.0 MiB of 4.0 MiB (25 %), 1.0 MiB/s"
    assert lines[-1] == ""


def test_no_bar_where_it_is_unwanted():
    """Nothing is written for a short transfer, in quiet mode, or to a file."""
    assert shown_on_terminal(step_s=0.01) == shown_on_terminal(step_s=1, quiet=True) == ""
    with ProgressBar(stream=(file := io.StringIO()), clock=count().__next__) as bar:
        bar.update(0, 2)
        bar.update(1, 2)
    assert file.getvalue() == ""


@pytest.mark.parametrize("columns", [10, 40, 80, 200])
def test_line_never_wraps(columns):
    """A long label with wide and control characters is escaped, and shortened to fit."""
    line = bar_line("\x1b\n" + "写真" * 100, MIB, 4096 * MIB, 100 * MIB, columns)
    assert line.isprintable()
    assert display_width(line) < columns


def test_percentage_is_rounded_down():
    """A transfer that lacks one byte is not shown as complete."""
    assert progress_text(MIB, 1).endswith("(99 %)")
