"""Publishes in this node's member record why it cannot vote, so that other members do not count on its vote."""

from collections.abc import Mapping

from ..core.component import Component, InputHandler
from ..core.turn import Turn
from ..inputs import Input
from ..limits import TAG_CHARS_MAX
from .membership import Membership


class SetVotingStatus(Input, frozen=True):
    """Updates this node's published voting status.

    `cannot_vote` is the reason why it cannot vote, or empty if it can.
    """

    cannot_vote: str


class VotingStatus(Component):
    """Publishes why this node cannot vote. The reason is not stored, because it is most often a full disk."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership

    def input_handlers(self) -> Mapping[type, InputHandler]:
        return {SetVotingStatus: self._publish}

    def _publish(self, turn: Turn, status: SetVotingStatus) -> None:
        record, reason = self._membership.record, status.cannot_vote[:TAG_CHARS_MAX]
        if reason != record.cannot_vote and not record.left:
            self._membership.publish_record(turn, cannot_vote=reason)
