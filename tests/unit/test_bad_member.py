"""Fuzzes a node with well-typed peer messages, built from boundary values and values that the node has sent.

Messages are generated from their types, so every new message in the registry is included. The test checks only that
the node raises no exception, and that its own messages stay within the protocol's limits.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterator
from itertools import islice
from random import Random
from typing import TypeVar, cast

import msgspec
import pytest
from msgspec import inspect

from peernode.protocol.commit.messages import Steps
from peernode.protocol.core.effects import Disconnect, Effect
from peernode.protocol.features.events.bus import Publish
from peernode.protocol.inputs import CreateKeyspace, Delete, Input, Put, QueryTxnStatus, QuorumRead, SetVoters
from peernode.protocol.membership.admission.cert_renewal import Certificates
from peernode.protocol.membership.admission.revocation import Revocation, Revoked
from peernode.protocol.membership.record import MemberRecord
from peernode.protocol.wire.fields import COUNTER_MAX
from peernode.protocol.wire.hello import Confirm

from .fixtures.node import AUTHORITY, REGISTRY, Peer, Rig, effects_of, heartbeat, sent_messages

T = TypeVar("T")
EXCLUDED = (Confirm, Certificates, MemberRecord, Revocation, Revoked)
"""Messages that need a valid inner signature or a specific context. Random ones would only close the link."""
MESSAGES = [inspect.type_info(it.payload) for it in REGISTRY.routes.values() if it.payload not in EXCLUDED]
# `Steps` has about as many variants as all other messages together.
MESSAGES += [inspect.type_info(Steps)] * len(MESSAGES)
IDS = [AUTHORITY.node_id(name) for name in ("me", "b", "c")]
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


class MessageFuzzer:
    """Generates values of any message type, reusing values that it has observed."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._observed: defaultdict[type, deque[object]] = defaultdict(lambda: deque(maxlen=50))

    def hear(self, value: object) -> None:
        """Remember a value and, recursively, its fields and elements."""
        self._observed[type(value)].append(value)
        if isinstance(value, msgspec.Struct):
            for field in value.__struct_fields__:
                self.hear(getattr(value, field))
        elif isinstance(value, list | tuple):
            for one in value[:5]:
                self.hear(one)

    def make(self, type_info: inspect.Type) -> object:
        """Return a random value that satisfies the given type and its constraints."""
        rng = self._rng
        match type_info:
            case inspect.Metadata(type=inner):
                return self.make(inner)
            case inspect.IntType(ge=low, le=high):
                bounds = (low or 0, COUNTER_MAX if high is None else high)
                drawn = self._reuse_or_pick(int, [0, 1, 2, *bounds]) + rng.choice((-1, 0, 0, 0, 1))
                return min(max(drawn, bounds[0]), bounds[1])
            case inspect.BytesType(min_length=32) | inspect.BytesType(max_length=32):
                return rng.choice(IDS)
            case inspect.BytesType(min_length=shortest, max_length=longest):
                drawn_bytes = self._reuse_or_pick(bytes, [b"", b"k"])
                return drawn_bytes[:longest].ljust(shortest or 0, b".")
            case inspect.StrType(max_length=longest, pattern=pattern):
                characters = rng.choice((1, min(longest or 9, 99)))
                return "b" if pattern is not None else "\U0001f600" * characters
            case inspect.UnionType(types=types):
                return self.make(rng.choice(types))
            case inspect.ListType(item_type=item) | inspect.VarTupleType(item_type=item):
                count = max(type_info.min_length or 0, rng.choice((0, 1, 1, 2)))
                made = [self.make(item) for _ in range(count)]
                return made if isinstance(type_info, inspect.ListType) else tuple(made)
            case inspect.DictType(key_type=key, value_type=value):
                return {self.make(key): self.make(value) for _ in range(rng.choice((0, 1, 2)))}
            case inspect.TupleType(item_types=items):
                return tuple(map(self.make, items))
            case inspect.StructType(cls=cls, fields=fields) | inspect.NamedTupleType(cls=cls, fields=fields):
                if self._observed[cls] and rng.random() < 0.5:
                    return rng.choice(self._observed[cls])
                return cls(**{field.name: self.make(field.type) for field in fields})
            case inspect.BoolType():
                return rng.random() < 0.5
            case inspect.EnumType(cls=members):
                return rng.choice(list(members))
            case inspect.LiteralType(values=values):
                return rng.choice(values)
        assert isinstance(type_info, inspect.NoneType), type_info
        return None

    def _reuse_or_pick(self, kind: type[T], defaults: list[T]) -> T:
        observed = cast("deque[T]", self._observed[kind])
        return self._rng.choice(observed if observed and self._rng.random() < 0.6 else defaults)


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
