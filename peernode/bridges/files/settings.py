"""The options with which a directory was last synchronized, for the commands that work on it without its bridge."""

import json
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from ...system.descriptors import sync_file


class DirectorySettings(NamedTuple):
    keyspace: str
    file_bytes_max: int
    history_s: float
    is_receive_only: bool
    subdirectory: str = ""


def save_settings(history: Path, settings: DirectorySettings) -> None:
    """Store a directory's settings beside its history. If that fails, leave none rather than outdated ones."""
    if read_settings(history) != settings:
        path = history.with_suffix(".settings")
        path.unlink(missing_ok=True)
        with suppress(OSError), path.open("w") as file:
            json.dump(settings, file)
            file.flush()
            sync_file(file.fileno())


def read_settings(history: Path) -> DirectorySettings | None:
    with suppress(OSError, ValueError, TypeError):
        return DirectorySettings(*json.loads(history.with_suffix(".settings").read_bytes()))
    return None
