"""What becomes of late entries (see horizons.py) that somebody gives who is behind itself.

Nobody can tell any more whether a delete came after them. So what was written while its author was away is *written
anew*, just above the horizon: it beats each marker that is left somewhere, so all nodes show it, and loses against
what its author writes next. What only renews a value from before the two were parted ends: that value was here, and
has been deleted since, or has expired.

Who is not behind has seen all that was dropped here. What it gives is taken as it is.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from ..effects import Entry
from ..turn import Turn
from .coverage import NOTHING
from .horizons import is_only_counted
from .replica import Replica


class Late:
    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self.on_anew: Callable[[Entry], None] = lambda entry: None
        """Hears of each entry that is written anew, as it came."""
        self.written_anew = 0

    def sift(self, turn: Turn, entries: list[Entry], parted: int) -> list[Entry]:
        """Judge those that are late, and return the others. This node must be settled."""
        others = []
        for entry in entries:
            if not self._replica.is_late(entry):
                others.append(entry)
            elif not self._replica.reached.get(entry.origin, NOTHING).has(entry.seq):
                self._judge(turn, entry, parted)
        return others

    def without_markers(self, entries: list[Entry]) -> list[Entry]:
        """For a session that brings what is covered: what was dropped here is not taken again."""
        return [it for it in entries if self._lives(it) or not self._replica.is_late(it)]

    def end(self, turn: Turn, entry: Entry) -> None:
        """Delete what was renewed in vain, and nothing that was written after the horizon."""
        self._replica.put(turn, (entry.keyspace, entry.key), None, 0, renews=self._above(entry))

    def _judge(self, turn: Turn, entry: Entry, parted: int) -> None:
        if not self._lives(entry):
            self._replica.forgotten(turn, entry)
        elif entry.renewed and entry.set_at <= parted and not is_only_counted(entry):
            self.end(turn, entry)
        else:
            anew = replace(entry, hlc=self._above(entry), renews=entry.renewing(0))
            self._replica.write_again(turn, anew)
            self._replica.note_news(anew)
            self.written_anew += 1
            self.on_anew(entry)

    def _above(self, entry: Entry) -> int:
        return self._replica.horizons.of[entry.keyspace].stamp + 1

    def _lives(self, entry: Entry) -> bool:
        return entry.live_at(self._replica.tally.swept_ms)
