"""Runs the command behind `--` when changes from elsewhere have ceased. That it is due outlasts the bridge."""

from __future__ import annotations

import math
import subprocess
import time
from collections.abc import Callable

from ..children import GRACE_S, Offspring
from .memory import Memory

SETTLE_S = 0.4
BURST_S_MAX = 10.0
"""Where changes never cease it runs after so long all the same."""
AGAIN_S = 5.0
"""After so long it runs again when it has failed."""
LOOK_S = 0.1


class Hook:
    """One at a time. Files go on coming meanwhile, and then it runs once more."""

    def __init__(self, command: list[str], memory: Memory, say: Callable[[str], None]) -> None:
        self._command, self._memory, self._say = command, memory, say
        self._offspring = Offspring()
        self._child: subprocess.Popen[bytes] | None = None
        self._due_s = self._latest_s = math.inf
        if memory.facts.get("is_due"):
            self.arm()

    def arm(self) -> None:
        """Files are about to be written, or have been."""
        if self._command:
            self._memory.note("is_due", True)
            self._due_s = time.monotonic() + SETTLE_S
            self._latest_s = min(self._latest_s, time.monotonic() + BURST_S_MAX)

    def step(self, *, is_calm: bool) -> float:
        """Returns when to be called again, by the monotonic clock."""
        now_s = time.monotonic()
        if self._child is not None:
            if (code := self._child.poll()) is None:
                return now_s + LOOK_S
            self._child = self._offspring.pid = None
            if code:
                self._say(f"{self._command[0]} failed: exit {code}; it runs again in {AGAIN_S:g} s")
                self._due_s = min(self._due_s, now_s + AGAIN_S)
            self._memory.note("is_due", self._due_s < math.inf)
        if now_s < min(self._due_s if is_calm else math.inf, self._latest_s):
            return max(self._due_s, now_s + LOOK_S)
        self._due_s = self._latest_s = math.inf
        self._offspring = Offspring()
        self._child = self._offspring.start(self._command, {}, stdin=subprocess.DEVNULL)
        return now_s + LOOK_S

    def close(self) -> None:
        if self._child is not None:
            self._offspring.end(GRACE_S)
