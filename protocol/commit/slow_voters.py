"""Tracks the voters for which a coordinator does not wait, such as a witness at a distant site.

A unanimous vote saves a round trip, so a coordinator that has a majority waits a little for the other votes. Waiting
for a voter that always misses that deadline would only add to each write. This never affects safety.
"""

from __future__ import annotations

from collections.abc import Iterable, Set

from ..types import NodeId
from .transaction import TxnId


class SlowVoters:
    """The voters whose vote has come more than `patience_s` after the majority's, and none in time since."""

    def __init__(self, patience_s: float) -> None:
        self._patience_s = patience_s
        self._trials: dict[NodeId, tuple[TxnId, float]] = {}
        """For each slow voter, a transaction that went on without it, and by when its vote would be in time."""

    def includes(self, voters: Set[NodeId]) -> bool:
        return voters <= self._trials.keys()

    def pass_over(self, voters: Iterable[NodeId], txid: TxnId, majority_s: float) -> None:
        """Record that a transaction whose other votes had arrived by `majority_s` goes on without `voters`."""
        for voter in voters:
            if voter not in self._trials or self._trials[voter][1] <= majority_s:
                self._trials[voter] = txid, majority_s + self._patience_s

    def on_vote(self, voter: NodeId, txid: TxnId, now_s: float) -> None:
        if (trial := self._trials.get(voter)) and trial[0] == txid and now_s < trial[1]:
            del self._trials[voter]
