"""Detects changes to the mounts within a synchronized directory.

The files of an unmounted volume appear deleted, as do files hidden by a new mount. The bridge therefore records the
mounts below its directory, and suspends synchronization below any mount point that has changed. Mounts are read
from proc_pid_mountinfo(5), because a bind mount need not have its own device number.
"""

import ctypes
import os
import re
import select
import struct
from collections.abc import Callable
from contextlib import suppress
from zlib import crc32

from ....migrations.files_state import HAS_VOLUMES, lacks_mounts
from ..disk.directory_io import SyncedDirectory, UnreadContent
from ..path_versions import ABSENT, PathState, display_path, is_within, parents_of, size_of
from ..state_db import StateDb

RESUME_FILE = b".peernode-resume"
"""A file that an administrator creates in the directory to accept the current mounts. The bridge then removes it."""
MOUNT_TABLE = "/proc/self/mountinfo"
NOT_MOUNTED = ""

STATX = getattr(ctypes.CDLL(None), "statx", None)
AT_FDCWD = -100
AT_SYMLINK_NOFOLLOW = 0x100
STATX_BTIME = 0x800
STATX_FIELDS = struct.Struct("=I76xqI164x")
"""The members stx_mask and stx_btime of struct statx."""


class VolumeMonitor:
    """Tracks the mounts below one synchronized directory.

    `blocked` maps each changed mount point, below which nothing is synchronized, to a message with the cause and
    remedy.
    """

    def __init__(self, directory: SyncedDirectory, state_db: StateDb) -> None:
        self._directory = directory
        self._state_db = state_db
        self._root = os.fsencode(directory.root)
        self._table = MountTable()
        self._checked: tuple[dict[bytes, str], dict[bytes, str]] | None = None
        self.blocked: dict[bytes, str] = {}

    def close(self) -> None:
        self._table.close()

    def is_blocked(self, path: bytes) -> bool:
        return bool(self.blocked) and is_within(path, self.blocked)

    def root_volume_id(self) -> int:
        """Return a number that identifies the volume containing the synchronized directory."""
        mount_point = max(
            self._table.read().keys() & {self._root, *parents_of(self._root)}, key=len, default=b""
        )
        return crc32(b"%d %b" % (self._directory.root.stat().st_dev, mount_point))

    def check(self, is_ignored: Callable[[bytes, bool], bool], accept: Callable[[bytes], None]) -> bool:
        """Compare the current mounts with the recorded ones and update `blocked`. Return whether any changed.

        `accept` is called with each mount point whose change is accepted, before the change is recorded.
        """
        current = {
            path: self._identity(path, kind)
            for point, kind in self._table.read().items()
            if point.startswith(self._root + b"/")
            and (path := point[len(self._root) + 1 :])
            and not is_ignored(path, True)
        }
        recorded = {
            path: volume for path, volume in self._state_db.volumes.items() if not is_ignored(path, True)
        }
        is_resumed = bool(self._directory.signature(RESUME_FILE))
        if (recorded, current) == self._checked and not is_resumed:
            return False
        blocked: dict[bytes, str] = {}
        for path in sorted(recorded.keys() | current.keys()):
            before, now = recorded.get(path, NOT_MOUNTED), current.get(path, NOT_MOUNTED)
            if before == now or is_within(path, blocked):
                continue
            if not before and self._was_mounted_unrecorded(path):
                self._state_db.set_volume(path, now)
            elif is_resumed or self._has_all_files(path, is_mounted=bool(now)):
                accept(path)
                self._state_db.set_volume(path, now)
            else:
                blocked[path] = self._describe(path, is_mounted=bool(now))
        self._state_db.set_meta(HAS_VOLUMES, True)
        self._checked, self.blocked = (recorded, current), blocked
        if is_resumed:
            (self._directory.root / os.fsdecode(RESUME_FILE)).unlink(missing_ok=True)
        return True

    def _identity(self, path: bytes, kind: str) -> str:
        """Identify the volume at `path` by its file system type and its root inode's number and birth time.

        Device numbers and mount ids are not used, because they change with a reboot.
        """
        try:
            return f"{kind} {self._directory.signature(path)[1:2]} {birth_time_ns(self._root + b'/' + path)}"
        except OSError:
            return "unreadable"

    def _was_mounted_unrecorded(self, path: bytes) -> bool:
        """Return whether a state that lists no mounts has seen this one, judging by the directory's inode number."""
        signature = self._state_db.get(path).signature
        with suppress(OSError):
            return lacks_mounts(self._state_db.meta) and (
                not signature or signature[1:2] == self._directory.signature(path)[1:2]
            )
        return False

    def _has_all_files(self, mount_point: bytes, *, is_mounted: bool) -> bool:
        """Whether the files were copied to the new volume, so that the change of the mount hides nothing."""
        recorded_states = {
            path: record.local
            for path, record in self._state_db.records.items()
            if is_within(path, [mount_point]) and record.local.kind != ABSENT
        }
        with suppress(OSError):
            return (is_mounted or len(recorded_states) > 1) and all(
                self._has_content(path, local) for path, local in recorded_states.items()
            )
        return False

    def _has_content(self, path: bytes, summary: PathState) -> bool:
        """Compare a path with `summary`. For a large file the size suffices: other content becomes a conflict."""
        try:
            return self._directory.read(path).summary.has_same_content(summary)
        except UnreadContent as unread:
            return summary.large_size == size_of(unread.signature)

    def _describe(self, path: bytes, *, is_mounted: bool) -> str:
        cause, remedy = (
            ("another volume is mounted at", "Restore the previous mount")
            if is_mounted
            else ("no volume is mounted any more at", "Mount the volume again")
        )
        return (
            f"{cause} {display_path(path)}, so nothing there is sent, "
            f"deleted or written. {remedy}; or, to fill it from the "
            f"cluster as it is now, run: touch {self._directory.root / os.fsdecode(RESUME_FILE)}"
        )


class MountTable:
    """The mounts that this process sees. It is empty on systems without /proc."""

    def __init__(self) -> None:
        self._mounts: dict[bytes, str] | None = None
        self._changes = select.poll()
        try:
            self._file: int | None = os.open(MOUNT_TABLE, os.O_RDONLY)
        except OSError:
            self._file, self._mounts = None, {}
        else:
            self._changes.register(self._file, select.POLLPRI)

    def close(self) -> None:
        if self._file is not None:
            os.close(self._file)

    def read(self) -> dict[bytes, str]:
        """Return the type of the file system at each mount point. The table is parsed only when it has changed."""
        if self._changes.poll(0) or self._mounts is None:
            self._mounts = None  # if reading fails, the next call tries again
            with open(MOUNT_TABLE, "rb") as table:  # noqa: PTH123
                lines = [line.split(b" ") for line in table]
            self._mounts = {
                unescape(fields[4]): os.fsdecode(fields[fields.index(b"-", 6) + 1]) for fields in lines
            }
        return self._mounts


def unescape(path: bytes) -> bytes:
    return re.sub(rb"\\([0-7]{3})", lambda match: bytes([int(match[1], 8)]), path)


def birth_time_ns(path: bytes) -> int:
    """Return when the inode was created, or 0 if unknown. Unlike inode numbers, birth times are not reused."""
    buffer = ctypes.create_string_buffer(STATX_FIELDS.size)
    if STATX is None or STATX(AT_FDCWD, path, AT_SYMLINK_NOFOLLOW, STATX_BTIME, buffer) != 0:
        return 0
    mask, seconds, nanoseconds = STATX_FIELDS.unpack(buffer.raw)
    return int(seconds * 10**9 + nanoseconds) if mask & STATX_BTIME else 0
