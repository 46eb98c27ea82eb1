"""The state of the disk that all stores of a node share.

The runtime measures it (runtime/disk_health.py), and reports each change to the core with the input `DiskChecked`.
"""

from functools import cached_property
from math import inf

import msgspec

LOW_SPACE_DIVISOR = 5
"""The uploads of leaves are limited while less than 1/N of the disk is free."""


class DiskState(msgspec.Struct, frozen=True, dict=True):
    """What is known about the disk at one moment, and the conditions that are derived from it.

    Different callers ask different questions, because a wrong answer has a different cost for each. The answers are
    cached, because every write needs them.

    | Question            | Holds if                          | Who asks                                          |
    |---------------------|-----------------------------------|---------------------------------------------------|
    | `needs_reserve`     | little space is free              | the store's reserve, long Redis commands          |
    | `unwritable_reason` | recent error, no space, or stuck  | completeness, the member record, voting, catalog  |
    | `full_reason`       | any error, or only the reserve    | `/readyz`, `health`, `status`, `INFO`, systemd    |
    | `refuses_values`    | recent error and only the reserve | writes, transactions, pushed and pulled entries   |
    """

    commit_error: str = ""
    """Why the last commit failed, or an empty string if it succeeded."""
    recent_error: str = ""
    """Why a commit or the journal failed, until there is evidence that the disk has space again."""
    lacks_space: bool = False
    """Whether the file system has next to no free space, or cannot be measured."""
    needs_reserve: bool = False
    """Whether the file system has little free space, and is large enough for the store to keep a reserve on it."""
    is_stuck: bool = False
    """Whether commits have waited for a long time without any of them finishing."""
    has_lost_commits: bool = False
    """Whether acknowledged writes are gone from the disk, and neither a sync nor an operator has dealt with that."""
    room_bytes: float = inf
    """Roughly how much new shard replicas may still take. It is infinite if it was not measured."""
    total_bytes: int = 0
    """The size of the file system, or 0 if it was not measured."""
    free_bytes: int = 0
    """The approximate free space of the file system. If that is low, it includes the unused part of the database."""

    @cached_property
    def unwritable_reason(self) -> str:
        """Why further commits are not expected to succeed, even if none has failed yet, or an empty string."""
        if self.recent_error or self.lacks_space:
            return "its disk is full"
        return "its disk does not respond" if self.is_stuck else ""

    @cached_property
    def full_reason(self) -> str:
        """Why the store accepts no writes or only small ones. It is an empty string if the store accepts all writes.

        The reserve can hide a full disk from commits, so this does not wait for one to fail.
        """
        return (
            self.commit_error or self.recent_error or ("the disk is full" if self._has_only_reserve else "")
        )

    @cached_property
    def refuses_values(self) -> bool:
        """Whether the node refuses writes of values without trying to commit them.

        In this state, commits that add no user data still succeed by using the reserve. A value would make its commit
        fail, and all commits staged after it would fail too. If a quota is exceeded, values are still tried, because
        only a commit can show that the quota was raised.
        """
        return bool(self.recent_error) and self._has_only_reserve

    @property
    def needs_probe(self) -> bool:
        """Whether the last commit has failed, and only another commit can show that the disk works again."""
        return bool(self.commit_error) and not self.unwritable_reason

    @property
    def _has_only_reserve(self) -> bool:
        return self.lacks_space and self.needs_reserve


class DiskView:
    """Holds the state that the runtime reported last. The components of all stores of a node share one view."""

    def __init__(self) -> None:
        self.state = DiskState()
        self.sync_s = 0.0
        """How long a sync takes, as of the last commit."""
