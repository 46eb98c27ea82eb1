"""Tests of client calls that are interrupted by an exception from a signal handler."""

import subprocess
import sys

import pytest

from ...soak.interrupted_calls import PROGRAMS
from ..harness.old_releases import ROOT


@pytest.mark.parametrize(
    "program",
    [
        pytest.param(name, marks=() if name in ("threads", "entries") else pytest.mark.long)
        for name in PROGRAMS
    ],
)
def test_client_stays_usable_after_a_signal(program: str) -> None:
    """An interrupted call raises only the signal handler's exception, and the client remains usable."""
    command = [sys.executable, "-m", "tests.soak.interrupted_calls", program, "--breaks", "500"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
