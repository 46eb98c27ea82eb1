"""Writes the files of a remote client's credential."""

import os
from pathlib import Path

from ...system.atomic_files import replace_file, sync_directory


def write_atomically(path: Path, content: bytes, *, may_overwrite: bool = True) -> None:
    """Write a file that only this user can read. It and its directory survive a power cut."""
    temporary = path.with_name(f".{path.name}.{os.urandom(4).hex()}")
    with replace_file(path, temporary, may_overwrite=may_overwrite) as file:
        file.write(content)
    sync_directory(path.parent)
    sync_directory(path.parent.parent)
