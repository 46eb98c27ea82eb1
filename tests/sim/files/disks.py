"""Real directories that forget, at a simulated power cut, whatever was not synced.

Only what POSIX promises survives for certain: the data of a file as of its last `fsync`, and the names in a directory
as of that directory's last `fsync`. Each name and each file is decided on its own.
"""

import os
import stat
from contextlib import contextmanager
from unittest.mock import patch

from peernode.bridges.files.disk import batch_sync, directory_io


class Disk:
    """The durable state of some flat directories."""

    def __init__(self, directories):
        self._names = {directory: {} for directory in directories}
        """For each directory, the inode number that each name had at the last sync."""
        self._open = {}
        """A descriptor for each inode with a durable name. It keeps the data readable, and the number from reuse."""
        self._data = {}

    def sync_directory(self, status):
        for directory in self._names:
            if os.path.samestat(directory.stat(), status):
                self._names[directory] = self._list(directory)

    def sync_if_supported(self, descriptor):
        path = f"/proc/self/fd/{descriptor}"
        if any(os.readlink(path).startswith(f"{it}/") for it in self._names):  # noqa: PTH115
            inode = self._hold(path)
            self._data[inode] = self._read(inode)

    def sync_all(self, descriptor):
        """Sync everything, if the descriptor belongs to this disk."""
        path = os.readlink(f"/proc/self/fd/{descriptor}")  # noqa: PTH115
        if any(f"{path}/".startswith(f"{it}/") for it in self._names):
            for directory in self._names:
                self._keep(directory)

    def lose_power(self, choose):
        """Rewrite the directories. `choose` picks one of the possible outcomes, which begin with the worst one."""
        for directory, durable in self._names.items():
            current = self._list(directory)
            for name in sorted(durable.keys() | current.keys(), key=lambda it: (it.startswith("."), it)):
                before, now = durable.get(name), current.get(name)
                inode = now if before == now else choose([before, now])
                data, modified_ns = self._read(inode) if inode else (None, 0)
                outcome = data
                if inode and (synced := self._data.get(inode, (b"", 0)))[0] != data:
                    outcome, modified_ns = choose([(b"", modified_ns), synced, (data, modified_ns)])
                if inode != now or outcome != data:
                    (directory / name).unlink(missing_ok=True)
                    if inode:
                        (directory / name).write_bytes(outcome)
                        (directory / name).chmod(os.fstat(self._open[inode]).st_mode)
                        os.utime(directory / name, ns=(modified_ns, modified_ns))
            self._keep(directory)

    def close(self):
        for descriptor in self._open.values():
            os.close(descriptor)

    def _keep(self, directory):
        self._names[directory] = self._list(directory)
        self._data |= {inode: self._read(inode) for inode in self._names[directory].values()}

    def _list(self, directory):
        return {path.name: self._hold(path) for path in directory.iterdir()}

    def _hold(self, path):
        inode = os.stat(path).st_ino  # noqa: PTH116
        if inode not in self._open:
            self._open[inode] = os.open(path, os.O_RDONLY)
        return inode

    def _read(self, inode):
        return os.pread(self._open[inode], 1 << 20, 0), os.fstat(self._open[inode]).st_mtime_ns


@contextmanager
def syncing_to(disks, before_sync):
    """Replace `fsync` and `syncfs` by ones that update the disks' durable state, after calling `before_sync`."""

    def fsync(descriptor):
        before_sync()
        status = os.fstat(descriptor)
        for disk in disks:
            disk.sync_directory(status) if stat.S_ISDIR(status.st_mode) else disk.sync_if_supported(
                descriptor
            )

    def syncfs(descriptor):
        before_sync()
        for disk in disks:
            disk.sync_all(descriptor)
        return True

    with patch.object(os, "fsync", fsync), patch.object(batch_sync, "sync_file_system", syncfs):
        yield


def batching():
    """Return a context in which even one file is synced as a batch."""
    return patch.object(directory_io, "is_worth_batching", bool)
