"""Which entries of other members a store on a full disk takes, although it lacks earlier ones, and when it pulls.

It needs the system keyspace to hand off its shards, and tombstones to gain space. Tombstones of other policies than
`lww` are left out, because they can be a part of a write whose value is in another row.
"""

from __future__ import annotations

from math import inf

from ..config import Config
from ..core.disk import DiskCondition
from ..core.rows import Entry
from ..keyspaces.definitions import SYSTEM_KEYSPACE, Keyspaces
from ..replica.replica import Replica

FULL_RETRY_MAX_S, QUOTA_RETRY_MAX_S = 600.0, 30.0
"""The longest pause between pulls whose commits fail. Free space ends it, but only a commit shows a raised quota."""


class SpaceWait:
    """Keeps a store from fetching the same entries over and over while its disk cannot take them."""

    def __init__(self, config: Config, disk: DiskCondition) -> None:
        self._config, self._disk = config, disk
        self.is_waiting = False
        """Whether pulls have been put off until the disk has space."""
        self._failing_since_s = inf

    def retry_delay_s(self, now_s: float) -> float:
        """Return the pause after a failed commit of pulled entries. It grows while the disk's problem lasts."""
        self._failing_since_s = min(self._failing_since_s, now_s) if self._disk.problem else now_s
        self.is_waiting |= self._disk.is_full
        limit_s = FULL_RETRY_MAX_S if self._disk.is_full else QUOTA_RETRY_MAX_S
        return max(self._config.sync_idle_s, min(limit_s, (now_s - self._failing_since_s) / 2))

    def poll(self) -> bool:
        """Return True once when the awaited space is there."""
        has_ended = self.is_waiting and not self._disk.is_full
        if has_ended or not self._disk.problem:
            self._failing_since_s = inf
        self.is_waiting &= not has_ended
        return has_ended


def may_fit(keyspaces: Keyspaces, entry: Entry) -> bool:
    """Return whether an entry is of a kind that a full disk stores. The sender can tell this."""
    return entry.keyspace == SYSTEM_KEYSPACE or (entry.value is None and keyspaces.is_lww(entry.keyspace))


def takes_no_space(replica: Replica, entry: Entry) -> bool:
    """Return False for an entry of a key that the store has no row for. Such tombstones would use up the reserve."""
    return (
        entry.keyspace == SYSTEM_KEYSPACE or replica.newest_or_error((entry.keyspace, entry.key)) is not None
    )
