"""Graceful leave: answers the transactions that have begun, gives up any role in deciding conditions, waits until
the disk and all linked peers have this node's writes, and then announces the leave.

membership/leave_acks.py then waits for the announcement to be acknowledged.
"""

from collections.abc import Mapping
from math import inf
from typing import Protocol

from ..antientropy.receiver import SyncReceiver
from ..core.component import Component, InputHandler
from ..core.turn import Turn
from ..inputs import Input
from ..limits import COMMITS_DRAIN_S
from ..membership.membership import Membership
from ..replica.replica import Replica


class Leave(Input, frozen=True):
    """A request to leave gracefully: wait until peers have this node's writes, announce the leave, then emit
    `Shutdown`. `departs` is false if the node is only being stopped.
    """

    drain_timeout_s: float
    ack_timeout_s: float
    departs: bool = False


class DrainParticipant(Protocol):
    """A component with work that should finish before the node leaves."""

    def begin_drain(self) -> None: ...

    @property
    def is_drained(self) -> bool: ...


class RoleHolder(Protocol):
    """A component with a role that another member should take over before the node leaves."""

    def begin_drain(self) -> None: ...
    def is_drained(self, turn: Turn) -> bool: ...


class Drain(Component):
    """Delays a graceful leave until linked peers have this node's writes, or until a timeout."""

    def __init__(
        self,
        replica: Replica,
        sync: SyncReceiver,
        membership: Membership,
        participant: DrainParticipant,
        transactions: DrainParticipant,
        conditions: RoleHolder,
    ) -> None:
        self._replica = replica
        self._sync = sync
        self._membership = membership
        self._written_at_start = (replica.origin, replica.versions.own_head)
        self._participant = participant
        self._transactions = transactions
        self._conditions = conditions
        self._answered_seq: int | None = None
        """This node's last sequence number, durable or not, when it had answered its last transaction."""
        self._leave: Leave | None = None
        self._until_s = inf

    @property
    def has_started(self) -> bool:
        return self._leave is not None

    @property
    def deadline_s(self) -> float:
        return self._until_s

    def input_handlers(self) -> Mapping[type, InputHandler]:
        return {Leave: self._on_leave}

    def _on_leave(self, turn: Turn, leave: Leave) -> None:
        if self._leave is None:
            self._leave = leave
            self._until_s = turn.now.mono_s + COMMITS_DRAIN_S
            self._transactions.begin_drain()
            self._participant.begin_drain()
            self._conditions.begin_drain()

    def leave_if_drained(self, turn: Turn) -> None:
        """Announce a pending leave once all linked peers have this node's writes, or the drain has timed out."""
        if self._leave is None:
            return
        turn.flush_now()  # the values of an acknowledged commit may still be waiting to share a later sync
        if self._membership.is_leaving:
            return
        staged_seq = self._replica.versions.staged_head(self._replica.origin)
        if self._answered_seq is None:
            is_drained = (
                not self._leave.drain_timeout_s or self._conditions.is_drained(turn)
            ) and self._transactions.is_drained
            if not is_drained and turn.now.mono_s < self._until_s:
                return
            self._answered_seq = staged_seq
            self._until_s = turn.now.mono_s + self._leave.drain_timeout_s
        written = self._replica.origin, self._replica.versions.own_head
        lacking = self._sync.peer_heads.peers_lacking(*written)
        is_stored = self._replica.versions.own_head >= min(self._answered_seq, staged_seq)
        if (lacking or not is_stored or not self._participant.is_drained) and turn.now.mono_s < self._until_s:
            for node in lacking:
                self._membership.heartbeats.ask_if_spared(node, turn.now.mono_s)
            return
        self._until_s = inf
        is_replicated = self._sync.peer_heads.count_holders(*written) > 0
        if written != self._written_at_start and not is_replicated and self._membership.table.members:
            note = "no other member is known to have all of this node's writes: keep this data directory"
            turn.log("handover.incomplete", note=note)
        self._membership.leave(turn, self._leave.ack_timeout_s, departs=self._leave.departs)
