"""The local view of each keyspace's primary lease. The voters may have a newer lease."""

from typing import NamedTuple

from ...commit.interfaces import CommittedStore, UnreadableEntry
from ...keyspaces.primary_lease_record import LEASE_KEY, PrimaryLease, decode
from ...membership.membership import Membership
from ...membership.table import GONE_STATES


class FencedLease(NamedTuple):
    """A primary lease and its fencing token, which is the timestamp at which the lease was committed."""

    lease: PrimaryLease
    fence: int


class LeaseView:
    """Reads primary leases from the local replica. `own` is the lease value that names this process."""

    def __init__(self, own: PrimaryLease, committed_store: CommittedStore, membership: Membership) -> None:
        self.own = own
        self._committed_store = committed_store
        self._membership = membership

    def get(self, keyspace: int) -> FencedLease | None:
        """Return the locally stored lease of a keyspace, or None if it is missing or corrupt."""
        try:
            row = self._committed_store.newest((keyspace, LEASE_KEY))
        except UnreadableEntry:
            return None
        lease = decode(row.value) if row is not None else None
        return FencedLease(lease, row.hlc) if row is not None and lease is not None else None

    def is_own(self, current: FencedLease | None) -> bool:
        return current is not None and current.lease == self.own

    def is_holder_gone(self, current: FencedLease) -> bool:
        """Return whether the node that holds a lease has restarted, died or left the cluster."""
        if current.lease.node == self.own.node:
            return current.lease != self.own
        member = self._membership.table.members.get(current.lease.node)
        return member is None or member.state in GONE_STATES or member.run > current.lease.run
