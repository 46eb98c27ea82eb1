"""Collects outgoing commit protocol steps during a turn and sends them at its end.

A step that reports stored state, such as a vote or a promise, is sent only once that state is durable
(`send_when_durable`). Steps that a node addresses to itself follow the same rule, so it never counts a local vote
that it could still lose.
"""

from collections.abc import Callable, Iterable

from ..core.durability_queue import DurabilityQueue
from ..core.turn import Turn
from ..limits import COMMIT_STEPS_BYTES_MAX, COMMIT_STEPS_MAX
from ..types import CommitNumber, LinkId, NodeId
from .messages import (
    CloseResponse,
    Forget,
    OutcomeAck,
    Prepare,
    ReadRequest,
    ReadResponse,
    Report,
    StateResponse,
    StatusResponse,
    Step,
    Steps,
    Vote,
)

AddressedSteps = list[tuple[NodeId, Step]]

ROUND_TRIPS = 3
"""How many round trips a timeout allows for: the two phases of a commit, and the retransmission of a lost packet."""
TRANSIT_MAX_S = 3.0
"""The longest time that is added to a timeout for network transit.

It is short enough that the first recovery of a commit begins while the client still waits.
"""


class StepOutbox:
    """Buffers outgoing commit protocol steps until the end of the turn.

    `link_to` returns the link to a member. A step for a member without a link is dropped; the protocol retries
    every request that matters. `rtt_ms` returns the round-trip time to a member, if it is known.
    """

    def __init__(
        self, me: NodeId, link_to: Callable[[NodeId], LinkId | None], rtt_ms: Callable[[NodeId], float | None]
    ) -> None:
        self.me = me
        self._link_to = link_to
        self._rtt_ms = rtt_ms
        self._ready: AddressedSteps = []
        self._needs_durability: AddressedSteps = []
        self._awaiting_disk: DurabilityQueue[tuple[NodeId, Step]] = DurabilityQueue()

    def can_reach(self, node: NodeId) -> bool:
        return node == self.me or self._link_to(node) is not None

    def round_trip_s(self, nodes: Iterable[NodeId]) -> float:
        """Return the longest known round-trip time to any of `nodes`."""
        return max([self._rtt_ms(node) or 0.0 for node in nodes], default=0.0) / 1000

    def transit_s(self, nodes: Iterable[NodeId]) -> float:
        """Return the time to add to a timeout for an exchange with `nodes`."""
        return min(ROUND_TRIPS * self.round_trip_s(nodes), TRANSIT_MAX_S)

    def send(self, to: NodeId, step: Step) -> None:
        self._ready.append((to, step))

    def send_when_durable(self, to: NodeId, step: Step) -> None:
        """Queue a step to be sent once all transaction state staged so far is durable."""
        self._needs_durability.append((to, step))

    def note_staged(self, turn: Turn) -> None:
        """Record that this turn stages rows for which `send_when_durable` must wait."""
        self._awaiting_disk.stage(turn.commit_number)

    def on_durable(self, commit_number: CommitNumber) -> None:
        self._ready += self._awaiting_disk.on_durable(commit_number)

    def on_commit_failed(self) -> None:
        """Drop the steps that were waiting for a disk commit that has failed."""
        self._awaiting_disk.on_commit_failed()
        self._needs_durability.clear()

    def dispatch(self, turn: Turn, receive: Callable[[Turn, NodeId, Step], None]) -> None:
        """Send all steps that are not waiting for the disk.

        Steps addressed to this node are passed to `receive` immediately, and any steps that result are dispatched
        too.
        """
        if not self._ready and not self._needs_durability:
            return
        steps_by_peer: dict[NodeId, list[Step]] = {}
        while self._ready or self._needs_durability:
            if self._needs_durability:
                turn.flush_now()
                self._ready += self._awaiting_disk.put(self._needs_durability)
                self._needs_durability = []
            ready, self._ready = self._ready, []
            for to, step in ready:
                if to == self.me:
                    receive(turn, self.me, step)
                else:
                    steps_by_peer.setdefault(to, []).append(step)
        self._send_to_peers(turn, steps_by_peer)

    def _send_to_peers(self, turn: Turn, steps_by_peer: dict[NodeId, list[Step]]) -> None:
        """Send each peer its steps, using one shared message for peers that get identical steps."""
        shared: dict[tuple[int, ...], tuple[list[LinkId], list[Step]]] = {}
        for to, steps in steps_by_peer.items():
            link = self._link_to(to)
            if link is not None:
                shared.setdefault(tuple(map(id, steps)), ([], steps))[0].append(link)
        for links, steps in shared.values():
            for chunk in _split_into_messages(steps):
                turn.send(links, Steps(chunk))


def _split_into_messages(steps: list[Step]) -> Iterable[list[Step]]:
    """Split steps into lists that each fit into one frame. A single step can fill half a frame."""
    chunk: list[Step] = []
    size = 0
    for step in steps:
        step_bytes = max_step_bytes(step)
        if chunk and (size + step_bytes > COMMIT_STEPS_BYTES_MAX or len(chunk) == COMMIT_STEPS_MAX):
            yield chunk
            chunk, size = [], 0
        chunk.append(step)
        size += step_bytes
    if chunk:
        yield chunk


def max_step_bytes(step: Step) -> int:
    """Return an upper bound on the encoded size of a step, in bytes."""
    if isinstance(step, Prepare):
        return 512 + sum(len(op.key) + len(op.value or b"") + 32 for ops in step.ops for op in ops)
    if isinstance(step, StatusResponse):
        return 64 + 1024 * len(step.states) + sum(len(key) for state in step.states for _, key in state.keys)
    if isinstance(step, StateResponse | CloseResponse | Report):
        values = sum(len(key) + len(value or b"") + 32 for key, _, value in step.values)
        commits = len(step.commits) if isinstance(step, StateResponse) else 0
        return 512 + 512 * commits + 64 * len(step.heads) + values
    if isinstance(step, ReadResponse):
        return 64 + sum(len(value or b"") + 16 for _, value in step.values)
    if isinstance(step, ReadRequest):
        return 512 + sum(len(key) + 32 for key in step.keys)
    if isinstance(step, Vote):
        return 512 + 16 * len(step.key_timestamps)
    if isinstance(step, OutcomeAck | Forget):
        return 64 + 64 * len(step.txids)
    return 512
