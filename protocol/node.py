"""The entry point of the sans-IO core: a state machine with the interface `handle(input, now) -> effects`.

Each input is dispatched to the one component that handles it, which records the resulting rows and effects in a
`Turn`. At the end of the turn, the rows become one `Stage` effect, and each message is signed once for all its
links. Replies and messages that depend on the rows are held back until the runtime reports them `Durable`.

No data from a peer makes this module raise. A protocol violation closes the peer's link and is counted.
"""

from typing import TYPE_CHECKING

from .config import Config
from .core.component import InputHandler
from .core.component_set import ComponentSet
from .core.durability_queue import DurabilityQueue
from .core.effects import Effect, Halt, Reply
from .core.turn import AfterCommit, Outgoing, Turn
from .core.write_batching import WriteBatcher
from .errors import CloseReason
from .inputs import (
    Barrier,
    Durable,
    FrameDropped,
    Input,
    LinkDown,
    LinkUp,
    PersistFailed,
    Received,
    Start,
    Tick,
    WaitUntilDurable,
    Woke,
)
from .kv.write_validation import storage_full
from .links.links import LinkManager
from .links.signing import MessageSigner
from .outcomes import BarrierPassed, Done
from .queries import NodeQueries
from .recovery.write_gate import RunIdentity
from .replica.messages import DurableAck
from .replica.store import Origin, Store
from .savepoint import Savepoint
from .types import CommitNumber, Instant, Keys
from .wiring import Components

if TYPE_CHECKING:
    from random import Random


