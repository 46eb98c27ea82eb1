"""Crashes nodes exactly between two steps of the commit protocol.

A crash at a random time rarely hits the few milliseconds between two phases. A `CrashTrigger` waits for the n-th
time that any node reaches a crash point, and that node is killed there.
"""

from enum import Enum


class CrashPoint(Enum):
    """A point in the commit protocol at which the simulation can kill a node."""

    PREPARE_SENT = "a coordinator has sent PREPARE"
    FIRST_VOTE = "a coordinator has heard the first vote"
    FIRST_PROMISE = "a node that recovers a transaction has received the first promise"
    ACCEPTED = "ballot 1 is accepted by a majority, and its coordinator does not know it yet"
    DECIDED = "a coordinator has answered its client, and nothing of that is durable"
    STAGED = "a voter has staged a record that is not durable"
    DURABLE = "a voter's record is durable, and it has notified no other node"


class CrashTrigger:
    """Fires the n-th time that any node reaches one crash point."""

    def __init__(self, point: CrashPoint, countdown: int) -> None:
        self.point, self._countdown = point, countdown

    def fires(self, point: CrashPoint) -> bool:
        """Count one visit to `point`, and return whether the visiting node must crash now."""
        if point is not self.point:
            return False
        self._countdown -= 1
        return self._countdown == 0
