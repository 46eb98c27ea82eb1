"""Divides a member's time among its leaves, and leaves some for its own clients.

Work is measured in rows read. After each request, both that leaf and the member as a whole wait for a time in
proportion to the request's cost.
"""

from heapq import heappop, heappush
from itertools import count
from math import inf

from ....types import NodeId
from .session import Session

MEMBER_ROWS_PER_S = 200_000
"""The rows per second that a member reads for all leaves together."""
MEMBER_BURST_S = 0.005
"""The burst allowance of the rate limit for all leaves together, in seconds. It amounts to about a thousand rows."""
LEAF_ROWS_PER_S = 20_000
LEAF_BURST_S = 2.0
REQUEST_COST = 20
UPLOADED_ROW_COST = 10
"""The cost of one uploaded row, in rows read. It limits a leaf to uploading 2,000 rows a second."""
PACKED_MEMBER_COST = 5
"""The rate-limit cost, in rows read, of converting one element of a collection stored as one value into a row."""
BYTES_PER_ROW = 256
"""The payload bytes that cost as much as reading one row. This limits a leaf to 5 MB a second."""


class Shares:
    """A rate-limited queue of the leaf links that have a request, in the order in which they may be served."""

    def __init__(self) -> None:
        self._waiting: list[tuple[float, int, Session]] = []
        self._order = count()
        self._member_ready_s = -inf
        self._ready_s: dict[NodeId, float] = {}
        """When each leaf may be served next.

        It is kept by enrolled client rather than by link, so that a leaf gains nothing by opening a new link.
        """

    @property
    def deadline_s(self) -> float:
        return max(self._waiting[0][0], self._member_ready_s) if self._waiting else inf

    def add(self, session: Session, now_s: float) -> None:
        if not session.is_scheduled:
            session.is_scheduled = True
            ready_s = max(now_s, self._ready_s.get(session.client, now_s))
            heappush(self._waiting, (ready_s, next(self._order), session))

    def pop_due(self, now_s: float) -> Session | None:
        if self.deadline_s > now_s:
            return None
        _, _, session = heappop(self._waiting)
        session.is_scheduled = False
        return session

    def charge(self, client: NodeId, cost: int, now_s: float) -> None:
        self._member_ready_s = max(self._member_ready_s, now_s - MEMBER_BURST_S) + cost / MEMBER_ROWS_PER_S
        ready_s = max(self._ready_s.get(client, -inf), now_s - LEAF_BURST_S)
        self._ready_s[client] = ready_s + cost / LEAF_ROWS_PER_S
