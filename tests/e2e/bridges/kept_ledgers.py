"""Runs the application ledger.py under `sql keep`, and compares what it was told with what the replicas have."""

import sys
from pathlib import Path

from peernode.child_command import running_pids

from ...waiting import wait_until
from ..harness.daemons import Daemon
from . import ledger
from .keep import rows, write
from .running import BridgeProcess, wait_for_value


class KeptLedger:
    """One machine's copy of a database, with its `sql keep`. The one that `is_first` creates the file.

    The default `ttl` outlasts a test, so another node takes over only if the writer releases its lock.
    """

    def __init__(
        self,
        daemon: Daemon,
        name: str = "app.db",
        *,
        is_first: bool = False,
        ttl: str = "10m",
        last_commits: str = "2",
        has_command: bool = True,
        prefix: tuple[str, ...] = (),
        options: tuple[str, ...] = (),
    ) -> None:
        self.daemon = daemon
        self.path = daemon.home / f"{daemon.name}-files" / name
        self.path.parent.mkdir(exist_ok=True)
        if is_first:
            write(self.path, ledger.SCHEMA)
        command = ["--", sys.executable, "-P", ledger.__file__, str(self.path), last_commits]
        words = ["sql", "keep", str(self.path), "--ttl", ttl, *options, *(command if has_command else ())]
        self.bridge = BridgeProcess(Path(f"{self.path}.log"), daemon.name, words, prefix=prefix)

    @property
    def told(self) -> set[str]:
        """The commits that were acknowledged to the application on this machine."""
        return set(self._lines("told"))

    @property
    def stored(self) -> set[str]:
        return entries_of(self.path)

    @property
    def starts(self) -> int:
        return len(self._lines("starts"))

    @property
    def is_application_running(self) -> bool:
        return bool(running_pids("no mark", int(self._lines("starts")[-1])))

    def await_commits(self, count: int = 3) -> None:
        """Wait until the application on this machine has made `count` further commits."""
        total = len(self.told) + count
        wait_until(lambda: len(self.told) >= total, what=f"commits to {self.path}")

    def await_entries_of(self, other: KeptLedger) -> None:
        """Wait until this file has every commit that the other machine's application has made so far."""
        told = other.told
        wait_for_value(lambda: told - self.stored, set())

    def _lines(self, suffix: str) -> list[str]:
        log = Path(f"{self.path}.{suffix}")
        return log.read_text().split() if log.exists() else []


def entries_of(path: Path) -> set[str]:
    return {name for (name,) in rows(path, "SELECT name FROM entry") or ()}
