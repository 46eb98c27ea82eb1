"""The state that a leaf keeps for its link to a member, and discards when the link closes."""

from collections import deque

import msgspec

from ....core.turn import Turn
from ....replica.store import Origin
from ....types import FullKey, LinkId, NodeId
from ..link import SendLeafPayload
from ..messages import START, Compared, Page, Position, Push, Request, Standing, encode

ROUND_RETRY_S = (0.5, 600.0)
"""The first and the longest delay before a leaf compares its keys again, after finding a difference."""
PUSH_RETRY_S = (0.05, 30.0)
STEP_S = 0.005
"""The pause between two steps of a leaf's background work, such as erasing keys or retrying refused writes."""


class Round(msgspec.Struct):
    """The progress of one comparison of all of a leaf's keys with the member's, page by page.

    The comparison `is_spoiled` if changes were missed in the meantime, or a failed commit has lost rows.
    `was_ahead` says that the leaf had rows that the member lacked when the comparison began.
    """

    spans: deque[FullKey]
    was_ahead: bool
    after: Position = START
    is_whole: bool = False
    is_spoiled: bool = False
    has_lost_rows: bool = False


class Connection(msgspec.Struct):
    """A leaf's state for its link to a member.

    `is_complete` means that a comparison of all granted keys has ended, and no change was missed since.
    """

    link: LinkId
    member: NodeId
    cluster: bytes
    asked_s: dict[type, float] = {}
    inbox: deque[bytes] = msgspec.field(default_factory=deque)
    inbox_bytes: int = 0
    is_open: bool = False
    is_complete: bool = False
    missed: int = 0
    heads: dict[Origin, int] = {}
    half_synced: list[int] = []
    round: Round | None = None
    unchecked: tuple[Page, int] | None = None
    """The member's page of rows whose digest the leaf has yet to check, and the cluster time of that digest.

    The check waits until the page's rows are durable on the leaf.
    """
    round_at_s: float = 0.0
    round_retry_s: float = ROUND_RETRY_S[0]
    was_full: bool = False
    push: Push | None = None
    push_at_s: float = 0.0
    push_tried_s: float = 0.0
    push_retry_s: float = PUSH_RETRY_S[0]
    upload_problem: str = ""
    compared: Compared | None = None
    """The last `Compared` message that was sent on this link."""
    wanted: int = 0
    asked: int = 0
    answered: int = 0
    """The number of the last `AskMember` request that the member has answered. The answer is in `standing`.

    `wanted` is the number of the latest such request, and `asked` that of the last one that was sent to the member.
    """
    standing: Standing | None = None

    def send(self, turn: Turn, request: Request) -> None:
        self.asked_s[type(request)] = turn.now.mono_s
        turn.emit(SendLeafPayload(self.link, encode(request)))

    def lose_track(self, *, has_lost_rows: bool = False) -> None:
        """Take note that the leaf may lack rows of the member, which only a new comparison can rule out."""
        self.is_complete = False
        if self.round is not None:
            self.round.is_spoiled = True
            self.round.has_lost_rows |= has_lost_rows
