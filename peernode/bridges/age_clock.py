"""The clock that measures the age of the versions in a bridge's history.

No change of the machine's wall clock can empty a history, or stop its versions from expiring.
"""

import json
import math
import os
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from ..system.atomic_files import replace_file
from ..system.boot_clock import boot_time_s

BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
DOWNTIME_SHARE = 1 / 2
"""The part of the age limit that one reboot can use up, so that a clock that is ahead cannot empty a history."""
SAVE_INTERVAL_S = 600.0
"""How often an `AgeClock` is saved.

At most this much running time goes uncounted if the machine reboots with a wall clock that is behind.
"""


class Reading(NamedTuple):
    """The time of an `AgeClock`, with those of the boot clock and the wall clock at the same moment."""

    time_s: float
    wall_s: float
    boot_id: str = ""
    boot_s: float = math.inf


class AgeClock:
    """A clock that advances with the boot clock, and is saved in `path` so that it continues after a restart.

    If that file is missing, it continues from `last`. Only the wall clock can tell how long the machine was off, and
    it is trusted for at most `downtime_s_max`.
    """

    def __init__(self, path: Path, last: Reading, downtime_s_max: float) -> None:
        self._path = path
        self._boot_id = ""
        self._next_save_s = -math.inf
        with suppress(OSError):
            self._boot_id = BOOT_ID.read_text()
        with suppress(OSError, ValueError, TypeError):
            time_s, wall_s, boot_id, boot_s = json.loads(path.read_bytes())
            last = Reading(float(time_s), float(wall_s), boot_id, float(boot_s))
        boot_s = boot_time_s()
        if last.boot_id == self._boot_id and last.boot_s <= boot_s:
            elapsed_s = boot_s - last.boot_s
        else:
            elapsed_s = max(min(time.time() - last.wall_s, downtime_s_max), boot_s if last.boot_id else 0)
        self._boot_at_s = last.time_s + elapsed_s - boot_s

    def now_s(self) -> float:
        return self._boot_at_s + boot_time_s()

    def advance_to(self, time_s: float) -> None:
        """Catch up with a time that this clock had reached before, but had not saved."""
        self._boot_at_s += max(0.0, time_s - self.now_s())

    def save(self) -> None:
        """Store a reading, if one is due and the disk has room."""
        if (boot_s := boot_time_s()) < self._next_save_s:
            return
        self._next_save_s = boot_s + SAVE_INTERVAL_S
        temporary = self._path.with_suffix(f".{os.getpid()}")
        reading = Reading(self.now_s(), time.time(), self._boot_id, boot_s)
        with suppress(OSError), replace_file(self._path, temporary, mode=0o666, is_synced=False) as file:
            file.write(json.dumps(reading).encode())
