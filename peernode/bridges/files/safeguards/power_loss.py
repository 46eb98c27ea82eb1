"""Recognizes files that a power cut has emptied, so that they do not replace the cluster's versions.

A program that overwrites a file truncates it first. If the power fails before the new data is on disk, the file is
left empty or filled with zeros. The bridge has not seen that edit, and so cannot have synced it.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from zlib import crc32

from ...age_clock import BOOT_ID
from ..disk.directory_io import SyncedDirectory
from ..path_versions import FILE, Distrust
from ..state_db import StateDb


@contextmanager
def checking_for_power_loss(directory: SyncedDirectory, state_db: StateDb) -> Iterator[None]:
    """Run a bridge in the block. If the last one died with the machine, distrust emptied files first."""
    boot = 0
    with suppress(OSError):
        boot = crc32(BOOT_ID.read_bytes())
    if state_db.meta.get("boot") not in (None, 0, boot):
        distrust_emptied_files(directory, state_db)
    state_db.set_meta("boot", boot)
    yield
    state_db.set_meta("boot", 0)


def distrust_emptied_files(directory: SyncedDirectory, state_db: StateDb) -> None:
    """Mark changed files that have no data, so that the cluster's version wins and they become conflict copies."""
    emptied = []
    for path, record in state_db.records.items():
        with suppress(OSError):  # the merge reports the error
            if record.local.kind == FILE and directory.signature(path) != record.signature:
                on_disk = directory.read(path)
                if on_disk.kind == FILE and not any(on_disk.content):
                    emptied.append((path, record._replace(distrust=Distrust.FOREIGN)))
    state_db.update(emptied)
