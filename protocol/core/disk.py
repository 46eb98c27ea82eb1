"""The core's view of the disk, which the runtime keeps up to date with the input `DiskChecked`."""

from __future__ import annotations

from math import inf

import msgspec


class DiskCondition(msgspec.Struct):
    """What the runtime knows about the disk that all stores of a node share."""

    problem: str = ""
    """Why the disk is not expected to store further rows, or an empty string."""
    has_lost_commits: bool = False
    """Whether acknowledged writes are gone from the disk, and neither a sync nor an operator has dealt with that."""
    is_full: bool = False
    """Whether a commit has failed, and the file system has no free space apart from the reserve.

    Commits that add no user data then use the store's reserve. A commit that fails takes all later staged ones with
    it, so the node refuses values before it stages them.
    """
    room_bytes: float = inf
    """Roughly how much new shard replicas may still take."""
