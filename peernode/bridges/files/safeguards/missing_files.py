"""Recognizes files that are missing for another reason than a delete, such as an unmounted volume."""

import os
import stat
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path

from ..disk.directory_io import SyncedDirectory
from ..disk.watcher import walk
from ..ignore.rules import IGNORE_FILE, IgnoreRules
from ..path_versions import ABSENT, DIRECTORY
from ..state_db import StateDb


def has_lost_all_files(
    synced: SyncedDirectory, state_db: StateDb, ignore_rules: IgnoreRules, *, at_least: int
) -> bool:
    """Return whether the directory has no files left, although `at_least` or more are recorded.

    Directories and `.peernodeignore` files are not counted, because `find -type f -delete` and `rm DIR/*` leave
    them behind.
    """
    if state_db.file_count < at_least:
        return False
    if len(first := list(islice(recorded_files(state_db, ignore_rules), at_least))) < at_least:
        return False
    with suppress(OSError):  # this usually saves listing the root, which may have thousands of subdirectories
        if any(not stat.S_ISDIR(mode) for mode in synced.signature(first[0])[:1]):
            return False
    unreadable: dict[bytes, str] = {}
    return not has_files(synced.root, ignore_rules, unreadable) and not unreadable


def recorded_files(state_db: StateDb, ignore_rules: IgnoreRules, prefix: bytes = b"") -> Iterator[bytes]:
    """Yield the state database's files whose paths start with `prefix`, except ignore files and ignored files."""
    return (
        path
        for path, record in state_db.records.items()
        if path.startswith(prefix) and record.local.kind not in (ABSENT, DIRECTORY)
        if not is_ignore_file(path) and not ignore_rules.is_ignored(path, False)
    )


def has_files(
    root: Path, ignore_rules: IgnoreRules, unreadable: dict[bytes, str] | None = None, start: bytes = b""
) -> bool:
    """Return whether a directory has a file other than ignore files. Errors are added to `unreadable`."""
    entries = walk(os.fsencode(root), ignore_rules, {} if unreadable is None else unreadable, start=start)
    return any(
        signature and not stat.S_ISDIR(signature[0]) and not is_ignore_file(path)
        for path, signature in entries
    )


def is_ignore_file(path: bytes) -> bool:
    return path.rpartition(b"/")[2] == IGNORE_FILE


def pause_message(root: Path, state: str) -> str:
    return (
        f"{root} is suddenly {state}, so synchronization is paused and nothing is deleted or written. "
        "Mount its volume, or create any file in it to restore the other files from the cluster"
    )
