"""Decides how long a sync session waits for its next chunk.

A missing chunk was either dropped by its sender, or is still crossing a slow network. With a fixed timeout, a slow
network would make every session end before its first chunk arrives, and the node would never catch up. A chunk that
arrives after a timeout shows that the timeout was too short.
"""

from __future__ import annotations

from ..limits import SYNC_TIMEOUT_FACTOR_MAX
from ..types import LinkId
from .pull_session import PullSession


class ChunkTimeouts:
    """The chunk timeout of each link. It starts at `initial_s`, and doubles with each chunk that arrives too late."""

    def __init__(self, initial_s: float) -> None:
        self._initial_s = initial_s
        self._factors: dict[LinkId, int] = {}
        """The multiple of the initial timeout, for each link on which a session has timed out."""

    def deadline_s(self, session: PullSession) -> float:
        return session.last_progress_s + self._initial_s * self._factors.get(session.link, 1)

    def on_timeout(self, link: LinkId) -> None:
        self._factors.setdefault(link, 1)

    def on_late_chunk(self, link: LinkId, running: PullSession | None, now_s: float) -> None:
        """Handle a chunk of an aborted session. Those of the link's `running` session may be queued behind it."""
        if link in self._factors:
            self._factors[link] = min(2 * self._factors[link], SYNC_TIMEOUT_FACTOR_MAX)
            if running is not None:
                running.last_progress_s = now_s

    def reset(self, link: LinkId) -> None:
        self._factors.pop(link, None)
