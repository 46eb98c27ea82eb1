"""Small file systems of several types, which differ in what they refuse when they are full.

tmpfs is always tested. ext4, XFS and btrfs are images on loop devices, and are tested if this machine can mount them.
`DEMAND_FILE_SYSTEMS=1` makes their tests fail instead of leaving them out, and adds ext4 with small blocks.
"""

import errno
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from shutil import which
from tempfile import TemporaryDirectory

from .full_disk import small_disk

IMAGES = {
    "ext4": (24, "mkfs.ext4 -q -m 0 -b 4096 -N 256"),
    "ext4-1k": (24, "mkfs.ext4 -q -m 0 -b 1024 -N 256"),  # what mkfs chooses for a small volume
    "xfs": (300, "mkfs.xfs -q"),
    "btrfs": (128, "mkfs.btrfs -q"),
}
"""The size in MiB of each image, and the command that formats it."""
TMPFS_MIB, TMPFS_INODES = 24, 256


def available_types() -> list[str]:
    """Return the types of file system to test on this machine."""
    if os.environ.get("DEMAND_FILE_SYSTEMS"):
        return ["tmpfs", *IMAGES]
    return ["tmpfs", *filter(can_mount, ("ext4", "xfs", "btrfs"))]


def can_mount(kind: str) -> bool:
    if not which(IMAGES[kind][1].split()[0]) or not os.access("/dev/loop-control", os.W_OK):
        return False
    try:
        with TemporaryDirectory() as directory, mounted(kind, Path(directory, "disk")):
            return True
    except subprocess.CalledProcessError:
        return False


@contextmanager
def mounted(kind: str, directory: Path) -> Iterator[None]:
    """Mount an empty file system at the new `directory` during the block."""
    if kind == "tmpfs":
        with small_disk(directory, TMPFS_MIB):
            run("mount", "-o", f"remount,nr_inodes={TMPFS_INODES}", directory)
            yield
        return
    (size_mib, mkfs), image = IMAGES[kind], directory.with_suffix(".image")
    directory.mkdir(parents=True)
    with image.open("wb") as file:
        file.truncate(size_mib << 20)
    try:
        run(*mkfs.split(), image)
        run("mount", "-o", "loop", image, directory)  # `umount` detaches the loop device
        try:
            directory.chmod(0o700)
            yield
        finally:
            run("umount", directory)
    finally:
        image.unlink()


def run(*command: str | Path) -> None:
    subprocess.run(command, capture_output=True, check=True)


class Ballast:
    """Files that take all the space of a file system. Create it while there is still space."""

    def __init__(self, disk: Path) -> None:
        self._directory = disk / "ballast"
        self._directory.mkdir()
        self._large = self._directory / "large"
        self._large.touch()

    def take_blocks(self) -> None:
        """Fill the file system. A sync returns space that was only reserved, so this takes several rounds."""
        with self._large.open("ab", buffering=0) as file:
            size = -1
            while size < (size := self._large.stat().st_size):
                for step in (8 << 20, 256 << 10, 4096, 1024):
                    with until_full():
                        while True:
                            os.posix_fallocate(file.fileno(), self._large.stat().st_size, step)
                with until_full():
                    while True:
                        file.write(bytes(1024))
                run("sync", "--file-system", self._directory)

    def take_inodes(self) -> None:
        """Create files until that fails. btrfs has no table of inodes, and runs out of space for metadata."""
        with until_full():
            for number in count():
                (self._directory / str(number)).symlink_to("x" * (3000 if self._has_no_inode_table else 1))

    def release(self) -> None:
        """Free the inodes, and then the blocks.

        With room for data but not for metadata, btrfs accepts a write and fails its sync, which must stop a daemon.
        """
        for file in {*self._directory.iterdir()} - {self._large}:
            file.unlink()
        self._large.unlink()
        run("sync", "--file-system", self._directory)

    @property
    def _has_no_inode_table(self) -> bool:
        return os.statvfs(self._directory).f_files == 0


@contextmanager
def until_full() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
