"""The parts of a directory's status report that describe its changes."""

from collections import deque
from collections.abc import Callable
from typing import Any

from ...limits import RECENT_CHANGES_MAX, REPORTED_NAMES_MAX
from ..forgotten_deletes import stored_ms_of
from ..stalls import STALLED
from .ignore.rules import IgnoreRules
from .path_versions import DIRECTORY, FILE, LINK, PathRecord, display_path
from .safeguards.missing_files import is_ignore_file
from .state_db import StateDb


class RecentChanges:
    """The latest changes of files and links that a bridge has sent or applied, newest first."""

    def __init__(self) -> None:
        self.items: deque[dict[str, Any]] = deque(maxlen=RECENT_CHANGES_MAX)

    def observe(self, path: bytes, before: PathRecord, after: PathRecord) -> None:
        """Note the outcome of a path's merge."""
        had_file, has_file = (record.local.kind in (FILE, LINK) for record in (before, after))
        if after.version and before.seen_changes[:1] != after.seen_changes[:1] and (had_file or has_file):
            change = "changed" if had_file and has_file else "added" if has_file else "deleted"
            at_ms = stored_ms_of(after.context, after.version.at_ms)
            self.items.appendleft(
                {
                    "path": display_path(path),
                    "change": change,
                    "node": after.version.node[:64],
                    "at_ms": at_ms,
                }
            )


def stall_problem(path: bytes | None, is_transferring: Callable[[bytes], bool]) -> list[str]:
    """Return a list with the warning that `path` makes no progress in syncing, or an empty list for None."""
    if path is None:
        return []
    cause = (
        "its transfer does not advance; see: peernode sync status"
        if is_transferring(path)
        else "it keeps changing, or waits for another path; stop its writer, or list it in .peernodeignore"
    )
    return [f"{display_path(path)} has not been synchronized {STALLED}: {cause}"]


def local_change_fields(
    state_db: StateDb, ignore_rules: IgnoreRules, checksum: int, *, is_receive_only: bool, is_on_leaf: bool
) -> dict[str, Any]:
    """Return the fields of a report that list the local changes which are never sent.

    These are all changes in a receive-only directory, and a leaf's changes to the members' ignore files. They also
    alter the checksum `total`, so that a comparison of checksums alone shows the difference.
    """
    paths = sorted(
        path
        for path in state_db.local_changes
        if is_receive_only or (is_on_leaf and is_ignore_file(path) and state_db.get(path).version)
        if not ignore_rules.is_ignored(path, state_db.get(path).local.kind == DIRECTORY)
    )
    return {
        "total": checksum + len(paths),
        "receive_only": is_receive_only,
        "local_change_count": len(paths),
        "local_changes": [display_path(path) for path in paths[:REPORTED_NAMES_MAX]],
    }
