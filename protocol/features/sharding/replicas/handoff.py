"""The proof that other replicas hold everything of a shard replica, which must precede dropping it.

The replica first freezes, and then asks the assigned members to pull from it. Each confirms when a session that
began after the request is complete and durable. Because the frozen replica does not change, each confirmation
proves a full copy, including entries beyond sequence gaps and the GC horizon, which version vectors do not show.
A session that leaves out corrupt or vanished rows does not count as complete.

A frozen replica confirms nothing, so two replicas cannot be dropped on the strength of each other. A replica that
confirms and is dropped later needs the full number of confirmations itself.

The freeze must be able to end, because a successor rejects the replica's manifest while it holds an old write that
the replica has not seen. After a timeout, the replica therefore becomes ready again, pulls, and makes another
attempt. This cannot lose a write, because it voids all confirmations.
"""

from collections.abc import Iterable, Iterator

from ....antientropy.receiver import SyncReceiver
from ....core.turn import Turn
from ....types import NodeId
from .messages import Handoff, HandoffDone, ReplicaState
from .peers import ShardPeers


class Handoffs:
    """Both sides of the handoff protocol for one shard replica. `attempts` yields numbers unique to this process."""

    def __init__(self, peers: ShardPeers, sync: SyncReceiver, attempts: Iterator[int]) -> None:
        self._peers = peers
        self._sync = sync
        self._attempts = attempts
        self._attempt = next(attempts)
        self._asked: set[NodeId] = set()
        self.confirmed: set[NodeId] = set()
        """The connected peers that have confirmed this replica's current attempt."""
        self._requests: dict[NodeId, tuple[int, int]] = {}
        """For each peer that is handing off: its attempt, and the last local session that began before it asked."""

    def reset(self) -> None:
        """Invalidate all requests and confirmations, because this replica has frozen, changed or resumed."""
        self._attempt = next(self._attempts)
        self._asked = set()
        self.confirmed = set()
        self._requests = {}

    def on_peer_lost(self, node: NodeId) -> None:
        """Discard a peer's confirmation, because the peer may have lost its disk since."""
        self.confirmed.discard(node)
        self._asked.discard(node)
        self._requests.pop(node, None)

    # The replica that is being dropped

    def ask(self, turn: Turn, targets: Iterable[NodeId]) -> None:
        """Send the current attempt to the ready targets that lack it. The replica must be frozen and durable."""
        for node in targets:
            peer = self._peers.connected.get(node)
            if peer is not None and peer.status.state is ReplicaState.READY and node not in self._asked:
                self._asked.add(node)
                turn.send((peer.link.id,), Handoff(self._attempt))

    def on_done(self, node: NodeId, done: HandoffDone) -> None:
        if done.attempt == self._attempt and node in self._asked:
            self.confirmed.add(node)

    # The replicas that remain

    def on_handoff(self, turn: Turn, node: NodeId, handoff: Handoff) -> None:
        self._requests[node] = (handoff.attempt, self._sync.pulls.last_id)
        self._sync.pull(turn, self._peers.connected[node].link.id)

    def confirm_completed(self, turn: Turn) -> None:
        """Confirm the requests whose sync session has completed, once the session's rows are durable."""
        for node, (attempt, earlier_session) in list(self._requests.items()):
            if self._sync.pulls.completed.get(node, 0) > earlier_session:
                del self._requests[node]
                turn.send_after_commit((self._peers.connected[node].link.id,), HandoffDone(attempt))
