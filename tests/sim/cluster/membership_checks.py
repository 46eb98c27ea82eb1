"""Continuously checks every node's view of the members: a reachable node is never declared dead.

I9: if x has had a working link to y for a while, and y to j (or y is j), then j does not consider x dead, whichever
other nodes are partitioned, paused or down. Because two majorities share a member, two nodes that are each linked
to a majority never consider each other dead.
"""

from collections.abc import Callable
from itertools import permutations
from typing import TYPE_CHECKING

from peernode.protocol.membership.table import Member, MemberState

from .checks import Violation

if TYPE_CHECKING:
    from .hosts import Host, Pipe

STABLE_LINK_S = 0.8
"""The time a link must work before I9 applies: a heartbeat each way, and another that reports the first."""


OVERDUE_FRAME_S = 0.25
"""A link counts as working only if no control frame on it is overdue by more than this.

An open path is not enough, because TCP retransmits with a delay after a partition heals.
"""


class MembershipViews:
    """Inspects the member tables of all nodes. `reaches(a, b)` returns whether packets get from a to b."""

    def __init__(self, hosts: dict[str, Host], reaches: Callable[[str, str], bool]) -> None:
        self._hosts, self._reaches = hosts, reaches
        self._since: dict[tuple[str, str], tuple[Pipe | None, float]] = {}
        self.said: set[tuple[str, str, str]] = set()
        """Every member state change, as (observer, subject, state), since a scenario last cleared this set."""

    def look(self, now: float) -> None:
        """Record which links work, and check that no node considers a reachable member dead (I9)."""
        for one, other in permutations(sorted(self._hosts), 2):
            pipe = self._link(one, other, now)
            previous, _ = self._since.get((one, other), (None, now))
            if pipe is None or pipe is not previous:
                self._since[one, other] = (pipe, now)
        for observer, subject in permutations(sorted(self._hosts), 2):
            if self.state(observer, subject) is MemberState.DEAD:
                self._check_dead(observer, subject, now)

    def member(self, observer: str, subject: str) -> Member | None:
        """Return the observer's member table row for `subject`, or None if it has none or is down."""
        node = self._hosts[observer].node
        return (
            node.components.membership.table.members.get(self._hosts[subject].keys.node_id)
            if node is not None
            else None
        )

    def state(self, observer: str, subject: str) -> MemberState | None:
        member = self.member(observer, subject)
        return member.state if member is not None else None

    def connected_for_s(self, one: str, other: str, now: float) -> float:
        """Return how long the current link between two nodes has worked without interruption, or 0."""
        pipe, since_s = self._since.get((one, other), (None, now))
        return now - since_s if pipe is not None else 0.0

    def text(self) -> str:
        """Describe every member that some node does not consider alive, with the reason, for a failure message."""
        lines = []
        for observer, subject in permutations(sorted(self._hosts), 2):
            member = self.member(observer, subject)
            if member is not None and member.state is not MemberState.ALIVE:
                lines.append(f"  {observer} calls {subject} {member.state}: {member.reason}")
        return "\n".join(lines)

    def _check_dead(self, observer: str, subject: str, now: float) -> None:
        for witness in sorted(self._hosts):
            reaches_subject = (
                self.connected_for_s(subject, witness, now) >= STABLE_LINK_S if witness != subject else False
            )
            reaches_observer = (
                witness == observer or self.connected_for_s(witness, observer, now) >= STABLE_LINK_S
            )
            if reaches_subject and reaches_observer:
                raise Violation(
                    f"I9: {observer} declares {subject} dead, which still reaches {witness}\n{self.text()}"
                )

    def _link(self, one: str, other: str, now: float) -> Pipe | None:
        hosts = (self._hosts[one], self._hosts[other])
        if any(host.node is None or host.is_paused for host in hosts):
            return None
        if not (self._reaches(one, other) and self._reaches(other, one)):
            return None
        pipes = (pipe for pipe in hosts[0].pipes.values() if pipe.up and pipe.other(one)[0] == other)
        pipe = next(pipes, None)
        if pipe is None or any(pipe.unacked.values()):
            return None
        queues = (pipe.queues[name, False] for name in (one, other))
        return None if any(it and now > it[0][0] + OVERDUE_FRAME_S for it in queues) else pipe
