"""Delays a forward step of cluster time until the TTLs that were set before it have moved along.

A TTL is stored as a moment. If cluster time stepped past that moment, the key would end at once, although little time
has passed. The author of the TTL therefore moves it by the step (ttl_mover.py). A node applies a forward step only
when its own TTLs have moved, and when its peers have had time to move theirs. It applies a backward step at once.

A *frame* is the sum of all steps that the node has applied in this run. It identifies the time by which a TTL was
set.
"""

from math import inf
from typing import Protocol

from .limits import FIXED_EXPIRIES_MAX
from .types import NodeId

STEP_MS = 1000
"""The change of cluster time above which it is a step. Smaller ones are measurement errors."""

PEER_WAIT_S = 2.0
"""How long linked nodes may take to learn of a step, and to exchange the TTLs that it has moved."""

DELAY_MAX_S = 30.0
"""The longest delay of a step, for a node that has very many TTLs, or cannot write."""


class TtlHolder(Protocol):
    """One of the node's stores."""

    def on_step(self, now_s: float) -> None:
        """Take note that the frame or the target has changed."""

    def has_moved_ttls(self) -> bool:
        """Return whether the TTLs that this node has set are durably in the target frame."""

    def has_ttls(self) -> bool:
        """Return whether any key of the store has a TTL, from this node or another."""

    def has_writes_of(self, node: NodeId, now_s: float) -> bool:
        """Return whether the store has the writes that a peer has announced, and with them its moved TTLs."""


class TimeSteps:
    """Decides when this node's cluster time follows the clocks. Times are offsets from the monotonic clock."""

    def __init__(self, offset_ms: float) -> None:
        self._offset_ms = offset_ms
        self.holders: list[TtlHolder] = []
        self.frame_ms = 0
        self.target_ms = 0
        """The frame after the step that is being delayed, or else `frame_ms`."""
        self._delayed_since_s = self._shared_since_s = inf
        self._wait_s = 0.0
        self.fixed: set[int] = set()
        """The hashes of (key, expiry) for the expiries that clients have given as a date, which no step moves."""

    @property
    def is_delaying(self) -> bool:
        return self.target_ms != self.frame_ms

    def review(self, offset_ms: float, now_s: float, *, is_shared: bool) -> float:
        """Return by how much cluster time stays behind `offset_ms`, the time that the clocks show.

        `is_shared` is whether peers use that time too, and no time service has confirmed it.
        """
        step_ms = round(offset_ms - self._offset_ms)
        target_ms = self.frame_ms + (step_ms if abs(step_ms) > STEP_MS else 0)
        if step_ms > STEP_MS:
            if not self.is_delaying:
                was_shared = now_s >= self._shared_since_s + PEER_WAIT_S / 2
                self._wait_s = PEER_WAIT_S * (was_shared and any(store.has_ttls() for store in self.holders))
                self._delayed_since_s = now_s
            if abs(target_ms - self.target_ms) > STEP_MS or not self.is_delaying:
                self._set(self.frame_ms, target_ms, now_s)
            if not self._may_step(now_s):
                return step_ms
            target_ms = self.target_ms
        if (target_ms, target_ms) != (self.frame_ms, self.target_ms):
            self._set(target_ms, target_ms, now_s)
        self._offset_ms = offset_ms
        self._shared_since_s = min(self._shared_since_s, now_s) if is_shared else inf
        return 0

    def fix(self, key: bytes, expires_ms: int) -> None:
        """Record that a client has given a key's expiry as a date."""
        if len(self.fixed) < FIXED_EXPIRIES_MAX:
            self.fixed.add(hash((key, expires_ms)))

    def may_move(self, key: bytes, expires_ms: int, by_ms: int) -> bool:
        """Return whether an expiry may be moved. If there were too many dates to record, none is brought forward."""
        return hash((key, expires_ms)) not in self.fixed and (
            by_ms > 0 or len(self.fixed) < FIXED_EXPIRIES_MAX
        )

    def _may_step(self, now_s: float) -> bool:
        delay_s = now_s - self._delayed_since_s
        have_moved = all(store.has_moved_ttls() for store in self.holders)
        return delay_s >= DELAY_MAX_S or (have_moved and delay_s >= self._wait_s)

    def _set(self, frame_ms: int, target_ms: int, now_s: float) -> None:
        self.frame_ms, self.target_ms = frame_ms, target_ms
        for store in self.holders:
            store.on_step(now_s)
