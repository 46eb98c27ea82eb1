"""Selects the recently advanced sequences that heartbeats announce.

Each is repeated for a while, because heartbeats can be lost.
"""

from math import inf

from ..types import NodeId

SequenceId = tuple[NodeId, int]
"""The scope of a sequence number: (node, lineage) for stored entries, or (author, run) for gossip messages."""


class Announcements:
    """A round-robin queue of recently advanced sequences to announce in heartbeats.

    Each is repeated for `repeat_s` seconds. One heartbeat carries at most `batch_max`, and the rest wait.
    """

    def __init__(self, repeat_s: float, batch_max: int) -> None:
        self._repeat_s, self._batch_max = repeat_s, batch_max
        self._until_s: dict[SequenceId, float] = {}
        """When to stop announcing each sequence; inf until first announced. The most recently announced is last."""
        self.has_news = False
        """Whether a sequence may have advanced since it was last announced."""

    def add(self, sequence: SequenceId) -> None:
        self.has_news = True
        self._until_s[sequence] = inf

    def drop(self, sequence: SequenceId) -> None:
        self._until_s.pop(sequence, None)

    def next_batch(self, now_s: float) -> list[SequenceId]:
        """Return the sequences to announce in this heartbeat, and move them to the back of the queue."""
        for sequence in [sequence for sequence, until_s in self._until_s.items() if until_s <= now_s]:
            del self._until_s[sequence]
        chosen = list(self._until_s)[: self._batch_max]
        for sequence in chosen:
            self._until_s[sequence] = min(self._until_s.pop(sequence), now_s + self._repeat_s)
        self.has_news = inf in self._until_s.values()
        return chosen
