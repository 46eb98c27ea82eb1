"""The options with which a directory was last synchronized, for the commands that work on it without its bridge."""

from __future__ import annotations

import json
import os
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from .history.archive import archive_path


class DirectorySettings(NamedTuple):
    keyspace: str
    file_bytes_max: int
    history_s: float
    is_receive_only: bool


def settings_path(root: Path) -> Path:
    return archive_path(root).with_suffix(".settings")


def save_settings(root: Path, settings: DirectorySettings) -> None:
    """Store the settings of the resolved directory `root`. If that fails, leave none rather than outdated ones."""
    if read_settings(root) != settings:
        settings_path(root).unlink(missing_ok=True)
        with suppress(OSError), settings_path(root).open("w") as file:
            json.dump(settings, file)
            file.flush()
            os.fsync(file.fileno())


def read_settings(root: Path) -> DirectorySettings | None:
    with suppress(OSError, ValueError, TypeError):
        return DirectorySettings(*json.loads(settings_path(root).read_bytes()))
    return None
