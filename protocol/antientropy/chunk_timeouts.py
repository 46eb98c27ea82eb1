"""Decides how long a sync session waits for its next chunk.

A missing chunk was either dropped by its sender, or is still crossing a slow network. Time during which the link is
receiving any message therefore does not count toward the timeout: either that message is the chunk, or the chunk may
be queued behind it. A congested network can also deliver nothing for a while, so a chunk gets at least as long as the
previous one took. A chunk that arrives after a timeout shows that the timeout was too short.
"""

from collections.abc import Callable

from ..limits import SYNC_TIMEOUT_FACTOR_MAX
from ..links.peer import TransferClock
from ..types import LinkId
from .pull_session import PullSession


class ChunkTimeouts:
    """The chunk timeout of each link. It starts at `initial_s`, and doubles with each chunk that arrives too late.

    `clock_of` returns the `TransferClock` of a link.
    """

    def __init__(self, initial_s: float, clock_of: Callable[[LinkId], TransferClock]) -> None:
        self._initial_s, self._clock_of = initial_s, clock_of
        self._factors: dict[LinkId, int] = {}
        """The multiple of the initial timeout, for each link on which a session has timed out."""

    def deadline_s(self, session: PullSession) -> float:
        clock = self._clock_of(session.link)
        # In the middle of a message, the response to a new request could not arrive any sooner.
        factor = SYNC_TIMEOUT_FACTOR_MAX if clock.is_running else self._factors.get(session.link, 1)
        timeout_s = max(self._initial_s * factor, session.last_wait_s)
        return session.last_progress_s + clock.total_s - session.link_transfer_s + timeout_s

    def restart(self, session: PullSession, now_s: float) -> None:
        session.last_progress_s, session.link_transfer_s = now_s, self._clock_of(session.link).total_s

    def on_timeout(self, link: LinkId) -> None:
        self._factors.setdefault(link, 1)

    def on_late_chunk(self, link: LinkId, running: PullSession | None, now_s: float) -> None:
        """Double a link's timeout, because a chunk has arrived after its session timed out.

        The timeout of the link's `running` session starts again, because its chunks may be queued behind the late
        one. Nothing changes on a link without a recorded timeout.
        """
        if link in self._factors:
            self._factors[link] = min(2 * self._factors[link], SYNC_TIMEOUT_FACTOR_MAX)
            if running is not None:
                self.restart(running, now_s)

    def reset(self, link: LinkId) -> None:
        self._factors.pop(link, None)
