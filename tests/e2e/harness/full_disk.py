"""A disk that is small enough to be filled."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from peernode.client import Client, PeernodeError

NO_RESERVE = "from peernode.store import reserve; reserve.RESERVE_BELOW_BYTES = 0\n"
"""A patch with which a daemon creates no reserve, as if its disk had filled up all at once."""


@contextmanager
def small_disk(directory: Path, size_mib: int = 2) -> Iterator[None]:
    """Mount a small file system at the new `directory` during the block. Skip the test if mounting fails."""
    directory.mkdir(parents=True)
    options = ["-t", "tmpfs", "-o", f"size={size_mib}m,mode=0700", "tmpfs", str(directory)]
    mounted = subprocess.run(["mount", *options], capture_output=True, text=True, check=False)
    if mounted.returncode != 0:
        pytest.skip(f"a small file system cannot be mounted: {mounted.stderr.strip()}")
    try:
        yield
    finally:
        subprocess.run(["umount", str(directory)], check=True)


def enlarge(directory: Path, size_mib: int = 64) -> None:
    """Enlarge the file system that `small_disk` has mounted at `directory`."""
    subprocess.run(["mount", "-o", f"remount,size={size_mib}m", str(directory)], check=True)


def fill_up(ballast: Path) -> None:
    """Append to a file until its file system is full, as another program would."""
    with suppress(OSError), ballast.open("ab", buffering=0) as file:
        while True:
            file.write(bytes(1 << 16))


def fill(client: Client) -> dict[bytes, bytes]:
    """Write keys until the disk is full, and return the acknowledged writes."""
    stored: dict[bytes, bytes] = {}
    for number in range(1000):
        key, value = f"fill/{number}".encode(), bytes([number % 256]) * 8000
        try:
            client.put(key, value)
        except PeernodeError as error:
            assert error.code == "storage_full"
            return stored
        stored[key] = value
    raise AssertionError("the disk did not fill up")
