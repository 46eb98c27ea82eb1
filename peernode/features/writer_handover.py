"""Lets the failover writers of `sql keep` send their last commits before this node stops on purpose.

A writer reports through `bridge.state` that it has unsent changes, from before it starts its application until it has
released the writer lock. While the node is stopping, the response says how long the node still waits for that. No
`sql keep` then becomes the writer. One of version 0.6 or earlier never reports such changes, so it delays no stop.
"""

from __future__ import annotations

import trio

from ..api.api import FeatureState
from ..bridge_reports import FAILOVER
from ..limits import CLAIM_POLL_S, WRITER_HANDOVER_S
from .expected_bridges import EXPECTED_BRIDGES, BridgeConnection, ExpectedBridges


class WriterHandover:
    """Tracks whether this node is about to stop, and waits for its failover writers."""

    def __init__(self, bridges: ExpectedBridges) -> None:
        self._bridges = bridges
        self._stops = 0
        """The number of stops that are in progress, such as a `leave` and a signal."""
        self._deadline_s = 0.0

    @property
    def writers(self) -> list[BridgeConnection]:
        """The `sql keep` commands whose applications could make commits that a stop would lose."""
        running = self._bridges.running.values()
        return [bridge for bridge in running if bridge.identity.role == FAILOVER and bridge.unsent]

    @property
    def stop_in_ms(self) -> int | None:
        """How much longer this node waits for its writers, or None if it is not stopping."""
        return max(0, int(1000 * (self._deadline_s - trio.current_time()))) if self._stops else None

    async def run(self) -> None:
        """Ask the writers to finish, and wait up to `WRITER_HANDOVER_S` for them. The request ends with `cancel`."""
        if not self._stops:
            self._deadline_s = trio.current_time() + WRITER_HANDOVER_S
        self._stops += 1
        with trio.move_on_at(self._deadline_s):
            while self.writers:  # noqa: ASYNC110
                await trio.sleep(CLAIM_POLL_S)

    def cancel(self) -> None:
        """Withdraw the request of one call of `run`, because the node keeps running."""
        self._stops -= 1


WRITER_HANDOVER = FeatureState(lambda api: WriterHandover(EXPECTED_BRIDGES.get(api)))
