"""Runs the user's reload command once changes from other machines have stopped arriving.

A scheduled reload is persisted, so it survives a restart of the bridge.
"""

import math
import os
import subprocess
import time

from ....child_command import GRACE_S, ProcessTree
from ...main_loop import Bridge
from ...versions import ItemVersion
from ..ignore.rules import IGNORE_FILE
from ..state_db import StateDb
from .loops import ReloadLoopDetector

RELOAD_DEBOUNCE_S = 0.4
RELOAD_DELAY_S_MAX = 10.0
"""The reload command runs after this delay even if changes keep arriving."""
RETRY_DELAY_S = 5.0
"""The delay before a failed reload command is retried."""
SLOW_S = 60.0
"""A reload command that runs longer than this is reported as a problem."""
POLL_S = 0.1


class Reloader:
    """Runs the reload command, one instance at a time. If files arrive meanwhile, it runs once more."""

    def __init__(self, command: list[str], state_db: StateDb, bridge: Bridge) -> None:
        self._command = command
        self._state_db = state_db
        self._bridge = bridge
        self._process_tree, self._loop_detector = ProcessTree(), ReloadLoopDetector(bridge)
        self._child: subprocess.Popen[bytes] | None = None
        self._due_s = self._latest_s = math.inf
        self._started_s = -math.inf
        self._has_failed = False
        if state_db.meta.get("is_due"):
            self.schedule()

    def schedule(self) -> None:
        """Schedule the reload command, because files are about to be written or have been written."""
        if self._command:
            self._state_db.set_meta("is_due", True)
            self._due_s = time.monotonic() + RELOAD_DEBOUNCE_S
            self._latest_s = min(self._latest_s, time.monotonic() + RELOAD_DELAY_S_MAX)

    def observe(self, path: bytes, before: ItemVersion | None) -> None:
        """Report a merged path to the reload-loop detector if its version is no longer `before`."""
        after = self._state_db.get(path).version
        if self._command and after and (before is None or before.change != after.change):
            self._loop_detector.observe(path, after)
            if path.endswith(IGNORE_FILE) and self._due_s < math.inf:  # this may have ended a reload loop
                self._loop_detector.reset()
                self.schedule()

    def step(self, *, is_idle: bool) -> float:
        """Start or reap the reload command. Return the monotonic time at which to call this again."""
        self._loop_detector.publish()
        now_s = time.monotonic()
        if self._child is not None:
            if (code := self._child.poll()) is None:
                if now_s > self._started_s + SLOW_S:
                    text = f"has been running for more than {SLOW_S:g} s, and later changes wait for it"
                    self._bridge.warn(
                        "command", f"{self._command[0]} {text}; end process {self._child.pid} if it hangs"
                    )
                return now_s + POLL_S
            self._finish(code, now_s)
        if now_s < min(self._due_s if is_idle else math.inf, self._latest_s):
            return max(self._due_s, now_s + POLL_S)
        if (start_s := self._earliest_start_s()) > now_s:
            self._due_s, self._latest_s = start_s, math.inf
            return start_s
        self._due_s = self._latest_s = math.inf
        self._process_tree, self._started_s = ProcessTree(), now_s
        self._loop_detector.begin_run()
        self._bridge.warn("feedback", "")
        self._child = self._process_tree.start(self._command, {}, stdin=subprocess.DEVNULL)
        return now_s + POLL_S

    def close(self) -> None:
        if self._child is not None:
            self._process_tree.terminate(GRACE_S)

    def _finish(self, code: int, now_s: float) -> None:
        self._child = self._process_tree.pid = None
        self._loop_detector.end_run()
        problem = ""
        if code:
            self._bridge.log(
                f"{self._command[0]} failed with exit code {code}; retrying in {RETRY_DELAY_S:g} s"
            )
            self._due_s = min(self._due_s, now_s + RETRY_DELAY_S)
            if self._has_failed:
                problem = f"{self._command[0]} keeps failing with exit code {code}; see its output in the log"
        self._bridge.warn("command", problem)
        self._has_failed = bool(code)
        self._state_db.set_meta("is_due", self._due_s < math.inf)

    def _earliest_start_s(self) -> float:
        """Return the earliest start time of the pending reload. Warn if a reload loop is delaying it."""
        if self._has_failed or not (delay_s := self._loop_detector.delay_s()):
            return -math.inf
        if time.monotonic() >= self._started_s + delay_s:
            return -math.inf
        paths = ", ".join(map(os.fsdecode, sorted(self._loop_detector.outputs)[:3]))
        self._bridge.warn(
            "feedback",
            f"{self._command[0]} writes into the directory ({paths}), so the machines keep reloading each other; "
            f"a reload for such files now waits {delay_s:g} s. List them in {os.fsdecode(IGNORE_FILE)}, "
            "or write them elsewhere",
        )
        return self._started_s + delay_s
