"""The commit model with backups, which random nodes take during all of its faults and changes of voters.

- B1: What a backup returns is a snapshot: it has a place in the serial order of all transactions and reads, between
  its request and its response.
- B2: Once the faults have stopped, a backup includes every keyspace.
- B3: No voter holds a keyspace for longer than `HOLD_S` at a time.
"""

from collections import Counter
from collections.abc import Callable
from functools import partial
from random import Random

from peernode.protocol.commit.cuts.holds import HOLD_S
from peernode.protocol.commit.cuts.taker import CutTaker
from peernode.protocol.commit.request_types import VersionedValue
from peernode.protocol.core.turn import Turn
from peernode.protocol.types import FullKey

from .checks import require
from .clients import KEYS
from .liveness import GRACE_S
from .model import FAULTS_S, WORK_S, Model
from .peers import Peer

LAST_BACKUP_S = FAULTS_S + GRACE_S + 30.0
HOLD_CHECK_S = 0.05


class BackupModel(Model):
    """A run of the commit model in which backups are taken. `results` counts how they have ended."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.results = Counter[str]()
        self._held_since_s: dict[tuple[int, int], float] = {}
        random = Random(f"backups/{seed}")
        for _ in range(random.choice([10, 40, 100])):
            backup = partial(self._request, random.choice(self.peers), may_hold=random.random() < 0.6)
            self.after(random.uniform(0.1, WORK_S), backup)
        self.after(LAST_BACKUP_S, partial(self._request, random.choice(self.peers), may_hold=True))
        self.after(0.0, self._check_holds)

    def run(self) -> None:
        super().run()
        require(self.results["last"] == 1, "B2: the backup after the faults has left out a keyspace")

    def _request(self, peer: Peer, *, may_hold: bool) -> None:
        peer.dispatch(partial(peer.turn, partial(self._take, peer, may_hold)))

    def _take(self, peer: Peer, may_hold: bool, turn: Turn) -> None:
        kind = "whole" if self.now < LAST_BACKUP_S else "last"
        take_backup(
            peer,
            turn,
            lambda is_whole: self.results.update([kind if is_whole else "partial"]),
            may_hold=may_hold,
        )

    def _check_holds(self) -> None:
        if self.now < LAST_BACKUP_S:
            self.after(HOLD_CHECK_S, self._check_holds)
        self._held_since_s = {
            (peer.index, keyspace): self._held_since_s.get((peer.index, keyspace), self.now)
            for peer in self.peers
            for keyspace in self.voters
            if peer.is_up and peer.commit.voter.holds.is_held(keyspace, self.now)
        }
        for (index, keyspace), since_s in self._held_since_s.items():
            # Short holds may happen to be seen at successive checks, but not for this long.
            require(self.now - since_s <= 2 * HOLD_S, f"B3: n{index + 1} keeps holding {keyspace}")


def take_backup(
    peer: Peer, turn: Turn, on_result: Callable[[bool], object], *, may_hold: bool = True
) -> None:
    """Take a backup of all keyspaces, and pass it to the checker. `on_result` is told whether it has all of them."""
    model, began_s = peer.model, peer.model.now
    pinned: dict[FullKey, VersionedValue] = {}

    def pin(keyspaces: set[int]) -> None:
        pinned.clear()
        for full_key in [(keyspace, key) for keyspace in sorted(keyspaces) for key in KEYS]:
            entry = peer.newest(full_key)
            pinned[full_key] = VersionedValue(entry.hlc, entry.value) if entry else VersionedValue(0, None)

    def on_done(_: Turn) -> None:
        model.checks.on_backup(began_s, model.now, dict(pinned))
        on_result(not taker.left_out)

    keyspaces = partial(set, model.voters)
    taker = CutTaker(peer.commit.rounds, peer.voter_sets, keyspaces, pin, on_done, may_hold=may_hold)
    taker.begin(turn)


def run_with_backups(seed: int) -> Counter[str]:
    """Simulate one seed, and return how its backups have ended. Raises `Violation` if an invariant fails."""
    model = BackupModel(seed)
    model.run()
    return model.results
