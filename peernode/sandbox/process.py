"""Manages processes that outlive the command that started them, and guards against pid reuse.

A process is identified by its pid and start time. To send a signal, a Linux pidfd is opened first and the identity
is checked afterwards, so the signal cannot reach a different process.
"""

import errno
import os
import signal
import subprocess
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from ..system import daemon_registry
from ..system.boot_clock import monotonic_s
from ..system.descriptors import open_fd

POLL_S = 0.01
INTERRUPTS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
"""The signals that can interrupt a `peernode cluster` command."""


@dataclass(frozen=True, slots=True)
class DetachedProcess:
    """A process, identified by its pid and its start time from `daemon_registry.process_started`."""

    pid: int
    started: str

    @property
    def is_alive(self) -> bool:
        return daemon_registry.process_started(self.pid) == self.started

    @property
    def is_paused(self) -> bool:
        """Whether the process is stopped, as by SIGSTOP. Always False on systems without /proc."""
        try:
            stat = Path(f"/proc/{self.pid}/stat").read_text()
        except OSError:
            return False
        return self.is_alive and stat.rpartition(")")[2].split()[0] in "Tt"

    def send(self, signum: signal.Signals) -> bool:
        """Send a signal. Returns False when the process has ended."""
        try:
            with _open_pidfd(self.pid) as pidfd:
                if not self.is_alive:
                    return False
                if pidfd is not None:
                    signal.pidfd_send_signal(pidfd, signum)
                else:
                    os.kill(self.pid, signum)
                return True
        except ProcessLookupError:
            return False


@contextmanager
def _open_pidfd(pid: int) -> Iterator[int | None]:
    """Yield a pidfd for the process that currently has `pid`, or None if pidfds are unavailable."""
    try:
        pidfd = os.pidfd_open(pid) if hasattr(os, "pidfd_open") else None
    except OSError as error:
        # Older container runtimes forbid unknown system calls.
        if error.errno not in (errno.ENOSYS, errno.EPERM):
            raise
        pidfd = None
    try:
        yield pidfd
    finally:
        if pidfd is not None:
            os.close(pidfd)


@contextmanager
def defer_signals() -> Iterator[None]:
    """Defer termination signals during the block, so that a new process is always recorded.

    This swaps the handlers, because the child would inherit a signal mask. It does nothing outside the main thread,
    which is the only one that signals interrupt.
    """
    received: list[int] = []
    is_main = threading.current_thread() is threading.main_thread()
    handled = [
        signals
        for signals in INTERRUPTS
        if is_main and signal.getsignal(signals) not in (signal.SIG_IGN, None)
    ]
    previous_handlers = {
        signals: signal.signal(signals, lambda signum, _: received.append(signum)) for signals in handled
    }
    try:
        yield
    finally:
        for handled_signal, handler in previous_handlers.items():
            signal.signal(handled_signal, handler)
        for signum in received:
            signal.raise_signal(signum)


_started: list[subprocess.Popen[bytes]] = []
"""References to all started children. A `Popen` object warns if it is garbage-collected while its process runs."""


def spawn(command: list[str], environment: dict[str, str], log: Path) -> DetachedProcess:
    """Start a process in a session of its own, without a terminal. Its output is appended to `log`.

    posix_spawn would not do everywhere: whether it can make a session depends on the libc that Python was built with.
    """
    with open_fd(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND) as output:
        child = subprocess.Popen(
            command,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    _started.append(child)
    return DetachedProcess(child.pid, daemon_registry.process_started(child.pid) or "ended")


def terminate(processes: Iterable[DetachedProcess], timeout_s: float) -> list[DetachedProcess]:
    """Send SIGTERM to the processes, resuming any that are paused, then SIGKILL after `timeout_s`.

    Returns the processes that are still alive.
    """
    remaining = [process for process in processes if process.send(signal.SIGTERM)]
    for process in remaining:
        process.send(signal.SIGCONT)
    for process in await_exit(remaining, timeout_s):
        process.send(signal.SIGKILL)
    return await_exit(remaining, timeout_s)


def await_exit(processes: Iterable[DetachedProcess], timeout_s: float) -> list[DetachedProcess]:
    """Wait up to `timeout_s` for the processes to exit. Return those that are still alive."""
    until_s = monotonic_s() + timeout_s
    remaining = list(processes)
    pause_s = POLL_S / 10  # a killed process ends within milliseconds
    while remaining and monotonic_s() < until_s:
        for process in [process for process in remaining if not process.is_alive]:
            remaining.remove(process)
            _reap(process.pid)
        if remaining:
            time.sleep(pause_s)
            pause_s = min(POLL_S, pause_s * 1.2)
    return remaining


def _reap(pid: int) -> None:
    """Collect a child's exit status, so that it does not remain a zombie. Does nothing for a non-child."""
    with suppress(ChildProcessError):
        os.waitpid(pid, os.WNOHANG)
