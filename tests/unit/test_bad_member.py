"""Fuzzes a node with well-typed peer messages, built from boundary values and values that the node has sent.

Messages are generated from their types, so every new message in the registry is included. The test checks only that
the node raises no exception, and that its own messages stay within the protocol's limits.
"""

from collections.abc import Iterator
from itertools import islice
from random import Random

import pytest
from msgspec import inspect

from peernode.protocol.commit.messages import Steps
from peernode.protocol.core.effects import Disconnect, Effect
from peernode.protocol.features.events.bus import Publish
from peernode.protocol.inputs import CreateKeyspace, Delete, Input, Put, QueryTxnStatus, QuorumRead, SetVoters
from peernode.protocol.membership.admission.cert_renewal import Certificates
from peernode.protocol.membership.admission.revocation import Revocation, Revoked
from peernode.protocol.membership.record import MemberRecord
from peernode.protocol.wire.hello import Confirm

from .fixtures.node import REGISTRY, Peer, Rig, effects_of, heartbeat, sent_messages
from .message_fuzzer import MessageFuzzer

EXCLUDED = (Confirm, Certificates, MemberRecord, Revocation, Revoked)
"""Messages that need a valid inner signature or a specific context. Random ones would only close the link."""
MESSAGES = [inspect.type_info(it.payload) for it in REGISTRY.routes.values() if it.payload not in EXCLUDED]
# `Steps` has about as many variants as all other messages together.
MESSAGES += [inspect.type_info(Steps)] * len(MESSAGES)
REQUESTS: list[Input] = [
    Put(None, "default", b"k", b"v"),
    Put(None, "bank", b"k", b"v", request_id=b"sixteen bytes a."),
    Delete(None, "bank", b"k"),
    QuorumRead(None, (("bank", b"k"), ("bank", b"l"))),
    SetVoters(None, "bank", ("me",)),
    SetVoters(None, "bank", ("me", "b", "c")),
    QueryTxnStatus(None, None),
    Publish(None, "topic", b""),
]


def fuzz_node(rng: Random) -> Iterator[list[Effect]]:
    """Drive a node that has a coordinated keyspace with random inputs, and yield the effects of each step."""
    fuzzer, rig = MessageFuzzer(rng), Rig(mesh_max=rng.choice((1, 64))).start()
    peers = [Peer("b"), Peer("c")]
    for peer in peers:
        rig.join(peer)
    rig.wait(rig.node.components.config.write_gate_s)
    voters = rng.choice((("me",), ("me", "b", "c")))
    yield rig.handle(CreateKeyspace(None, "bank", "coordinated", voters)) + rig.commit()
    while True:
        peer = rng.choice(peers)
        match rng.randrange(8):
            case 0 | 1:
                effects = rig.handle(*rng.choices(REQUESTS, k=3))
            case 2 | 3:
                effects = rig.wait(rng.choice((0.01, 0.1, 1.0)))
            case 4 if rng.random() < 0.2:
                effects = rig.drop_link(peer) + rig.join(peer) if peer.name in rig.links else rig.join(peer)
            case 5 if rng.random() < 0.2:
                effects = rig.fail()
            case _:
                messages = [fuzzer.make(rng.choice(MESSAGES)) for _ in range(3)]
                effects = rig.receive(peer, *map(peer.envelope, messages), peer.envelope(heartbeat()))
        for disconnect in effects_of(effects, Disconnect):
            rig.links = {name: link for name, link in rig.links.items() if link != disconnect.link}
        for peer in peers:
            if peer.name not in rig.links:
                effects += rig.join(peer)
        for _, payload in sent_messages(effects):
            fuzzer.hear(payload)
        yield effects


@pytest.mark.seeds(12, sample=3, fast=3)
def test_fuzzed_messages_never_crash_the_node(seed: int) -> None:
    """No generated peer message makes the node raise. Replay a failure with `-k` and its seed."""
    for effects in islice(fuzz_node(Random(seed)), 200):
        assert all(isinstance(effect, Effect) for effect in effects)
