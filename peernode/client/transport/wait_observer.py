"""Lets a program that has a user, such as the CLI, learn that the blocking client is waiting for the daemon."""

from collections.abc import Callable
from contextvars import ContextVar
from pathlib import Path
from typing import Protocol

from ...system.boot_clock import boot_time_s

REPORT_INTERVAL_S = 0.25
OBSERVER_S_MAX = 1.0
"""How long an observer may take. It is not called this close to a deadline, so it cannot delay a timeout."""


class WaitObserver(Protocol):
    def on_waiting(self, path: Path, method: str, waited_s: float) -> None:
        """Called repeatedly while a request has had no response, or a transfer no progress, for `waited_s`."""

    def on_interrupted(self, method: str) -> None:
        """Called when Ctrl-C ends the wait for a response."""


OBSERVER: ContextVar[WaitObserver | None] = ContextVar("wait_observer", default=None)
"""The observer of the current thread's requests."""


def report_wait(path: Path, method: str, waited_s: float) -> None:
    """Report a wait that consists of many short attempts."""
    if (observer := OBSERVER.get()) is not None:
        observer.on_waiting(path, method, waited_s)


def wait_observed(
    observer: WaitObserver, path: Path, method: str, wait: Callable[[float], bool], timeout_s: float
) -> bool:
    """Call `wait` with short timeouts until it returns True. Return False if `timeout_s` passes first."""
    started_s, remaining_s = boot_time_s(), timeout_s
    try:
        while remaining_s > REPORT_INTERVAL_S + OBSERVER_S_MAX:
            if wait(REPORT_INTERVAL_S):
                return True
            observer.on_waiting(path, method, boot_time_s() - started_s)
            remaining_s = started_s + timeout_s - boot_time_s()
        return wait(max(0.0, remaining_s))
    except KeyboardInterrupt:
        observer.on_interrupted(method)
        raise
