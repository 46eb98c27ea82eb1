"""Makes many open files durable with one syncfs(2) for each file system, where that is as safe as an fsync of each.

`syncfs` exists only on Linux, and ignores a failed journal commit before version 5.17. It does not reach the server
of every FUSE or network file system, and overlayfs hides the write errors of the file system below it. It also waits
for the data of all other programs, so it is avoided while they have written much.
"""

import ctypes
import os
import re
from collections import defaultdict
from collections.abc import Callable, Mapping
from pathlib import Path

from ....limits import BATCH_SYNC_DIRTY_BYTES_PER_FILE, BATCH_SYNC_FILES_MAX, BATCH_SYNC_FILES_MIN

LIBC = ctypes.CDLL(None, use_errno=True)
KERNEL_MIN = [5, 17]
LOCAL_FILE_SYSTEMS = {
    0xEF53: "ext4",
    0x58465342: "xfs",
    0x9123683E: "btrfs",
    0xF2F52010: "f2fs",
    0x01021994: "tmpfs",
}
"""The file systems on which `syncfs` is used, by their type in statfs(2)."""
STATFS_WORDS = 32


def is_worth_batching(count: int) -> bool:
    """Return whether this machine can sync `count` files together, and would now be faster for it."""
    if not BATCH_SYNC_FILES_MIN <= count <= BATCH_SYNC_FILES_MAX or not has_reliable_syncfs():
        return False
    try:
        dirty_kb = re.findall(
            r"^(?:Dirty|Writeback): +(\d+)", Path("/proc/meminfo").read_text(), re.MULTILINE
        )
    except OSError:
        return False
    return 1024 * sum(map(int, dirty_kb)) <= count * BATCH_SYNC_DIRTY_BYTES_PER_FILE


def sync_together(files: Mapping[bytes, int], sync_one: Callable[[int], None]) -> dict[bytes, OSError]:
    """Sync open files, if `is_worth_batching`. Return the error for each path that is not durable.

    `syncfs` reports every write error of the file system since its descriptor was opened, and earlier ones that no
    `syncfs` has reported. The first of `files` must therefore have been opened before the caller wrote any of them.
    An error may concern another program's file, so after an error each file is synced separately with `sync_one`.
    """
    by_device, errors = defaultdict[int, list[bytes]](list), {}
    for path, file in files.items():
        by_device[os.fstat(file).st_dev].append(path)
    for paths in by_device.values():
        if sync_file_system(files[paths[0]]):
            continue
        for path in paths:
            try:
                sync_one(files[path])
            except OSError as error:
                errors[path] = error
    return errors


def has_reliable_syncfs() -> bool:
    system = os.uname()
    version = [int(number) for number in re.findall(r"\d+", system.release)[:2]]
    return system.sysname == "Linux" and version >= KERNEL_MIN and hasattr(LIBC, "syncfs")


def sync_file_system(file: int) -> bool:
    """Sync the file system of an open file, if it is a local one. Return whether that has succeeded."""
    status = (ctypes.c_ulong * STATFS_WORDS)()
    return LIBC.fstatfs(file, status) == 0 and status[0] in LOCAL_FILE_SYSTEMS and LIBC.syncfs(file) == 0
