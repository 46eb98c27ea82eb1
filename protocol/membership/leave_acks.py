"""The last step of a graceful leave: waits, up to a timeout, until reachable members acknowledge the announcement."""

import msgspec

from ..core.effects import Shutdown
from ..core.turn import Turn
from ..types import NodeId
from .record import LeaveAck
from .table import MemberTable
from .topology.active_link import ActiveLink
from .topology.dialer import Dialer


class PendingLeave(msgspec.Struct):
    """A leave that this node has announced, and the members that have not acknowledged it yet.

    `incarnation` is the version of this node's member record that first announced the leave.
    """

    unacknowledged: set[NodeId]
    deadline_s: float
    incarnation: int

    def on_ack(self, node: NodeId, ack: LeaveAck, run: int) -> None:
        if ack.run == run and ack.incarnation >= self.incarnation:
            self.unacknowledged.discard(node)

    def on_link_down(self, node: NodeId, *, duplicate: bool) -> None:
        """Stop waiting for a peer whose link has closed, unless it was a duplicate and another link remains."""
        if not duplicate:
            self.unacknowledged.discard(node)

    def shut_down_if_done(self, turn: Turn, table: MemberTable, dialer: Dialer) -> None:
        """Emit `Shutdown` once all reachable members have acknowledged the leave, or the deadline has passed."""
        self.unacknowledged &= reachable_members(table, dialer)
        if not self.unacknowledged or turn.now.mono_s >= self.deadline_s:
            turn.emit(Shutdown())


def reachable_members(table: MemberTable, dialer: Dialer) -> set[NodeId]:
    """Return the members that a leave announcement can reach: those linked, or with no failed dial yet.

    Unlinked members count because this node may have just started, or may be switching links after both ends dialed
    at once.
    """
    return {
        node
        for node, contact in dialer.by_node.items()
        if isinstance(contact, ActiveLink)
        or (contact.attempts == 0 and table.is_expected(node) and node not in dialer.overlay.routes)
    }
