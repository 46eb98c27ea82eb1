"""Detects machines that trigger each other's reload command, because that command writes into the directory.

Each bridge publishes the ids of the changes that were made while its command ran. A run that only such changes have
triggered is an echo, if the local command writes too. Repeated echoes are delayed for longer and longer. They are
never dropped, because a person may have saved a file just while the command ran.
"""

import math
import os
import time
from collections import deque
from contextlib import suppress
from pathlib import Path

from ....bridge_reports import REPORTS_KEYSPACE
from ...main_loop import Bridge
from ...versions import ItemVersion
from ..path_versions import CONFLICT_SUFFIX

OUTPUTS_PREFIX = "reload-outputs"
"""The key prefix under which bridges list the changes made by their reload commands.

Each value is a concatenation of shortened change ids.
"""
ID_BYTES, OUTPUT_IDS_MAX = 4, 2000
MARGIN_BEFORE_S, MARGIN_AFTER_S = 0.02, 1.0
"""A change this long before or after a reload is still attributed to the reload command.

File times lag the clock by a few milliseconds, and a server that the command signalled may write after the command
exits.
"""
UNDELAYED_ECHOES = 1
FIRST_DELAY_S = 5.0
DELAY_FACTOR = 6
DELAY_S_MAX = 3600.0


class ReloadRun:
    """One execution of the reload command: its wall-clock start and end, and the paths changed meanwhile."""

    def __init__(self) -> None:
        self.start_s, self.end_s = time.time(), math.inf
        self.outputs: set[bytes] = set()


class ReloadLoopDetector:
    """Detects reloads caused only by other machines' reload commands, and computes a backoff for them."""

    def __init__(self, bridge: Bridge) -> None:
        self._bridge = bridge
        self._prefix = f"{OUTPUTS_PREFIX}/{bridge.keyspace}/"
        self._runs: deque[ReloadRun] = deque(maxlen=2)
        """The last two reloads. Two are needed, because the files written by the latest may not
        have been sent yet.
        """
        self._own_ids: deque[bytes] = deque(maxlen=OUTPUT_IDS_MAX)
        self._is_published = True
        self._received: dict[bytes, ItemVersion] = {}
        """The changes received from other machines since the last reload began."""
        self._echoes = 0
        self._is_echo = False

    @property
    def outputs(self) -> set[bytes]:
        """The paths written during the last two executions of the reload command."""
        return {path for run in self._runs for path in run.outputs}

    def begin_run(self) -> None:
        self._runs.append(ReloadRun())
        self._received.clear()
        self._echoes, self._is_echo = self._echoes + self._is_echo, False

    def end_run(self) -> None:
        self._runs[-1].end_s = time.time()

    def reset(self) -> None:
        self._echoes = 0

    def observe(self, path: bytes, version: ItemVersion) -> None:
        """Note that the directory now has this version of a path, which was either sent or received."""
        if version.node != self._bridge.name or CONFLICT_SUFFIX.search(path):
            self._received[path] = version
            return
        changed_s = change_time_s(Path(self._bridge.location, os.fsdecode(path)))
        for run in reversed(self._runs):
            if run.start_s - MARGIN_BEFORE_S <= changed_s <= run.end_s + MARGIN_AFTER_S:
                run.outputs.add(path)
                self._own_ids.append(version.change[:ID_BYTES])
                self._is_published = False
                return

    def publish(self) -> None:
        """Publish the ids of the changes made by the local reload command, if there are new ones."""
        if not self._is_published:
            key, value = self._prefix + self._bridge.id, b"".join(self._own_ids)
            self._bridge.node.call(
                "kv.put", key=key, value=value, keyspace=REPORTS_KEYSPACE, **{"while": "connection"}
            )
            self._is_published = True

    def delay_s(self) -> float:
        """Return the minimum time between the previous reload and the pending one: 0 unless they are looping."""
        self._is_echo = bool(self._received and self.outputs) and self._received_only_outputs()
        if not self._is_echo:
            self._echoes = 0
        if self._echoes < UNDELAYED_ECHOES:
            return 0.0
        return float(
            min(FIRST_DELAY_S * DELAY_FACTOR ** min(self._echoes - UNDELAYED_ECHOES, 10), DELAY_S_MAX)
        )

    def _received_only_outputs(self) -> bool:
        """Return whether every change received since the last reload was made by a reload command."""
        values = (
            item.value or b"" for item in self._bridge.node.scan(self._prefix, keyspace=REPORTS_KEYSPACE)
        )
        ids = {value[at : at + ID_BYTES] for value in values for at in range(0, len(value), ID_BYTES)}
        return all(version.change[:ID_BYTES] in ids for version in self._received.values())


def change_time_s(path: Path) -> float:
    """Return when a path was last changed. For a deleted one, that is the time of its nearest existing parent."""
    for candidate in (path, *path.parents):
        with suppress(OSError):
            return candidate.lstat().st_ctime
    return time.time()
