"""Checks invariant C8: locks are released in bounded time while a majority of voters is alive and connected.

The bound counts from the last start or end of a fault. A coordinator's locks must be released within `LOCKED_MAX_S`
of its crash, even if only a timeout reveals the crash. Runs with lost or delayed messages or with full disks are
exempt until the faults have stopped and the backoffs have expired.
"""

from typing import TYPE_CHECKING

from peernode.protocol.commit.transaction import TxnId, TxnRecord, VoterGroup, majority

from .checks import format_txid, require
from .peers import Peer

if TYPE_CHECKING:
    from .model import Model

LOCKED_MAX_S = 1.0
CHECK_INTERVAL_S = 0.05
GRACE_S = 6.5
"""Time allowed for recoveries that backed off during faults: `recover_max_s` plus its jitter."""


class LivenessChecker:
    """Periodically checks that no transaction has held its locks for too long."""

    def __init__(self, model: Model) -> None:
        self._model = model
        self._locked_since: dict[tuple[int, TxnId], float] = {}
        self._quiet_since_s = 0.0
        self._voters_learned_s = -GRACE_S
        self.longest_s = 0.0

    def restart_timer(self) -> None:
        """Restart the time limit for all locks, because a fault has just started or ended."""
        self._quiet_since_s = self._model.now

    def on_voters_learned(self) -> None:
        """Start a grace period: a node has learned the new voters, and nodes waiting for it have backed off."""
        self._voters_learned_s = self._model.now

    def check(self) -> None:
        self._model.after(CHECK_INTERVAL_S, self.check)
        held = {
            (peer.index, r.header.txid): (peer, r) for peer in self._model.peers for r in _prepared_at(peer)
        }
        self._locked_since = {
            lock: self._locked_since.get(lock, self._model.now)
            for lock, (peer, record) in held.items()
            if self._must_release(peer, record)
        }
        for (index, txid), since_s in self._locked_since.items():
            held_s = self._model.now - max(since_s, self._quiet_since_s)
            self.longest_s = max(self.longest_s, held_s)
            require(
                held_s <= LOCKED_MAX_S,
                f"C8: {format_txid(txid)} holds locks at n{index + 1} for {held_s:.2f} s",
            )

    def _must_release(self, holder: Peer, record: TxnRecord) -> bool:
        """Return whether the lock time limit applies: no fault prevents deciding the transaction."""
        return self._is_fair() and all(
            self._has_majority(holder, voter_group) for voter_group in record.header.voter_groups
        )

    def _is_fair(self) -> bool:
        model = self._model
        if model.now <= self._voters_learned_s + GRACE_S:
            return False
        if model.faults_on:
            return model.network.is_fair and model.full_disk_probability == 0
        return model.now > model.faults_end_s + GRACE_S

    def _has_majority(self, holder: Peer, voter_group: VoterGroup) -> bool:
        """Return whether the lock holder is running and can reach a majority of the voter group.

        These voters must be running, know that they are voters, and be connected to each other.
        """
        voters = self._model.checks.voters(voter_group)
        available = [
            peer
            for peer in map(self._model.peer_of, voters)
            if _is_available(peer) and peer.voter_sets.is_configured_voter(voter_group)
        ]
        available = [
            peer for peer in available if peer is holder or self._model.network.is_open(peer, holder)
        ]
        are_linked = all(
            one is other or self._model.network.is_open(one, other)
            for one in available
            for other in available
        )
        return _is_available(holder) and are_linked and len(available) >= majority(len(voters))


def _prepared_at(peer: Peer) -> list[TxnRecord]:
    if not peer.is_up or not peer.commit.voter.locks:
        return []
    return [record for record in peer.commit.voter.records.values() if record.is_prepared]


def _is_available(peer: Peer) -> bool:
    return peer.is_up and not peer.is_paused and not peer.must_disown
