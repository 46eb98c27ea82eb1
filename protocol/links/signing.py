"""Turns outgoing messages into frames: assigns each its sequence number within its stream, and signs it."""

from collections.abc import Callable, Collection

from ..core.effects import Disconnect, Effect, Send
from ..core.turn import Outgoing, SendAndClose
from ..gossip import Gossip
from ..hybrid_clock import HybridClock
from ..keepalive_hook import ProgressReporter
from ..types import Keys, LinkId
from ..wire.envelope import EnvelopeSigner
from ..wire.registry import MessageRegistry, MessageStream

_UNSIGNED = (Outgoing, SendAndClose)


class MessageSigner:
    """Numbers and signs outgoing messages.

    `run` is this node's current run id. `version_of` returns the protocol version negotiated for a link.
    """

    def __init__(
        self,
        keys: Keys,
        registry: MessageRegistry,
        run: int,
        clock: HybridClock,
        gossip: Gossip,
        version_of: Callable[[LinkId], int],
    ) -> None:
        self._version_of = version_of
        self._node, self._run = keys.node_id, run
        self._registry = registry
        self._clock = clock
        self._gossip = gossip
        self._envelope_signer = EnvelopeSigner(keys, registry, run)
        self._link_seq = 0

    def sign_all(
        self, effects: Collection[Effect | Outgoing | SendAndClose], progress: ProgressReporter
    ) -> list[Effect]:
        """Sign the outgoing messages among a turn's effects, and return all effects in their original order.

        The gossip batches of a large commit take long to sign, so a keepalive may be sent meanwhile. Gossip has its
        own sequence numbers and is signed first, so that the keepalive cannot overtake a link message that is
        already numbered.
        """
        partly_signed = list(effects)
        for position, effect in enumerate(partly_signed):
            if (
                isinstance(effect, Outgoing)
                and self._registry.route_of(effect.payload).stream is MessageStream.GOSSIP
            ):
                progress.report()
                partly_signed[position] = self.sign(effect)
        return [self.sign(effect) if isinstance(effect, _UNSIGNED) else effect for effect in partly_signed]

    def sign(self, effect: Effect | Outgoing | SendAndClose) -> Effect:
        """Turn an `Outgoing` into a signed `Send`, and a `SendAndClose` into a `Disconnect`.

        Except for gossip, a `Send` skips peers whose protocol version lacks the message type. Other effects are
        returned unchanged.
        """
        if isinstance(effect, SendAndClose):
            self._link_seq += 1
            final_frame = self._envelope_signer.sign(effect.payload, self._link_seq, self._clock.last)
            return Disconnect(effect.link, effect.reason, effect.detail, final_frame)
        if not isinstance(effect, Outgoing):
            return effect
        route, links = self._registry.route_of(effect.payload), effect.links
        if route.since > 1 and route.stream is not MessageStream.GOSSIP:
            links = tuple(link for link in links if self._version_of(link) >= route.since)
        if route.stream is MessageStream.GOSSIP:
            seq = self._gossip.next_seq()
            links = self._gossip.eager_links(self._node, links)
        elif effect.seq is None:
            seq = self._link_seq = self._link_seq + 1
        else:
            seq = effect.seq
        frame = self._envelope_signer.sign(effect.payload, seq, self._clock.last)
        if route.stream is MessageStream.GOSSIP:
            self._gossip.retain(self._node, self._run, seq, frame)
        return Send(links, frame, route.bulk)
