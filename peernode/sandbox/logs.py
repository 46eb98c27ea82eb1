"""Reads the logs of several nodes, once or continuously."""

import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

FOLLOW_POLL_S = 0.1


class NodeLogLine(NamedTuple):
    node: str
    text: str


def read(logs: Mapping[str, Path], *, follow: bool = False) -> Iterator[NodeLogLine]:
    """Yield all lines of the logs, node by node. With `follow`, keep yielding new lines as they appear."""
    tails = [LogTail(node, log) for node, log in logs.items()]
    while True:
        for tail in tails:
            yield from tail.lines()
        if not follow:
            return
        time.sleep(FOLLOW_POLL_S)


class LogTail:
    """Reads one log file incrementally. Only complete lines are returned."""

    def __init__(self, node: str, log: Path) -> None:
        self._node, self._log = node, log
        self._offset = 0

    def lines(self) -> Iterator[NodeLogLine]:
        if not self._log.exists():
            return
        if self._log.stat().st_size < self._offset:
            self._offset = 0  # the log was rotated
        with self._log.open("rb") as log:
            log.seek(self._offset)
            for line in log:
                if not line.endswith(b"\n"):
                    return
                self._offset += len(line)
                yield NodeLogLine(self._node, line.decode(errors="replace").rstrip("\n"))
