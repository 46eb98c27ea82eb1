"""Remembers the files in which former failover writers have saved commits that the next writer lacks.

`sql keep` reports each file through `bridge.lost`. `health` names it until an operator acknowledges it, also after a
restart of the command or the daemon.
"""

from contextlib import suppress

import msgspec

from ..api.api import FeatureState
from ..runtime.data_dir import DataDir
from .expected_bridges import BoundedText, BridgeIdentity

LOST_FILES_MAX = 64
"""The most saved files that a node remembers. Each takes a crash of a writer. The oldest is forgotten first."""


class LostFile(msgspec.Struct, frozen=True):
    """A copy at `path` that the `sql keep` command `bridge` made before it replaced its database.

    A sender describes its loss in `text` instead.
    """

    bridge: BridgeIdentity
    path: BoundedText
    text: BoundedText = ""

    @property
    def problem(self) -> str:
        return (
            self.text
            or f"another node took over without the last commits of this one, which are saved in {self.path}"
        )


class LostCommits:
    """The saved files that no operator has acknowledged, the oldest first."""

    def __init__(self, data_dir: DataDir) -> None:
        self._data_dir = data_dir
        self.files: list[LostFile] = []
        with suppress(OSError, msgspec.DecodeError):
            self.files = msgspec.json.decode(data_dir.lost_commits(), type=list[LostFile])

    def add(self, file: LostFile) -> None:
        if file not in self.files:
            self._store([*self.files, file][-LOST_FILES_MAX:])

    def acknowledge(self) -> list[LostFile]:
        """Forget all files, and return them."""
        if files := self.files:
            self._store([])
        return files

    def _store(self, files: list[LostFile]) -> None:
        self.files = files
        with suppress(OSError):  # on a full disk, the change lasts until the daemon stops
            self._data_dir.save_lost_commits(msgspec.json.encode(files))


LOST_COMMITS = FeatureState(lambda api: LostCommits(api.runtime.data_dir))
