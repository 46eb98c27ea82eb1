"""Holds back the outcome of a commit on a voter until the coordinator's values have arrived.

A coordinator with a slow disk announces a commit as soon as the votes have decided it, before its values are durable
and replicated. A voter could take the values from its own record at once, but each voter would then replicate them
once more. So it only marks the transaction's locks as committed (locks.py), which lets the next transaction vote and
reads proceed, and handles the outcome when the values arrive, or after a timeout.

Until then the transaction is in doubt for all other purposes, and on disk. A crash loses nothing but a message.
"""

from collections.abc import Callable

from ..config import Config
from ..core.turn import Turn
from ..limits import EARLY_OUTCOMES_MAX
from ..types import NodeId
from .interfaces import Timers
from .messages import TxnOutcome
from .transaction import TxnId, coordinator_of
from .voter import LocalVoter


class EarlyOutcomes:
    """The commit outcomes that have arrived before their values. `handle` is called with each when its wait ends."""

    def __init__(
        self,
        config: Config,
        voter: LocalVoter,
        timers: Timers,
        handle: Callable[[Turn, NodeId, TxnOutcome], None],
    ) -> None:
        self._config = config
        self._voter = voter
        self._timers = timers
        self._handle = handle
        self._held: dict[TxnId, TxnOutcome] = {}

    def on_outcome(self, turn: Turn, sender: NodeId, step: TxnOutcome) -> None:
        """Hold back a coordinator's announcement of a commit whose values are missing. Handle any other outcome."""
        header = step.header
        if (
            not step.committed
            or sender != coordinator_of(header)
            or header.is_reconfig
            or len(self._held) >= EARLY_OUTCOMES_MAX
            or not self._voter.lacks_values(header)
        ):
            self._handle(turn, sender, step)
            return
        self._held[header.txid] = step
        self._voter.yield_locks(turn, header)
        self._timers.after(
            turn.now,
            self._config.values_wait_s,
            lambda turn: self._release(turn, header.txid),
            coarse=True,
            unless=lambda: header.txid not in self._held,
        )

    def end_turn(self, turn: Turn) -> None:
        """Handle the outcomes whose values have arrived in this turn, so that both share a disk sync."""
        if self._held and turn.rows:
            for txid, step in list(self._held.items()):
                if not self._voter.lacks_values(step.header):
                    self._release(turn, txid)

    def _release(self, turn: Turn, txid: TxnId) -> None:
        if (step := self._held.pop(txid, None)) is not None:
            self._handle(turn, coordinator_of(step.header), step)
