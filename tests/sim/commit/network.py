"""The simulated network: links that delay, reorder, duplicate and lose messages, partitions, and disk latency."""

from collections.abc import Callable
from functools import partial
from random import Random
from typing import TYPE_CHECKING

from peernode.protocol.commit.messages import Prepare, Promise, Steps, Vote
from peernode.protocol.commit.transaction import TxnId
from peernode.protocol.core.rows import Entry

from ..slow_disks import DISKS
from .peers import Peer
from .targeted_crashes import CrashPoint
from .trace import step_text

if TYPE_CHECKING:
    from .model import Model

DETECTION_DELAYS_S = (0.001, 1.2)
"""Delays until a lost link is detected: immediately if the peer closed it, otherwise after a timeout."""


class Network:
    """All links between the simulated nodes, with their fault probabilities.

    `loss`, `duplication` and `slow` apply per message, and `sync_interruption` per sync session. `backlog` is the
    probability that a node with a slow disk drops a batch. All except `duplication` apply only while faults are on.
    """

    def __init__(self, model: Model, random: Random) -> None:
        self._model, self._random = model, random
        self.loss = random.choice([0.0, 0.0, 0.02, 0.1])
        self.duplication = random.choice([0.0, 0.05])
        self.slow = random.choice([0.0, 0.0, 0.05, 0.2])
        self.delay_s = random.choice([0.003, 0.003, 0.02])
        self.sync_s = random.choice([0.1, 0.1, 1.0, 10.0])
        self._sync_rng = Random(f"sync/{model.seed}")
        self.sync_interruption = self._sync_rng.choice([0.0, 0.2, 0.8])
        self.backlog = self._sync_rng.choice([0.0, 0.0, 0.3, 0.9])
        self._disk_rng = Random(f"disks/{model.seed}")
        self._disks = self._disk_rng.choice(DISKS)
        self.cut: set[frozenset[int]] = set()
        self._reached: set[tuple[CrashPoint, TxnId]] = set()

    @property
    def is_fair(self) -> bool:
        """Whether only partitions, pauses and crashes can lose or delay messages in this run."""
        return self.loss == self.slow == 0

    def is_open(self, one: Peer, other: Peer) -> bool:
        return one.is_up and other.is_up and not self.is_cut(one, other)

    def is_cut(self, one: Peer, other: Peer) -> bool:
        return frozenset((one.index, other.index)) in self.cut

    # Messages

    def send(self, sender: Peer, to: Peer, steps: Steps) -> None:
        self._model.checks.on_sent(steps)
        if any(isinstance(step, Prepare) for step in steps.steps):
            self._model.faults.on_crash_point(CrashPoint.PREPARE_SENT, sender)
        if self._is_lost():
            self._trace("lost", sender, to, steps)
            return
        for _ in range(2 if self._random.random() < self.duplication else 1):
            to.dispatch_later(self._delay(), lambda: self._deliver(sender, to, steps))

    def _deliver(self, sender: Peer, to: Peer, steps: Steps) -> None:
        """Deliver a message unless the link is partitioned. It can arrive after its sender has crashed."""
        if self.is_cut(sender, to):
            self._trace("cut", sender, to, steps)
            return
        self._trace("->", sender, to, steps)
        to.turn(lambda turn: to.commit.receive(turn, sender.id, steps))
        for step in steps.steps:
            if isinstance(step, Vote):
                self._reached_once(CrashPoint.FIRST_VOTE, to, step.txid)
            elif isinstance(step, Promise):
                self._reached_once(CrashPoint.FIRST_PROMISE, to, step.txid)

    def _reached_once(self, point: CrashPoint, peer: Peer, txid: TxnId) -> None:
        if (point, txid) not in self._reached:
            self._reached.add((point, txid))
            self._model.faults.on_crash_point(point, peer)

    def _trace(self, how: str, sender: Peer, to: Peer, steps: Steps) -> None:
        if self._model.is_traced:
            for step in steps.steps:
                self._model.trace(f"{sender} {how} {to} {step_text(step)}")

    def _is_lost(self) -> bool:
        return self._model.faults_on and self._random.random() < self.loss

    def _is_backlogged(self) -> bool:
        """Decide at random whether a receiver drops a batch because its disk is slow.

        The receiver's version vector then does not cover later batches until sync has filled the gap.
        """
        return self._model.faults_on and self._sync_rng.random() < self.backlog

    def _delay(self) -> float:
        if self._model.faults_on and self._random.random() < self.slow:
            return self._random.uniform(0.05, 2.0)
        return self._random.uniform(0.0002, self.delay_s)

    def choose_sync_s(self) -> float:
        return self._disk_rng.choice(self._disks)

    def disk_delay(self) -> float:
        if self._model.faults_on and self._random.random() < self.slow:
            return self._random.uniform(0.02, 0.7)
        return self._random.uniform(0.0002, 0.002)

    # Replication of entries

    def broadcast(self, peer: Peer, entries: list[Entry], before: int) -> None:
        """Send a peer's own entries to all other peers as one batch, which follows sequence number `before`."""
        for other in self._others(peer):
            if self.is_open(peer, other) and not self._is_lost() and not self._is_backlogged():
                other.dispatch_later(self._delay(), _batch_delivery(other, entries, before))

    def sync_random_pair(self) -> None:
        """Run anti-entropy between two random peers, and schedule the next session.

        An interrupted session delivers some entries without advancing the receiver's version vector.
        """
        one, other = self._random.choice(self._model.peers), self._random.choice(self._model.peers)
        if self.is_open(one, other):
            entries = list(other.disk.entries.values())
            if self._model.faults_on and self._sync_rng.random() < self.sync_interruption:
                subset = self._sync_rng.sample(entries, self._sync_rng.randint(0, len(entries)))
                one.dispatch(partial(one.merge, subset, {}))
            else:
                one.dispatch(partial(one.merge, entries, dict(other.disk.heads)))
        self._model.after(self.sync_s if self._model.faults_on else 0.5, self.sync_random_pair)

    # Links

    def link(self, peer: Peer) -> None:
        """Link a restarted node to every reachable peer. Both sides consider each other alive shortly afterwards."""
        for other in self._others(peer):
            self._link(peer, other)
            self._link(other, peer)

    def _link(self, one: Peer, other: Peer) -> None:
        if not self.is_open(one, other):
            return
        one.dispatch(lambda: one.turn(lambda _: one.commit.on_link_up(other.id)))

        def mark_alive() -> None:
            if self.is_open(one, other):
                one.alive_peers.add(other.index)

        one.dispatch_later(self._random.choice([0.0, 0.05, 0.5]), mark_alive)

    def drop(self, peer: Peer, others: list[Peer]) -> None:
        """Let each of `others` detect, after a random delay, that its link to `peer` is lost."""
        for other in others:
            if other is not peer:
                other.dispatch_later(
                    self._random.choice(DETECTION_DELAYS_S), self._link_loss_callback(other, peer)
                )

    def _link_loss_callback(self, one: Peer, lost: Peer) -> Callable[[], None]:
        def detect_loss() -> None:
            if not self.is_open(one, lost):
                one.alive_peers.discard(lost.index)
                one.turn(lambda turn: one.commit.on_peer_lost(turn, lost.id))

        return detect_loss

    def partition(self, side: list[Peer]) -> None:
        """Partition the network between the peers in `side` and all other peers."""
        rest = [peer for peer in self._model.peers if peer not in side]
        self._model.trace_external(f"split {' '.join(map(str, side))} | {' '.join(map(str, rest))}")
        self.cut |= {frozenset((one.index, other.index)) for one in side for other in rest}
        for one in side:
            self.drop(one, rest)
        for other in rest:
            self.drop(other, side)

    def heal(self) -> None:
        self._model.trace_external("healed")
        healed, self.cut = sorted(map(sorted, self.cut)), set()
        for one, other in healed:
            self._link(self._model.peers[one], self._model.peers[other])
            self._link(self._model.peers[other], self._model.peers[one])

    def _others(self, peer: Peer) -> list[Peer]:
        return [other for other in self._model.peers if other is not peer]


def _batch_delivery(peer: Peer, entries: list[Entry], before: int) -> Callable[[], None]:
    """Return a callback that delivers a batch to `peer`, whose version vector advances only if there is no gap."""

    def arrive() -> None:
        origin, last = (entries[-1].node, entries[-1].lineage), entries[-1].seq
        peer.merge(entries, {origin: last} if peer.staged_heads.get(origin, 0) >= before else {})

    return arrive
