"""Spaces out the repetitions of sync sessions whose entries a store could not apply yet."""

from math import inf

from ..config import Config
from ..core.turn import Turn
from ..recovery.write_gate import WriteGate
from ..replica.floors import Floors
from ..replica.messages import Floor

DEFERRAL_RETRY_MAX_S = 600.0
"""The longest pause before a session with deferred entries is repeated.

The pause returns to its initial length as soon as the entries can be applied.
"""


class DeferralWait:
    """Decides when to pull again after entries had to be deferred. The pause doubles while the cause lasts.

    There are two causes: this node may not write yet, or a peer knows later voters of a keyspace with a floor. The
    entry that names those voters can be held up for long by a full disk.
    """

    def __init__(self, config: Config, floors: Floors, write_gate: WriteGate) -> None:
        self._first_pause_s = config.catch_up_s
        self._floors = floors
        self._write_gate = write_gate
        self._peer_floors: tuple[Floor, ...] = ()
        self._awaits_write_gate = False
        self._pause_s = self._first_pause_s
        self._since_s = inf

    @property
    def deadline_s(self) -> float:
        return self._since_s + self._pause_s

    def await_voters(self, turn: Turn, peer_floors: tuple[Floor, ...]) -> None:
        self._peer_floors = peer_floors
        self._since_s = min(self._since_s, turn.now.mono_s)

    def await_write_gate(self, turn: Turn) -> None:
        self._awaits_write_gate = True
        self._since_s = min(self._since_s, turn.now.mono_s)

    def poll(self, turn: Turn) -> bool:
        """Return True once when it is time to pull from all peers again."""
        if self._peer_floors and not self._floors.may_be_too_high(self._peer_floors):
            self._peer_floors, self._pause_s = (), self._first_pause_s
        if self._awaits_write_gate and self._write_gate.try_open(turn):
            self._awaits_write_gate, self._pause_s = False, self._first_pause_s
        if is_due := turn.now.mono_s >= self.deadline_s:
            self._since_s = inf
            if self._peer_floors or self._awaits_write_gate:
                self._pause_s = min(2 * self._pause_s, DEFERRAL_RETRY_MAX_S)
        return is_due
