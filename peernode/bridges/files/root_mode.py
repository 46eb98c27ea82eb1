"""Gives a directory that `peernode files` has created the mode of the directory that it copies."""

import os
import stat
from contextlib import suppress
from functools import reduce
from operator import and_, or_
from pathlib import Path

from ..main_loop import Bridge
from ..version_store import VersionStore, VersionWrite
from ..versions import ID_BYTES, ItemVersion
from .disk.read_only import real_mode
from .path_versions import DIRECTORY, MODE_BITS, MODE_KEY, PathState, body_of
from .state_db import StateDb

MODE_SUFFIX = b"/" + MODE_KEY
USUAL_MODE = 0o755
"""The mode that a directory is taken to have had before, and that is therefore not stored at first."""


def narrowest(modes: list[int]) -> int:
    """Return the mode that permits only what all of `modes` permit. The sticky bit takes a permission away."""
    return reduce(and_, modes) | reduce(or_, modes) & stat.S_ISVTX


def share_modes(store: VersionStore, versions: dict[bytes, ItemVersion]) -> None:
    """Store the mode of each directory among these paths below it, within the grant for that subdirectory."""
    new = {path + MODE_SUFFIX: own for path, own in versions.items() if body_of(own).kind == DIRECTORY}
    puts = []
    for key, stored in store.read(new).items():
        if ({body_of(old).mode for old in stored.versions} or {USUAL_MODE}) != {body_of(new[key]).mode}:
            puts.append(VersionWrite(key, new[key], stored.context))
    store.write(puts, {})


def sync_root_mode(
    bridge: Bridge, store: VersionStore, root: Path, state_db: StateDb, *, has_arrived: bool
) -> None:
    """Store a new mode of the directory, or apply one that `has_arrived` if this command has created the directory.

    A machine that joins can only narrow the stored mode. Raises OSError and PeernodeError.
    """
    mode, known = real_mode(root.stat().st_mode) & MODE_BITS[DIRECTORY], state_db.meta.get("mode")
    is_changed = mode != (USUAL_MODE if known is None else known)
    if not (is_changed or (has_arrived and state_db.meta.get("is_created"))):
        return
    stored = store.read([MODE_KEY])[MODE_KEY]
    modes = [body_of(version).mode for version in stored.versions]
    if is_changed and not bridge.is_read_only:
        body = PathState(DIRECTORY, mode=narrowest([mode, *modes]) if known is None else mode)
        version = ItemVersion(os.urandom(ID_BYTES), (), bridge.clock.now_ms(), bridge.name, body)
        store.write([VersionWrite(MODE_KEY, version, stored.context)], {})
    elif modes and not is_changed:
        with suppress(PermissionError):  # the file system has no modes
            root.chmod(root.stat().st_mode & stat.S_ISGID | narrowest([0o775, *modes]) | 0o700)
        mode = root.stat().st_mode & MODE_BITS[DIRECTORY]
    state_db.set_meta("is_created", not is_changed)
    state_db.set_meta("mode", mode)
