"""Tests that peers accept each other's messages when clients send many maximum-size requests at once.

Everything that one turn sends to a peer has to fit into frames and into the limits of each message. Otherwise the
sender has a bug, or the receiver would disconnect an honest peer.
"""

from collections import deque
from random import Random

import pytest

from peernode.protocol.core.effects import Disconnect, Effect, Reply, Send
from peernode.protocol.errors import RequestError
from peernode.protocol.features.events.bus import Publish
from peernode.protocol.features.events.request_reply import PublishRequest
from peernode.protocol.inputs import (
    Assign,
    CreateKeyspace,
    Expect,
    Input,
    LinkUp,
    PutMany,
    QueryTxnStatus,
    QuorumRead,
    Received,
    SetVoters,
    Transact,
)
from peernode.protocol.invalidation import Invalidate
from peernode.protocol.limits import (
    BATCH_ITEMS_MAX,
    KEY_BYTES_MAX,
    KEYSPACE_CHARS_MAX,
    READ_KEYS_MAX,
    TOPIC_CHARS_MAX,
    TXN_BYTES_MAX,
    TXN_OPS_MAX,
    VALUE_BYTES_MAX,
)
from peernode.protocol.outcomes import KeyspaceCreated
from peernode.protocol.types import LinkId
from peernode.protocol.versions import PROTOCOL_MAX
from peernode.protocol.wire.frames import HEADER
from peernode.protocol.wire.hello import EstablishedLink

from .fixtures.node import Rig, effects_of

NAMES = ("ann", "bob", "eve")
WIDE = "\U0001f600"
"""A character that takes four bytes."""
BANKS = [f"{number}{WIDE * (KEYSPACE_CHARS_MAX - 1)}" for number in range(3)]


class Cluster:
    """Three nodes. Frames arrive at once and in order, several of them in one turn."""

    def __init__(self) -> None:
        self.rigs = {name: Rig(name).start() for name in NAMES}
        self.in_transit: deque[tuple[Rig, LinkId, bytes]] = deque()
        self.outcomes: list[object] = []
        for number, rig in enumerate(self.rigs.values()):
            for other, peer in enumerate(self.rigs.values()):
                if peer is not rig:
                    rig.links[peer.name] = LinkId(other)
                    established = EstablishedLink(
                        peer.keys.node_id, PROTOCOL_MAX, (1, PROTOCOL_MAX), 1, 0, False, (0, b"")
                    )
                    dialled = f"{peer.name}:1" if number < other else None
                    self.handle(
                        rig, LinkUp(LinkId(other), established, dialled, credential=peer.keys.credential)
                    )
        self.pass_time(3.0)

    def handle(self, rig: Rig, *events: Input) -> None:
        """Handle the inputs on `rig` in one turn, and perform the effects."""
        self._perform(rig, rig.handle(*events))

    def pass_time(self, seconds: float) -> None:
        """Advance time while delivering all frames and committing all staged rows."""
        for _ in range(round(seconds / 0.05)):
            while self.in_transit or any(rig.staged for rig in self.rigs.values()):
                self._deliver()
                for rig in self.rigs.values():
                    self._perform(rig, rig.commit())
            for rig in self.rigs.values():
                self._perform(rig, rig.wait(0.05))

    def _deliver(self) -> None:
        arrived: dict[tuple[str, LinkId], list[bytes]] = {}
        while self.in_transit:
            rig, link, envelope = self.in_transit.popleft()
            arrived.setdefault((rig.name, link), []).append(envelope)
        for (name, link), envelopes in arrived.items():
            self.handle(self.rigs[name], Received(link, tuple(envelopes)))

    def _perform(self, rig: Rig, effects: list[Effect]) -> None:
        assert effects_of(effects, Disconnect) == []
        me = LinkId(NAMES.index(rig.name))
        for send in effects_of(effects, Send):
            for link in send.links:
                self.in_transit.append((self.rigs[NAMES[link]], me, send.frame[HEADER.size :]))
        self.outcomes += [reply.outcome for reply in effects_of(effects, Reply)]


def key(number: int) -> bytes:
    return str(number).encode().rjust(KEY_BYTES_MAX, b".")


def largest_request(rng: Random, number: int) -> Input:
    """Return a random request of the maximum allowed size."""
    bank, value = rng.choice(BANKS), bytes(VALUE_BYTES_MAX)
    topic = WIDE * TOPIC_CHARS_MAX
    first = 10_000 * number
    few = TXN_BYTES_MAX // (VALUE_BYTES_MAX + KEY_BYTES_MAX)
    many = TXN_BYTES_MAX // KEY_BYTES_MAX
    return rng.choice(
        [
            QuorumRead(None, tuple((bank, key(it)) for it in range(READ_KEYS_MAX))),
            QuorumRead(None, tuple((it, key(0)) for it in BANKS)),
            Transact(None, (), tuple(Assign(bank, key(first + it), value) for it in range(few))),
            Transact(None, (), tuple(Assign(bank, key(first + it), b"") for it in range(many))),
            Transact(None, (), tuple(Assign(bank, b"%d" % it, b"") for it in range(TXN_OPS_MAX))),
            Transact(None, tuple(Expect(bank, key(it), "absent") for it in range(many)), ()),
            PutMany(None, "default", tuple((key(first + it), b"", None) for it in range(BATCH_ITEMS_MAX))),
            PutMany(None, "default", tuple((key(first + it), value, None) for it in range(3))),
            Publish(None, topic, value),
            Publish(None, topic, b""),
            PublishRequest(None, topic, value, 100),
            Invalidate(key(number), is_glob=True),
            QueryTxnStatus(None, None),
            SetVoters(None, bank, NAMES),
        ]
    )


@pytest.mark.long
@pytest.mark.parametrize("seed", range(2))
def test_messages_stay_within_limits_under_maximum_requests(seed: int) -> None:
    """Maximum-size requests cause no disconnect and no error. Replay a failure with `-k` and its seed."""
    rng, cluster = Random(seed), Cluster()
    for bank in BANKS:
        cluster.handle(cluster.rigs["ann"], CreateKeyspace(None, bank, "coordinated", NAMES))
        cluster.pass_time(0.1)
    assert [type(it) for it in cluster.outcomes] == [KeyspaceCreated] * len(BANKS)
    for turn in range(6):
        rig = cluster.rigs[rng.choice(NAMES)]
        cluster.handle(rig, *(largest_request(rng, 100 * turn + it) for it in range(8)))
        cluster.pass_time(0.1)
    cluster.pass_time(5.0)
    assert not any(isinstance(it, RequestError) for it in cluster.outcomes)
