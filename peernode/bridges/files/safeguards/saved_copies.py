"""Saves copies of deleted or replaced files outside the synchronized directory, where they are not replicated.

A conflict copy would not be safe: it could bring a deleted secret, such as a revoked key, back to every machine
under another name.
"""

import os
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path

from ....system.descriptors import open_fd, sync_file
from ..disk.directory_io import OPEN_DIRECTORY_FLAGS, create_at
from ..disk.staged_file import StagedFile
from ..ignore.rules import TEMP_PREFIX
from ..path_versions import PathState, display_path


class SavedFiles:
    """A directory that only its owner can read, with a subdirectory for each minute in which files were saved."""

    def __init__(self, path: Path, log: Callable[[str], None]) -> None:
        self.path, self._log = path, log
        self._replaced: dict[bytes, tuple[bytes, Path]] = {}
        """For each large file, the last replaced content that was saved, and where it is."""
        # A bridge may have been killed while it saved a large file.
        for leftover in path.glob(f"{TEMP_PREFIX.decode()}*"):
            leftover.unlink()

    def open_directory(self) -> AbstractContextManager[int]:
        """Open the directory, so that a large file can be staged in it. Raises OSError."""
        self.path.mkdir(0o700, exist_ok=True)
        return open_fd(os.fsencode(self.path), OPEN_DIRECTORY_FLAGS, None)

    def save_deleted(self, path: bytes, body: PathState, staged: StagedFile | None = None) -> None:
        self._log(
            f"{display_path(path)} was deleted in the cluster, "
            f"so this old copy was moved to {self._store(path, body, staged)}; "
            "to undelete it on all machines, copy it back with cp"
        )

    def has_replaced(self, path: bytes, content: bytes) -> bool:
        """Return whether this content of a large file is saved already, so that a retry needs no further copy."""
        saved = self._replaced.get(path)
        return saved is not None and saved[0] == content and saved[1].exists()

    def save_replaced(self, path: bytes, body: PathState, staged: StagedFile | None = None) -> None:
        target = self._store(path, body, staged)
        if body.large_content:
            self._replaced[path] = body.content, target
        self._log(
            f"{display_path(path)} has new content without a newer modification time; "
            f"the previous content is in {target}"
        )

    def _store(self, path: bytes, body: PathState, staged: StagedFile | None = None) -> Path:
        """Store a file or link durably. Raises OSError."""
        target = self.path / time.strftime("%Y%m%dT%H%M") / os.fsdecode(path)
        self.path.mkdir(0o700, exist_ok=True)
        target.parent.mkdir(parents=True, exist_ok=True)
        while os.path.lexists(target):
            target = target.with_name(f"{target.name}+")
        with open_fd(os.fsencode(target.parent), OPEN_DIRECTORY_FLAGS, None) as parent:
            create_at(parent, os.fsencode(target.name), body, staged)
            sync_file(parent)
        return target