class Node:
    """The protocol state machine of one node. The store, the time and randomness are all passed in as arguments."""

    def __init__(
        self, config: Config, keys: Keys, store: Store, rng: Random, identity: RunIdentity, now: Instant
    ) -> None:
        self.components = components = Components(config, keys, store, rng, identity, now)
        self.queries = NodeQueries(components)
        self._all = ComponentSet(components.in_order(), components.startup_queue.gate)
        self._links = LinkManager(components, self._all)
        self._signer = MessageSigner(
            keys,
            components.registry,
            identity.run,
            components.clock,
            components.gossip,
            self._links.version_of,
        )
        self._after_commit: DurabilityQueue[AfterCommit] = DurabilityQueue()
        self._batcher = WriteBatcher(config.batch_delay_s, config.long_batch_delay_s)
        self._handlers: dict[type, InputHandler] = {
            Start: self._start,
            Tick: self._tick,
            Woke: self._on_wake,
            LinkUp: self._links.on_link_up,
            LinkDown: self._links.on_link_down,
            FrameDropped: lambda turn, dropped: components.membership.heartbeats.on_frame_dropped(
                dropped.link, turn.now.mono_s
            ),
            Received: self._links.on_received,
            Durable: self._on_durable,
            PersistFailed: self._on_commit_failed,
            Barrier: lambda turn, barrier: turn.reply_after_commit(barrier.ref, BarrierPassed()),
            WaitUntilDurable: lambda turn, request: turn.reply_after_commit(request.ref, Done()),
            **self._all.input_handlers,
        }

    @property
    def origin(self) -> Origin:
        """The writer id, (node, lineage), under which this node assigns sequence numbers to new entries."""
        return self.components.replica.origin

    @property
    def deadline_s(self) -> float:
        """The monotonic time by which `handle(Tick(), now)` must be called."""
        return self._all.deadline_s(self._batcher.deadline_s)

    def handle(self, input_: Input, now: Instant) -> list[Effect]:
        """Handle one input in a turn of its own, and return the effects, which must be performed in order."""
        turn = self.begin(now)
        self.handle_input(turn, input_)
        return self.finish(turn)

    def begin(self, now: Instant) -> Turn:
        """Begin a turn. Inputs that arrived together may share a turn, and thus one commit and their signatures.

        A `PersistFailed` must be the first input of its turn, because it discards everything staged before it.
        """
        self.components.membership.compensate_pause(now.mono_s)
        return Turn(now, CommitNumber(self._after_commit.staged + 1))

    def handle_input(self, turn: Turn, input_: Input) -> None:
        self._handlers[type(input_)](turn, input_)

    def admit_at_once(self, turn: Turn) -> None:
        """Execute the remaining requests of this turn without waiting for the node's first sync."""
        self.components.startup_queue.bypass_for_turn(turn)

    def savepoint(self, turn: Turn) -> Savepoint:
        """Mark the point of a turn to which its writes can be rolled back."""
        self.admit_at_once(turn)
        return Savepoint(turn, self.components.replica)

    def on_damage(self) -> None:
        """Scrub all stores at full pace, because the database shows signs of damage. That leads to their repair."""
        self.components.scrubber.on_damage()
        self.components.sharding.supervisor.on_damage()

    def keepalive(self) -> Effect:
        """Return a message that shows all peers that this node is running. It may be sent in the middle of a turn.

        Peers treat any message as a sign of life. Unlike a heartbeat, an empty `DurableAck` depends on no state.
        """
        return self._signer.sign(Outgoing(tuple(self.components.membership.dialer.links()), DurableAck([])))

    def finish(self, turn: Turn) -> list[Effect]:
        """End a turn, and return its effects. No other turn may run between `begin` and this call."""
        self._decide(turn)
        self._all.end_turn(turn)
        return self._effects_of(turn)

    def _decide(self, turn: Turn) -> None:
        """Make the decisions that are batched over all inputs of a turn, before `Component.end_turn` seals it.

        Leaving and revoking can close links, so the failure detector and the cleanup of closed links come last.
        """
        self.components.drain.leave_if_drained(turn)
        self.components.removal.enforce_pending(turn)
        self.components.superseded_headers.repair_pending(turn)
        self.components.membership.evaluate(turn)
        while turn.closed_links:
            link, (reason, detail) = turn.closed_links.popitem()
            self._links.remove(turn, link, reason, detail)
            self.components.membership.evaluate_after_disconnect(turn)

    def _effects_of(self, turn: Turn) -> list[Effect]:
        """Return the turn's effects with messages signed, holding back those that must wait for durability."""
        if turn.rows:
            self._after_commit.stage(turn.commit_number)
        effects = [*turn.effects, *self._batcher.end_turn(turn)]
        if turn.after_commit:
            effects += self._after_commit.put(turn.after_commit)
        signed = self._signer.sign_all(effects, self.components.replica.progress) if effects else []
        self.components.membership.heartbeats.after_turn(effects, turn.now.mono_s)
        return signed

    # Time and commits

    def _start(self, turn: Turn, start: Start) -> None:
        self.components.removal.enforce(turn)
        self.components.membership.start(turn.now)
        self.components.known_peers.discover(turn, start)
        is_alone = (
            not self.components.membership.dialer.has_seeds and self.components.membership.table.is_alone()
        )
        self.components.write_gate.start(turn, alone=is_alone and not self.components.first_sync.is_pending)
        self._tick(turn, Tick())

    def _on_wake(self, turn: Turn, woke: Woke) -> None:
        """After a suspend of the machine, close all links and start over with new ones.

        Peers may have closed the old links unnoticed, and any unread data on them is outdated.
        """
        turn.log("node.woke", slept_ms=str(round(woke.slept_s * 1000)))
        for link in list(self.components.links):
            turn.close_link(link, CloseReason.TIMEOUT, "the machine was suspended")
        while turn.closed_links:
            link, (reason, detail) = turn.closed_links.popitem()
            self._links.remove(turn, link, reason, detail)
        self.components.membership.on_wake(turn, woke.slept_s)
        self.components.completeness.on_wake(turn)
        self.components.sharding.supervisor.on_wake(turn)
        self.components.sharding.router.on_wake(turn)
        self._tick(turn, Tick())

    def _tick(self, turn: Turn, _: Tick) -> None:
        self.components.shared_clocks.review(turn)
        self._all.tick(turn)

    def _on_durable(self, turn: Turn, durable: Durable) -> None:
        self.components.disk.sync_s = durable.sync_s
        self._all.on_durable(turn, durable.commit_number)
        turn.effects += self._after_commit.on_durable(durable.commit_number)

    def _on_commit_failed(self, turn: Turn, failure: PersistFailed) -> None:
        self._batcher.on_commit_failed()
        error = storage_full(failure.reason)
        self._all.on_commit_failed(turn, error)
        for effect in self._after_commit.on_commit_failed():
            if isinstance(effect, Reply):
                is_barrier = isinstance(effect.outcome, BarrierPassed)
                turn.emit(effect if is_barrier else Reply(effect.ref, error))
            elif isinstance(effect, Halt):
                turn.emit(effect)  # the process must stop even if the reason could not be stored
