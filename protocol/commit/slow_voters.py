"""Tracks the voters for which a coordinator does not wait, such as a witness at a distant site.

A unanimous vote saves a round trip and a disk sync, so a coordinator that has a majority waits a little for the other
votes before it starts ballot 1. Waiting for a voter that always misses that deadline would only add to each write.
This never affects safety.
"""

from collections.abc import Iterable, Set

from ..types import NodeId
from .transaction import TxnId


class SlowVoters:
    """The voters whose vote has missed its deadline, and none of whose votes has come in time since."""

    def __init__(self) -> None:
        self._trials: dict[NodeId, tuple[TxnId, float]] = {}
        """For each slow voter, a transaction that went on without it, and by when its vote would be in time."""

    def includes(self, voters: Set[NodeId]) -> bool:
        return voters <= self._trials.keys()

    def pass_over(self, voters: Iterable[NodeId], txid: TxnId, now_s: float, deadline_s: float) -> None:
        """Record that a transaction goes on without `voters`, whose votes were or are due by `deadline_s`."""
        for voter in voters:
            if voter not in self._trials or self._trials[voter][1] <= now_s:
                self._trials[voter] = txid, deadline_s

    def on_vote(self, voter: NodeId, txid: TxnId, now_s: float) -> None:
        if (trial := self._trials.get(voter)) and trial[0] == txid and now_s < trial[1]:
            del self._trials[voter]
