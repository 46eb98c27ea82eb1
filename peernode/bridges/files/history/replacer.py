"""Replaces paths for `files recover` and `files verify --repair`, which may run beside the directory's bridge."""

import os
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager

from ....text.progress import ProgressBar
from ...cluster_clock import ClusterClock
from ..comparison.verify import read_fully
from ..disk.directory_io import SyncedDirectory, UnsupportedPath
from ..disk.staged_file import StagedFile
from ..ignore.rules import IgnoreRules
from ..large.large_format import read_chunks
from ..path_versions import ABSENT, PathState, display_path
from ..safeguards.missing_files import is_ignore_file
from ..safeguards.uncovered_files import rules_after, uncovered_files
from .archive import Archive, KeptVersion

SEGMENT_BYTES = 8192
"""What a kept version may take on the disk besides its content."""
NO_ROOM_REASON = "the history has no room for the current content; move that out of the directory first"


class Replacer:
    """Writes to a directory after it has kept, in the name of `node`, the content that is there.

    Content that cannot be kept is not replaced, because it may exist nowhere else. Methods raise OSError.
    """

    def __init__(
        self,
        directory: SyncedDirectory,
        archive: Archive,
        node: str,
        clock: ClusterClock,
        bar: ProgressBar,
        *,
        is_undo: bool,
    ) -> None:
        self.directory = directory
        self._rules = IgnoreRules(directory.root, preview={b"": b""})  # an invalid line may need the repair
        self._archive = archive
        self._node = node
        self._bar = bar
        self._clock, self._is_undo = clock, is_undo
        self._kept_bytes = 0
        """What this command has kept. It must not displace that with what it keeps next."""

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Keep the bridge from removing this process's temporary files during the block, and sync the result."""
        with self.directory.shared_with_bridge():
            yield
        self.directory.sync()

    def read(self, path: bytes) -> PathState:
        return read_fully(self.directory, path, self._bar)

    def replace(self, path: bytes, current: PathState, body: PathState, chunks: Iterable[bytes] = ()) -> None:
        """Make `path`, which `read` has found to be `current`, match `body`. `chunks` is a large file's content."""
        self._check_uncovers_nothing(path, body)
        with ExitStack() as held:
            staged = None
            if body.large_content:
                with self.directory.open_nearest_parent(path) as parent:
                    staged = held.enter_context(closing(StagedFile(parent)))
                staged.fill(body.summary.large_size, chunks)
            if self._archive.age_s and current.kind != ABSENT and not current.has_same_content(body):
                self._keep(path, current, is_deleted=body.kind == ABSENT)
            self.directory.write(path, body, current.summary, staged)

    def _check_uncovers_nothing(self, path: bytes, body: PathState) -> None:
        """Raise UnsupportedPath if the change would let the bridge send a file that an ignore file hides now."""
        root, rules = self.directory.root, self._rules
        if files := rules.links().get(path, []) + [path] * is_ignore_file(path):
            rules.refresh([path])
            for found, _ in uncovered_files(root, rules, rules_after(root, path, body, files), files):
                raise UnsupportedPath(
                    f"it hides {display_path(found)}; move the hidden files away, or edit it to distribute them"
                )

    def _keep(self, path: bytes, current: PathState, *, is_deleted: bool) -> None:
        summary, archive = current.summary, self._archive
        size = current.size + SEGMENT_BYTES
        if not archive.has_room(self._kept_bytes + size):
            raise UnsupportedPath(NO_ROOM_REASON)
        self._kept_bytes += size
        if current.large_content:
            with (
                archive.open_directory() as parent,
                closing(StagedFile(parent)) as staged,
                self.directory.open_file(path) as file,
            ):
                staged.fill(summary.large_size, read_chunks(file))
                archive.add_content(summary, staged)
        changed_ms = os.lstat(self.directory.root / os.fsdecode(path)).st_ctime_ns // 10**6
        now_ms = self._clock.now_ms()
        since_ms = min(current.modified_ns // 10**6, self._clock.from_local(changed_ms), now_ms - 1)
        version = KeptVersion(
            path, summary, current.size, since_ms, self._node, is_deleted, self._is_undo, now_ms, now_ms
        )
        if not archive.add([(version, current.content)]):
            raise UnsupportedPath(archive.problem or NO_ROOM_REASON)
