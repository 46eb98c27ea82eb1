"""What all these programs do: write by one node, read by another, and go on when the first one was killed.

program FIRST_PORT SECOND_PORT DATABASE
"""

from __future__ import annotations

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[4]))

from tests.waiting import wait_until

__all__ = ["FIRST", "SECOND", "await_kill", "soon", "url"]

FIRST, SECOND, DATABASE = map(int, sys.argv[1:4])


def url(port: int) -> str:
    return f"redis://127.0.0.1:{port}/{DATABASE}"


def soon(condition: object) -> None:
    """Wait until what was written by one node is read by the other."""
    assert callable(condition)
    wait_until(condition)


def await_kill() -> None:
    """From here on the first node is dead."""
    print("ready", flush=True)
    assert sys.stdin.readline(), "the test has ended"
