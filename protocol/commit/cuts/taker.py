"""Finds a moment at which this node's replica has exactly the transactions that have committed.

An attempt has three rounds (rounds.py):

1. The node catches up with a majority of each keyspace's voters. No voter is held while a majority is missing.
2. It asks the voters to hold, and catches up again. It then *pins* the state of its replica.
3. It releases them. The pinned state is a cut if the same majorities confirm that they have not voted YES since
   round 2, and are still in the same run and epoch.

A transaction that had committed at the time of the pin had, in each of its keyspaces, a YES from one of those voters.
That vote preceded the voter's report, so the replica has the transaction's values in all keyspaces. It has no others,
because only committed values are replicated. No clock takes part in this argument.
"""

from collections.abc import Callable
from typing import Literal

from ...core.turn import Turn
from ..interfaces import VoterConfig
from .rounds import Round, Rounds

PATIENCE_S = 6.0
"""After this long, the keyspaces that prevent a cut are left out. The others get as long again."""
PATIENCE_TRANSITS = 10
"""On slow links, the patience grows by this many times `StepOutbox.transit_s`, which allows for several attempts."""
RETRY_MIN_S = 0.05

Obstacle = Literal["no_majority", "busy"]
"""Why a keyspace is left out of a cut: round 1 has failed, or a later one."""


class CutTaker:
    """Repeats attempts until one yields a cut, or until all keyspaces are left out.

    `keyspaces` returns the ids of the wanted keyspaces. `pin` must preserve the replica's current state of the given
    ones, including staged entries. When `on_done` is called, the latest pin is a cut, unless all are `left_out`.
    Without `may_hold`, a cut succeeds only if the keyspaces happen to be idle for two round trips.
    """

    def __init__(
        self,
        rounds: Rounds,
        voter_config: VoterConfig,
        keyspaces: Callable[[], set[int]],
        pin: Callable[[set[int]], None],
        on_done: Callable[[Turn], None],
        *,
        may_hold: bool,
    ) -> None:
        self._rounds = rounds
        self._voter_config = voter_config
        self._keyspaces = keyspaces
        self._pin, self._on_done = pin, on_done
        self._hold = True if may_hold else None
        self._release = False if may_hold else None
        self._began_s = self._held_s = 0.0
        self.left_out: dict[int, Obstacle] = {}

    def begin(self, turn: Turn) -> None:
        self._began_s = turn.now.mono_s
        self._attempt(turn)

    def _remaining(self) -> set[int]:
        return self._keyspaces() - self.left_out.keys()

    def _attempt(self, turn: Turn) -> None:
        groups = [(keyspace, self._voter_config.epoch(keyspace)) for keyspace in sorted(self._remaining())]
        voters = {group: self._voter_config.voters(group) for group in groups}
        self._rounds.begin(turn, Round(voters, self._on_caught_up))

    def _on_caught_up(self, turn: Turn, first: Round) -> None:
        self._held_s = turn.now.mono_s
        if first.lacking:
            self._retry(turn, first, "no_majority")
        else:
            self._rounds.begin(turn, Round(first.voters, self._on_held, self._hold))

    def _on_held(self, turn: Turn, second: Round) -> None:
        keyspaces = {keyspace for keyspace, _ in second.voters}
        # A transaction may span a keyspace that was created during the attempt.
        if second.lacking or not self._remaining() <= keyspaces:
            self._rounds.begin(turn, Round(second.voters, lambda *_: None, self._release, second.marks))
            self._retry(turn, second, "busy")
        else:
            self._pin(keyspaces)
            self._rounds.begin(turn, Round(second.voters, self._on_released, self._release, second.marks))

    def _on_released(self, turn: Turn, third: Round) -> None:
        if third.lacking:
            self._retry(turn, third, "busy")
        else:
            self._on_done(turn)

    def _retry(self, turn: Turn, failed: Round, obstacle: Obstacle) -> None:
        now_s = turn.now.mono_s
        transit_s = self._rounds.transit_s(failed)
        patience_s = PATIENCE_S + PATIENCE_TRANSITS * transit_s
        if now_s >= self._began_s + patience_s:
            self.left_out |= {keyspace: obstacle for keyspace, _ in failed.lacking}
        if now_s >= self._began_s + 2 * patience_s:
            self.left_out |= dict.fromkeys(self._remaining(), "busy")
        # Writers get more time than they have lost, and the voters accept a hold again.
        pause_s = RETRY_MIN_S + min(2 * (now_s - self._held_s), PATIENCE_S / 2 + transit_s)
        self._rounds.timers.after(turn.now, pause_s if self._remaining() else 0.0, self._attempt)
