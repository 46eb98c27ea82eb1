"""Determines when each old version of a synchronized file was current, in cluster time.

A change is dated by the daemon that first stored it, so its time does not depend on when it reaches this machine, or
on a modification time that a user has set. A change that is sent late, as after its `peernode files` was stopped,
carries the time that its inodes show. A version is known to have been current only until its direct successor. If
this machine has missed that, the history has a gap, in which `files recover` does not guess. The sender can forge all
of these times, so the arrival of a change is recorded too.
"""

import os
from contextlib import suppress
from pathlib import Path

from ....limits import DIRECTORY_PATHS_MAX
from ...cluster_clock import TOLERANCE_MS, ClusterClock
from ...forgotten_deletes import stored_ms_of
from ...versions import ItemVersion, StoredVersions, nearest_ancestors
from ..path_versions import ABSENT, FILE, PathRecord, PathState, body_of, parents_of, times_of
from ..state_db import StateDb
from .archive import KeptVersion

SUCCESSORS_MAX = 10_000
"""How many changes are remembered between their announcement and their merge. Any others may leave a gap."""


class Timeline:
    """Describes the versions that a bridge replaces, with the period in which each was current."""

    def __init__(self, root: Path, state_db: StateDb, clock: ClusterClock) -> None:
        self._root = root
        self._state_db = state_db
        self._clock = clock
        self._replaced_ms: dict[tuple[bytes, bytes], int] = {}
        """When each change was replaced, by (path, change id).

        The id b"" stands for the time before a path's first change.
        """
        self._local_ms: dict[bytes, int] = {}
        """For each path, the latest time at which its local change can have been made, by this machine's clock."""

    def observe(self, path: bytes, version: ItemVersion, context: str) -> None:
        """Note a version that the watch has announced. A later one may replace it before it is merged."""
        if version.change not in self._state_db.get(path).seen_changes:
            if len(self._replaced_ms) >= SUCCESSORS_MAX:
                del self._replaced_ms[next(iter(self._replaced_ms))]
            self._replaced_ms.setdefault((path, parent_of(version)), changed_ms(version, context))

    def observe_local(self, path: bytes, *, is_missing: bool) -> None:
        """Record the latest time at which a local change can have been made, from the ctimes of the inodes.

        Call this before the bridge itself changes the directory. A path also changes when one of its parents is
        renamed, and a delete shows only in the parents.
        """
        changed_ns = 0
        for name in (path, *parents_of(path)):
            if name or is_missing:
                with suppress(OSError):
                    changed_ns = max(changed_ns, (self._root / os.fsdecode(name)).lstat().st_ctime_ns)
        if len(self._local_ms) >= DIRECTORY_PATHS_MAX:
            self._local_ms.clear()
        self._local_ms[path] = changed_ns // 10**6

    def dated(self, path: bytes, record: PathRecord, edit: ItemVersion) -> ItemVersion:
        """Return a local edit, with the time at which it was made attached if it is being sent late."""
        date_ms = self._clock.from_local(self._local_ms.get(path, 0))
        is_late = (
            self._state_db.content_since_ms(path, record) < date_ms < self._clock.now_ms() - TOLERANCE_MS
        )
        return edit.with_date(date_ms) if is_late else edit

    def replaced_here(
        self, path: bytes, record: PathRecord, old: PathState, new: ItemVersion, at_ms: int = 0
    ) -> KeptVersion:
        """Describe the state `old`, which `new` replaces on this machine, now or at `at_ms`."""
        since_ms = self._since_ms(path, record, old)
        until_ms = max(at_ms or self._clock.now_ms(), since_ms + 1)
        is_deleted = body_of(new).kind == ABSENT
        return KeptVersion(
            path, old.summary, old.size, since_ms, new.node, is_deleted, False, until_ms, until_ms
        )

    def replaced_by(
        self, path: bytes, record: PathRecord, old: PathState, winner: ItemVersion, stored: StoredVersions
    ) -> KeptVersion:
        """Describe the state `old`, which the cluster has replaced by `winner`, perhaps long ago."""
        since_ms = self._since_ms(path, record, old)
        context = stored.sibling_contexts.get(winner.change, stored.context)
        if (until_ms := changed_ms(winner, context)) <= since_ms:  # an earlier change has won a conflict
            until_ms = max(stored_ms_of(context, winner.at_ms), since_ms + 1)
        change = record.version.change if record.version else b""
        if parent_of(winner) == change and not stored.is_forgotten:
            certain_ms = until_ms
        else:
            certain_ms = min(max(self._replaced_ms.get((path, change), 0), since_ms + 1), until_ms)
        is_deleted = body_of(winner).kind == ABSENT
        kept = KeptVersion(
            path, old.summary, old.size, since_ms, winner.node, is_deleted, False, until_ms, certain_ms
        )
        is_new_path = record.local.kind == ABSENT and not is_deleted
        return kept._replace(arrived_ms=self._clock.now_ms()) if old.kind != ABSENT or is_new_path else kept

    def _since_ms(self, path: bytes, record: PathRecord, old: PathState) -> int:
        if record.has_local_change and old.kind == FILE and record.signature:
            return min(
                old.modified_ns // 10**6, self._clock.from_local(times_of(record.signature)[1] // 10**6)
            )
        return self._state_db.content_since_ms(path, record)


def parent_of(version: ItemVersion) -> bytes:
    return next(iter(nearest_ancestors(version.past)), b"")


def changed_ms(version: ItemVersion, context: str) -> int:
    """Return when a version was made, in cluster time.

    That is its `date_ms` if it was sent late, and otherwise the time at which it was stored. A `touch` stores a
    version again without changing its `at_ms`, so `at_ms` is used in that case.
    """
    stored_ms, body = stored_ms_of(context, version.at_ms), body_of(version)
    is_touched = body.kind == FILE and 0 < version.at_ms < body.modified_ns // 10**6 <= stored_ms
    return version.date_ms or (version.at_ms if is_touched else stored_ms)
