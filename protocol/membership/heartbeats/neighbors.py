"""Chooses the peers with which this node exchanges pings while it is quiet.

They are the next members on a ring of ids, among the healthy links of the best kind: those to members that can be
dialed and have the fastest profile. Every partition therefore cuts a link that carries pings.
"""

from ...types import NodeId
from ..table import Member


def choose_neighbors(me: NodeId, linked: list[Member]) -> list[NodeId]:
    """Return the two members next to this node on the ring of ids, among the best connected of `linked`.

    The best connected members watch each other in a ring, and every other member watches two of them. Any partition
    therefore cuts a watched link, and no member's failure is left to a slow observer if a fast one exists.
    """

    def rank(member: Member) -> tuple[bool, float, bool]:
        return member.record.is_behind_nat, member.record.dead_after_s, member.record.is_metered

    best = min(map(rank, linked), default=None)
    ring = sorted(
        (member.node for member in linked if rank(member) == best), key=lambda node: (node < me, node)
    )
    return sorted({*ring[:1], *ring[-1:]})
