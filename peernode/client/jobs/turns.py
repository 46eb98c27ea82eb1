"""Decides which waiting jobs a worker tries to claim.

All workers see the same jobs, and only one claim of each succeeds. So each job has a first worker, a second one and
so on, by a hash of its key, and the later ones wait for their turn. Claims then rarely collide.
"""

from collections.abc import Iterable
from math import inf
from zlib import crc32

from .store import Row

TURN_S_MIN = 0.005
TURN_COMMITS = 4
"""How many commits long a turn is, beyond `TURN_S_MIN`."""
OVERDUE_S = 1.0
"""After this time for each earlier turn, a job ranks with the worker's own, so that a backlog cannot starve it."""


class Turns:
    """One worker's view of the head of a queue. `place` is its position among `count` workers."""

    def __init__(self) -> None:
        self.place, self.count = 0, 1
        self._commit_s = TURN_S_MIN
        self._listed_since: dict[Row, float] = {}
        self._gone_since: dict[Row, float] = {}
        """Rows that a commit has shown to be gone, although this node's replica may still list them."""

    def choose(self, rows: list[Row], room: int, now_s: float) -> tuple[list[Row], float]:
        """Return up to `room` of the rows that may start, and the time after which the choice may differ."""
        self._listed_since = {row: self._listed_since.get(row, now_s) for row in rows}
        self._gone_since = {row: at_s for row, at_s in self._gone_since.items() if row in self._listed_since}
        turn_s, pause_s = TURN_S_MIN + TURN_COMMITS * self._commit_s, inf
        own: list[Row] = []
        spare: list[tuple[int, Row]] = []
        for row, since_s in self._listed_since.items():
            rank, waited_s = (crc32(row.key) - self.place) % self.count, now_s - since_s
            if row in self._gone_since:
                pause_s = min(pause_s, max(turn_s, now_s - self._gone_since[row]))
            elif waited_s >= rank * max(OVERDUE_S, turn_s):
                own.append(row)
            elif waited_s >= rank * turn_s:
                spare.append((rank, row))
            else:
                pause_s = min(pause_s, rank * turn_s - waited_s)
        return (own or [row for _, row in sorted(spare)])[:room], pause_s

    def on_gone(self, rows: Iterable[Row], now_s: float) -> None:
        self._gone_since |= dict.fromkeys(rows, now_s)

    def on_commit(self, duration_s: float) -> None:
        self._commit_s += (min(duration_s, OVERDUE_S / 2) - self._commit_s) / 4
