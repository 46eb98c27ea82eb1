"""Decides what `PathMerger` does with one path, given the disk, its record and the keyspace. This module does no I/O.

There are two decisions. `choose_backup` says which content must be saved first, because the merge would destroy it
although no user has chosen that. `choose_action` then says whether the path is sent or received.
"""

from enum import Enum, auto
from typing import NamedTuple

from ..versions import ItemVersion, StoredVersions
from .path_versions import (
    ABSENT,
    FILE,
    LINK,
    Distrust,
    PathRecord,
    PathResolution,
    PathState,
    StatSignature,
    body_of,
)


class PathFacts(NamedTuple):
    """What a bridge knows about one path when it plans the merge."""

    path: bytes
    on_disk: PathState
    summary: PathState
    """The summary of `on_disk`, which is kept because computing it hashes the content."""
    signature: StatSignature
    recovered: PathRecord
    """The last synchronized state, corrected for an interrupted send or write."""
    resolution: PathResolution
    """How to treat a difference between `on_disk` and `recovered`."""
    stored: StoredVersions
    winner: ItemVersion | None
    """The cluster's version, or None if the keyspace has none."""

    @property
    def is_edit(self) -> bool:
        """Whether a local difference, if there is one, supersedes the last synchronized version."""
        return self.resolution in (PathResolution.EDIT, PathResolution.BACKDATED_EDIT)

    @property
    def has_new_edit(self) -> bool:
        """Whether a user has changed the path since it was last synchronized."""
        return self.is_edit and self.summary != self.recovered.local

    @property
    def is_stale_and_deleted(self) -> bool:
        """Whether the local content is stale, and the cluster has deleted the path."""
        is_deleted = self.winner is not None and body_of(self.winner).kind == ABSENT
        return is_deleted and self.resolution is PathResolution.OBSOLETE

    @property
    def base(self) -> PathRecord:
        """The record with which the disk is compared, and from which a local change descends."""
        if self.is_edit:
            return self.recovered._replace(distrust=Distrust.NONE)
        if self.is_stale_and_deleted:
            return PathRecord(local=self.summary)  # nothing differs, so the delete is received
        return PathRecord()  # the path counts as new, so it conflicts with the cluster's version

    def after_removal(self) -> PathFacts:
        """Return these facts for a path that no longer exists on disk."""
        return self._replace(on_disk=PathState(), summary=PathState(), signature=())


class Backup(Enum):
    """The content that is saved on this machine before a path is merged."""

    NONE = auto()
    CLUSTER_VERSION = auto()
    """A backdated edit, which may be very old content, is about to replace the cluster's file."""
    LOCAL_FILE = auto()
    """The cluster's delete is about to remove a stale local file."""


class PathAction(Enum):
    """What happens to a path in a directory that sends its changes."""

    RECEIVE = auto()
    """The path is unchanged here, so it follows the keyspace."""
    RESEND = auto()
    """The path is unchanged here, but the keyspace has lost its version, as in a restore."""
    ADOPT = auto()
    """Another node has made the same change, so its version is recorded instead of a new one."""
    SEND = auto()
    """The path has changed here, and becomes a new version."""


def choose_backup(facts: PathFacts) -> Backup:
    """Return which content the merge of a path would lose unless it is saved first."""
    is_stored_file = facts.winner is not None and body_of(facts.winner).kind in (FILE, LINK)
    if facts.resolution is PathResolution.BACKDATED_EDIT and is_stored_file:
        return Backup.CLUSTER_VERSION
    if facts.is_stale_and_deleted and facts.on_disk.kind in (FILE, LINK):
        return Backup.LOCAL_FILE
    return Backup.NONE


def choose_action(facts: PathFacts) -> PathAction:
    """Return whether a path is sent or received."""
    base = facts.base
    if facts.summary == base.local:
        is_lost = base.version and facts.stored.has_lost(base.version.change, base.version.past)
        return PathAction.RESEND if is_lost else PathAction.RECEIVE
    is_same_change = (
        facts.winner
        and not facts.stored.doubt
        and body_of(facts.winner).has_same_content(facts.on_disk)
        and not base.local.has_same_content(facts.summary)
    )
    return PathAction.ADOPT if is_same_change else PathAction.SEND
