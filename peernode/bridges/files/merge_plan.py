"""What one batch of `peernode files` will send, write and record."""

from collections.abc import Generator
from itertools import chain

from ..version_store import VersionWrite
from ..versions import ItemVersion
from .disk.directory_io import SyncedDirectory
from .disk.staged_file import StagedFile
from .path_versions import ABSENT, FILE, PathRecord, PathState, body_of, parents_of


class MergePlan:
    """The planned actions for one batch of paths.

    `puts` go to the keyspace and `writes` to the directory. The path records in `before` are saved before either
    happens, and those in `sent` after their put has succeeded. The daemon may refuse puts that name blobs, so
    `large_puts` keeps them apart for each merged path. `staged` has the content of the large files in `writes`.
    `times` has the new modification times of files whose content stays, and the records to save once they are set.
    `overrides` has the changes whose puts supersede a version with lost chunks.
    """

    def __init__(self) -> None:
        self.puts: list[VersionWrite] = []
        self.large_puts: dict[bytes, list[VersionWrite]] = {}
        self.staged: dict[bytes, StagedFile] = {}
        self.writes: dict[bytes, tuple[ItemVersion, str]] = {}
        self.times: dict[bytes, tuple[int, PathRecord]] = {}
        self.overrides: dict[bytes, bytes] = {}
        self.before: dict[bytes, PathRecord] = {}
        self.sent: dict[bytes, PathRecord] = {}

    def add_puts(self, path: bytes, puts: list[VersionWrite]) -> None:
        if any(body_of(write.version).large_content for write in puts):
            self.large_puts[path] = puts
        else:
            self.puts += puts

    def has_put(self, path: bytes) -> bool:
        """Return whether the plan already writes this key to the keyspace.

        A key is written at most once per batch. Any remaining work is found when the watch reports that write.
        """
        return any(write.key == path for write in chain(self.puts, *self.large_puts.values()))


def write_order(is_deleted_by_path: dict[bytes, bool]) -> list[bytes]:
    """Order paths for writing: deletions first, children before parents; then the rest, parents first."""
    deleted = sorted((path for path, is_deleted in is_deleted_by_path.items() if is_deleted), reverse=True)
    return deleted + sorted(path for path, is_deleted in is_deleted_by_path.items() if not is_deleted)


def prepared_writes(directory: SyncedDirectory, bodies: dict[bytes, PathState]) -> Generator[bytes]:
    """Yield paths to be written. Small files come last, when their directories exist, and are synced together."""
    order = write_order({path: body.kind == ABSENT for path, body in bodies.items()})
    parents = {parent for path in order for parent in parents_of(path)}
    small = {
        path: body
        for path in order
        if (body := bodies[path]).kind == FILE and not body.large_content and path not in parents
    }
    yield from (path for path in order if path not in small)
    with directory.preparing(small):
        yield from small
