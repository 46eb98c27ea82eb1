"""Helpers for the compatibility programs.

Each program writes to the first node, reads from the second, and continues after the first is killed. It is run as:

    program FIRST_PORT SECOND_PORT DATABASE
"""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[4]))

from tests.waiting import wait_until

__all__ = ["FIRST", "SECOND", "await_kill", "eventually", "url"]

FIRST, SECOND, DATABASE = map(int, sys.argv[1:4])


def url(port: int) -> str:
    return f"redis://127.0.0.1:{port}/{DATABASE}"


def eventually(condition: object) -> None:
    """Wait until `condition()` is true, typically because a write has replicated."""
    assert callable(condition)
    wait_until(condition)


def await_kill() -> None:
    """Signal to the test that this program is ready, and block until the first node has been killed."""
    print("ready", flush=True)
    assert sys.stdin.readline(), "the test has ended"
