"""The lock file next to a SQLite database that `sql keep` or `sql sync` manages.

It excludes a second bridge. It also stays when the bridge stops, and tells `peernode files` to skip the database.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

LOCK_SUFFIX = "-peernode.lock"


def lock_path(database: Path) -> Path:
    return Path(f"{database}{LOCK_SUFFIX}")


def restore_lock_file(database: Path) -> None:
    """Create the lock file again if it was deleted. An existing one is not opened: closing it would unlock it."""
    with suppress(OSError):  # it exists, or the next call tries again
        lock_path(database).touch(exist_ok=False)
