"""Which entries of other members a store on a full disk takes, although it lacks earlier ones.

It needs the system keyspace to hand off its shards, and tombstones to gain space. Tombstones of other policies than
`lww` are left out, because they can be a part of a write whose value is in another row.
"""

from __future__ import annotations

from ..core.rows import Entry
from ..keyspaces.definitions import SYSTEM_KEYSPACE
from ..keyspaces.index import Keyspaces
from ..replica.replica import Replica


def may_fit(keyspaces: Keyspaces, entry: Entry) -> bool:
    """Return whether an entry is of a kind that a full disk stores. The sender can tell this."""
    return entry.keyspace == SYSTEM_KEYSPACE or (entry.value is None and keyspaces.is_lww(entry.keyspace))


def takes_no_space(replica: Replica, entry: Entry) -> bool:
    """Return False for an entry of a key that the store has no row for. Such tombstones would use up the reserve."""
    return (
        entry.keyspace == SYSTEM_KEYSPACE or replica.newest_or_error((entry.keyspace, entry.key)) is not None
    )
