"""The health checks of `register`: probes of a URL or a command, and the state that follows from their results."""

import math
import os
import select
import signal
import subprocess
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from urllib.parse import SplitResult, quote

from ..child_command import POLL_S, ProcessTree, shell_exit_code
from ..resilience.health_probes import HealthCheck
from ..responses import InstanceState
from ..service_keys import REASON_CHARS_MAX
from ..system.boot_clock import boot_time_s
from ..system.service_manager import child_environment
from ..text.terminal import one_line
from ..text.url_passwords import without_passwords

FAILURES_MAX = 3
"""The number of consecutive failures that withdraw an instance. A single one may be a lost packet or a pause."""
TIMEOUT_S_MIN = 1.0
"""The shortest timeout of a check, and the longest interval until it first passes."""
PIPE_BYTES = 64 * 1024
"""The most output of a check that is read at once, and kept: the capacity of a pipe."""
SEARCHED_CHARS_MAX = 10 * REASON_CHARS_MAX
"""How much of a failure is searched for passwords, which takes quadratic time at worst."""

Probe = Callable[[float], str]
"""Checks once, within a timeout in seconds. Returns why the check failed, or an empty string if it passed."""
Verdict = tuple[InstanceState, str]
"""A state and its reason."""


class Checker:
    """Runs probes in a thread, and decides from their results whether an instance passes. All must pass.

    The verdict keeps the reason with which it began, so that a reason that varies causes no writes.
    """

    def __init__(self, probes: Sequence[Probe], interval_s: float) -> None:
        self._probes, self._interval_s = probes, interval_s
        self._timeout_s = max(interval_s, TIMEOUT_S_MIN)
        self.valid_s = self._timeout_s * (2 * len(probes) + 1)
        """How long a result counts as evidence: its own round, the next one, and a margin."""
        self._verdict: Verdict = ("starting", "the check has not passed yet")
        self._failures = 0
        self._has_passed = False
        self._checked_s = math.inf

    @property
    def verdict(self) -> Verdict:
        """The current state. It is `failing` if the checks have stopped, as after a pause of this process."""
        if boot_time_s() - self._checked_s > self.valid_s and self._verdict[0] != "failing":
            return "failing", f"no check has finished for {self.valid_s:g} s"
        return self._verdict

    @contextmanager
    def running(self, on_result: Callable[[], None]) -> Iterator[None]:
        """Check periodically during the block. A check that is in progress at its end is not waited for."""
        stopped, self._checked_s = threading.Event(), boot_time_s()
        threading.Thread(target=self._run, args=(stopped, on_result), daemon=True).start()
        try:
            yield
        finally:
            stopped.set()

    def record(self, failure: str, started_s: float) -> None:
        """Take the result of the round of probes that began at `started_s`."""
        verdict = self.verdict
        self._failures = self._failures + 1 if failure else 0
        if not failure:
            verdict, self._has_passed = ("passing", ""), True
        elif self._failures >= FAILURES_MAX and verdict[0] != "failing":
            reason = "".join(filter(str.isprintable, one_line(failure)))[:SEARCHED_CHARS_MAX]
            verdict = "failing", without_passwords(reason)[:REASON_CHARS_MAX]  # all members can read it
        self._verdict, self._checked_s = verdict, started_s

    def _run(self, stopped: threading.Event, on_result: Callable[[], None]) -> None:
        while not stopped.is_set():
            started_s = boot_time_s()
            self.record(next(filter(None, (probe(self._timeout_s) for probe in self._probes)), ""), started_s)
            on_result()
            interval_s = self._interval_s if self._has_passed else min(self._interval_s, TIMEOUT_S_MIN)
            stopped.wait(started_s + interval_s - boot_time_s())


def url_probe(url: SplitResult, host: str | None, password: bytes | None, *, is_named: bool) -> Probe:
    """Return a probe of a URL. `password` is for a user without one. With `is_named`, a failure names the URL."""
    address = url.netloc.rpartition("@")[2]
    if password is not None and lacks_password(url):
        url = url._replace(netloc=f"{url.username}:{quote(password, safe='')}@{address}")
    check = HealthCheck(url.geturl(), host=host)

    def probe(timeout_s: float) -> str:
        check.timeout_s = timeout_s
        check()
        return f"{address}{url.path}: {check.failure}" if is_named and check.failure else check.failure

    return probe


def lacks_password(url: SplitResult) -> bool:
    return url.username is not None and url.password is None


class CommandProbe:
    """A probe that passes if a shell command exits with 0.

    Its processes also carry the tag of `parent`, whose watchdog ends them if this process is killed.
    """

    def __init__(self, command: str, parent: ProcessTree) -> None:
        self._command = command
        self._tree = ProcessTree()
        self._is_closed = False
        self._environment = {**child_environment(), "PEERNODE_CHECK_MARKS": f"{parent.tag} {self._tree.tag}"}
        self._starting = threading.Lock()

    def close(self) -> None:
        """End a check that is in progress, and start no other."""
        with self._starting:
            self._is_closed = True
        self._tree.terminate(0)

    def __call__(self, timeout_s: float) -> str:
        try:
            with self._starting:
                if self._is_closed:
                    return "the checks have ended"
                process = subprocess.Popen(
                    ["/bin/sh", "-c", self._command],
                    bufsize=0,
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.STDOUT,
                    env=self._environment,
                    start_new_session=True,
                )
                self._tree.pid = process.pid
        except OSError as error:
            return f"cannot run the check: {error.strerror}"
        with process:
            line = last_line(process, boot_time_s() + timeout_s)
            if (code := process.returncode) is None:
                self._tree.terminate(0)
            self._tree.pid = None
            with suppress(ProcessLookupError, PermissionError):  # what it has left in the background
                os.killpg(process.pid, signal.SIGKILL)
        if code is None:
            return f"the check did not finish within {timeout_s:g} s"
        return f"exit code {shell_exit_code(code)}: {line}".removesuffix(": ") if code else ""


def last_line(process: subprocess.Popen[bytes], deadline_s: float) -> str:
    """Read a process's output until it exits or the deadline passes, and return the last line.

    The end of the output is not waited for, because a descendant may keep the pipe open.
    """
    assert process.stdout is not None
    os.set_blocking(process.stdout.fileno(), False)
    output, is_open = b"", True
    while process.returncode is None and boot_time_s() < deadline_s:
        if is_open:
            select.select([process.stdout], [], [], POLL_S)
        with suppress(subprocess.TimeoutExpired):
            process.wait(0 if is_open else POLL_S)
        chunk = process.stdout.read(PIPE_BYTES)  # None if the pipe is empty, and empty at its end
        output, is_open = (output + (chunk or b""))[-PIPE_BYTES:], chunk != b""
    return output.strip().rpartition(b"\n")[2].decode(errors="replace")
