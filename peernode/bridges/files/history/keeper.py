"""Decides how a running bridge keeps each version that it is about to replace, without waiting for large files."""

import errno
import os
from pathlib import Path

from ....limits import OVERWRITTEN_FILE_BYTES_MAX
from ..disk.directory_io import SyncedDirectory, UnsupportedPath
from ..large.large_files import LargeFiles
from ..path_versions import PathState, StatSignature
from .archive import Archive, KeptVersion

NO_ROOM_REASON = (
    "the file was changed on this machine, and the history has no room for it; move it out of the directory"
)
TOO_LARGE_REASON = "it is larger than the space that the history may take"


class VersionKeeper:
    """Collects the versions that one batch replaces, and adds them to the archive before the batch takes effect.

    A large file is moved into the archive when it is replaced. If the two are on different mounts, it is copied
    first.
    """

    def __init__(self, archive: Archive, directory: SyncedDirectory, large: LargeFiles) -> None:
        self._archive = archive
        self._directory = directory
        self._large = large
        self._versions: dict[bytes, tuple[KeptVersion, bytes]] = {}
        self._moves: dict[bytes, PathState] = {}
        self._only_copies: set[bytes] = set()
        self._copied: dict[bytes, bytes] = {}
        """The content that was copied for each path whose replacement has yet to succeed."""

    def begin_batch(self) -> None:
        self._versions = {}
        self._moves = {}
        self._only_copies = set()

    def prepare_large(
        self,
        path: bytes,
        on_disk: PathState,
        signature: StatSignature,
        incoming: PathState,
        *,
        is_only_copy: bool,
    ) -> None:
        """Arrange for the content of `path` to be kept if it is large. May raise TransferPending.

        If it does not fit, it is given up, unless it `is_only_copy`. Then this raises UnsupportedPath.
        """
        if not self._archive.age_s or not (content := on_disk.large_content):
            return
        summary, archive = on_disk.summary, self._archive
        try:
            if not self._large.is_copying(path):
                if self._copied.get(path) == content and archive.content_path(summary).exists():
                    archive.add_content(summary)
                    return
                with archive.open_directory() as directory:
                    shares_disk = os.fstat(directory).st_dev == self._directory.root.stat().st_dev
                if not archive.has_room(summary.large_size, leaving=incoming.size * shares_disk):
                    raise OSError(errno.ENOSPC, TOO_LARGE_REASON)
                if self._directory.can_move(path, archive.path):
                    self._moves[path] = summary
                    return
            if staged := self._large.copy_to_save(path, content, archive.open_directory, signature):
                archive.add_content(summary, staged)
                self._copied[path] = content
        except UnsupportedPath:
            raise
        except OSError as error:
            if is_only_copy:
                raise UnsupportedPath(NO_ROOM_REASON) from None
            if not self._large.is_transferring(path) or self._large.is_copying(
                path
            ):  # once, not after the download
                archive.report_failure(path, error)

    def copy_from_daemon(self, path: bytes, overwritten: PathState) -> None:
        """Copy the previous content of a locally overwritten large file from the daemon into the history.

        Call this before the edit is sent, because the daemon may drop the old content afterwards. If the copy
        fails, the failure is reported and the edit can still be sent. Raises TransferPending while the copy runs.
        """
        summary = overwritten.summary
        archive = self._archive
        content = overwritten.large_content
        if not archive.age_s or not content or summary.large_size > OVERWRITTEN_FILE_BYTES_MAX:
            return
        try:
            if archive.content_path(summary).exists():
                archive.add_content(summary)
            elif not archive.has_room(summary.large_size):
                raise OSError(errno.ENOSPC, TOO_LARGE_REASON)
            elif self._large.state(content).is_complete and (
                staged := self._large.copy_to_save(path, content, archive.open_directory)
            ):
                archive.add_content(summary, staged)
        except OSError as error:
            archive.report_failure(path, error)

    def keep(self, version: KeptVersion, content: bytes, *, is_only_copy: bool = False) -> None:
        """Add a version to the batch."""
        if self._archive.age_s:
            self._versions[version.path] = version, content
            if is_only_copy:
                self._only_copies.add(version.path)

    def commit(self) -> set[bytes]:
        """Store the batch. Return the paths that must not be replaced, because that would lose their only copy."""
        if self._archive.add(list(self._versions.values())):
            return set()
        self._moves.clear()
        return self._only_copies

    def destination(self, path: bytes) -> Path | None:
        """Return where to move the large file that is replaced at `path`. Call `finish` afterwards."""
        return self._archive.content_path(self._moves[path]) if path in self._moves else None

    def finish(self, path: bytes) -> None:
        self._copied.pop(path, None)
        if path in self._moves:
            try:
                self._archive.add_content(self._moves[path])
            except FileNotFoundError:
                pass  # the file had changed at the last moment, so it has become a conflict copy
            except OSError as error:
                self._archive.report_failure(path, error)
