"""Finds the history of a directory that was renamed or moved, and expires the histories that no bridge maintains.

A history is named after its directory's path. The file `ID.origin` beside it records which directory that was.
"""

import json
import math
import os
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from ....limits import FILE_HISTORY_DEFAULT_S
from ..safeguards.mount_monitor import birth_time_ns
from ..settings import read_settings
from .archive import Archive, archive_path, histories_path

STEP_INTERVAL_S = 60.0


class Origin(NamedTuple):
    """The directory of a history. `source` names the member and the keyspace with which it was synchronized."""

    path: str
    identity: str
    source: str


class HistoryHome:
    """Maintains the history of the resolved directory `root` across renames, and expires unmaintained histories."""

    def __init__(self, root: Path, source: str, log: Callable[[str], None]) -> None:
        self._root = root
        self._source = source
        self._log = log
        self._path, self._next_s = archive_path(root), -math.inf

    def mistaken_for(self) -> str | None:
        """Return another local directory that has this source, if this directory last had a different one."""
        own = read_origin(self._path)
        if own is None or own.source == self._source or own.identity != identity_of(self._root):
            return None
        others = filter(None, map(read_origin, sorted(histories_path().glob("*.origin"))))
        paths = (other.path for other in others if other.source == self._source)
        return next(filter(os.path.isdir, paths), None)

    def adopt_moved(self) -> None:
        """Take over the history that the directory had under another path, unless it has one already."""
        if earlier := moved_history(self._root, self._source):
            with suppress(OSError):  # that history stays where it is, and expires there
                earlier.rename(self._path)
                for suffix in (".clock", ".evicted", ".loss", ".origin", ".settings"):
                    self._path.with_suffix(suffix).unlink(missing_ok=True)
                    with suppress(FileNotFoundError):
                        earlier.with_suffix(suffix).rename(self._path.with_suffix(suffix))

    def step(self) -> None:
        """At intervals, record which directory this history belongs to, and expire the other histories.

        The record is renewed because the directory may have been replaced by another one.
        """
        if time.monotonic() < self._next_s:
            return
        self._next_s = time.monotonic() + STEP_INTERVAL_S
        origin = Origin(str(self._root), identity_of(self._root), self._source)
        if self._root.is_dir() and origin != read_origin(self._path):
            with suppress(OSError):
                self._path.with_suffix(".origin").write_text(json.dumps(origin))
        expire_others(self._path, self._log)


def find_history(root: Path) -> Path | None:
    """Return the history of the resolved directory `root`, also if its bridge has not run since it was renamed."""
    own = archive_path(root)
    return (None if has_versions(own) else moved_history(root)) or (own if own.is_dir() else None)


def moved_history(root: Path, source: str | None = None) -> Path | None:
    """Return the history that `root` had under another path, or None.

    It is found by `identity_of`. A directory may have no identity, and a move to another file system changes it. A
    history with the same `source` therefore matches too, if its old path is gone.
    """
    identity, by_source = identity_of(root), None
    for path in other_histories(archive_path(root)):
        if (origin := read_origin(path)) is None:
            continue
        if identity and origin.identity == identity != identity_of(Path(origin.path)):
            return path
        if origin.source == source and not os.path.lexists(origin.path):
            by_source = path
    return by_source


def expire_others(own: Path, log: Callable[[str], None]) -> None:
    """Expire old versions in every history but `own`, each by its own age limit, since its bridge may be gone."""
    for path in other_histories(own):
        settings = read_settings(path)
        Archive(path, settings.history_s if settings else FILE_HISTORY_DEFAULT_S, log).step()


def other_histories(own: Path) -> Iterator[Path]:
    return (
        history
        for history in sorted(histories_path().glob("*.history"))
        if history != own and has_versions(history)
    )


def has_versions(path: Path) -> bool:
    with suppress(OSError), os.scandir(path) as entries:
        return any(entries)
    return False


def read_origin(history: Path) -> Origin | None:
    with suppress(OSError, ValueError, TypeError):
        return Origin(*map(str, json.loads(history.with_suffix(".origin").read_bytes())))
    return None


def identity_of(directory: Path) -> str:
    """Return an identifier of a directory that survives a rename: its inode number and its birth time.

    Returns "" if there is no birth time, because inode numbers alone are reused.
    """
    with suppress(OSError):
        if born_ns := birth_time_ns(os.fsencode(directory)):
            return f"{directory.stat().st_ino} {born_ns}"
    return ""
