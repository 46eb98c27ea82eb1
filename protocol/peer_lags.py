"""Tracks how far each peer's cluster time may be behind ours, because it has not followed our steps.

A TTL is a moment in the time of its author, who moves it when that time steps (ttl_mover.py). If only our time has
stepped, the moment comes early here. A start counts as a step from the last stored time, because nothing tells a
machine that was off for a day from one whose clock has gained a day.

A peer is taken to be in the frame (time_steps.py) that it has last shown. If synchronized clocks gave the time then,
and one gives it now, the step was an outage or a pause, through which the peer's time has run on.
"""

from collections.abc import Iterable
from typing import NamedTuple

from .time_steps import STEP_MS, TimeSteps
from .types import NodeId


class Frame(NamedTuple):
    """A frame of this node, and whether a synchronized clock gave the time in it."""

    frame_ms: int = 0
    is_confirmed: bool = False


class PeerLags:
    """The frames of the peers, in terms of this node's `steps`."""

    def __init__(self, steps: TimeSteps) -> None:
        self._steps = steps
        self.common = Frame()
        """The frame of all nodes that `behind` does not list."""
        self.behind: dict[NodeId, Frame] = {}

    def lag_ms(self, author: NodeId, *, is_confirmed: bool) -> int:
        """Return how far an author's time may be behind ours. `is_confirmed` is whether ours is synchronized."""
        return self._lag_of(self.behind.get(author, self.common), is_confirmed)

    def lag_ms_max(self, *, is_confirmed: bool) -> int:
        lag_ms = self._lag_of(self.common, is_confirmed)
        for frame in self.behind.values():
            lag_ms = max(lag_ms, self._lag_of(frame, is_confirmed))
        return lag_ms

    def is_behind(self, frame: Frame) -> bool:
        return self._steps.frame_ms - frame.frame_ms > STEP_MS

    def settle(self, peers: Iterable[NodeId], *, is_confirmed: bool) -> None:
        """Make the present frame the common one, and list those `peers` that are not in it."""
        frames = ((peer, self.behind.get(peer, self.common)) for peer in peers)
        self.behind = {peer: frame for peer, frame in frames if self.is_behind(frame)}
        self.common = Frame(self._steps.frame_ms, is_confirmed)

    def _lag_of(self, frame: Frame, is_confirmed: bool) -> int:
        is_in_doubt = self.is_behind(frame) and not (is_confirmed and frame.is_confirmed)
        return self._steps.frame_ms - frame.frame_ms if is_in_doubt else 0
