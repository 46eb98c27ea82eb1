"""The state of a leaf's link to a member, which ends with that link."""

from __future__ import annotations

from collections import deque

import msgspec

from ...replica.store import Origin
from ...types import FullKey, LinkId, NodeId
from .messages import START, Compared, Page, Position, Push, Standing

ROUND_RETRY_S = (0.5, 600.0)
"""The first and the longest delay before another round, after one that has left a difference."""
PUSH_RETRY_S = (0.05, 30.0)


class Round(msgspec.Struct):
    """One comparison of all ranges with the member.

    It `is_spoiled` if changes were missed in the meantime, or a failed commit has lost rows.
    """

    spans: deque[FullKey]
    after: Position = START
    is_whole: bool = False
    is_spoiled: bool = False
    has_lost_rows: bool = False


class Connection(msgspec.Struct):
    """The state of one link. `is_complete` means that a round has ended, and no row was missed since."""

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
    """The page that waits for its rows to become durable, and the time of its digest."""
    round_at_s: float = 0.0
    round_retry_s: float = ROUND_RETRY_S[0]
    was_full: bool = False
    push: Push | None = None
    push_at_s: float = 0.0
    push_tried_s: float = 0.0
    push_retry_s: float = PUSH_RETRY_S[0]
    upload_problem: str = ""
    compared: Compared | None = None
    """The last such message that was sent."""
    wanted: int = 0
    asked: int = 0
    answered: int = 0
    """The numbers of the last `AskMember`, of the last that was sent, and of the one that `standing` answers."""
    standing: Standing | None = None
