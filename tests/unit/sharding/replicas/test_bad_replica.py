"""Fuzzes nodes that hold shard replicas with well-typed shard items, forwarded records and directory rows."""

from contextlib import suppress
from random import Random

import msgspec
import pytest
from msgspec import inspect
from msgspec.msgpack import encode
from msgspec.structs import replace

from peernode.protocol.features.sharding.forwarding.inputs import RequestServed, RouteRequest
from peernode.protocol.features.sharding.forwarding.messages import ForwardedRequest, ForwardedResponse
from peernode.protocol.features.sharding.replicas.messages import (
    ITEM_REGISTRY,
    ShardBulk,
    ShardControl,
    ShardStatus,
)
from peernode.protocol.inputs import Put, ShardInput
from peernode.protocol.keyspaces import shard_directory as rows

from ...fixtures.node import sent_messages
from ...message_fuzzer import IDS, MessageFuzzer
from ..placement.cluster import PlacedCluster
from .system_rows import write_system_rows

ITEMS = [inspect.type_info(it.payload) for it in ITEM_REGISTRY.routes.values()]


class Inject(msgspec.Struct):
    """Makes a node send a message on all its links."""

    message: object


class FuzzedCluster(PlacedCluster):
    """Three members, of which `b` sends generated data in addition to its real messages."""

    def __init__(self, seed):
        self.rng = Random(seed)
        self.fuzzer = MessageFuzzer(self.rng)
        super().__init__(("me", "b", "c"))
        self.create(shards=2, replicas=2)
        self.until(lambda: len(self.ready()) >= 4)
        self.bad = bad = self.rigs["b"]
        bad.node._handlers[Inject] = lambda turn, it: turn.send(list(bad.node.components.links), it.message)

    def _perform(self, effects):
        for _, payload in sent_messages(effects):
            for *_, number, item in payload.items if isinstance(payload, ShardControl | ShardBulk) else ():
                with suppress(KeyError, msgspec.DecodeError):
                    self.fuzzer.hear(msgspec.msgpack.decode(item, type=ITEM_REGISTRY.routes[number].payload))
        super()._perform(effects)

    def step(self):
        actions = (self.send_items, self.forward, self.write_row, self.put, lambda: self.advance(0.5))
        self.rng.choices(actions, (5, 1, 1, 1, 2))[0]()
        for one in self.rigs.values():
            for other in self.rigs.values():
                if one is not other and (one, other) not in [it[:2] for it in self._link_ends.values()]:
                    self.link(one, other)

    def send_items(self):
        rng, index, items = self.rng, self.rng.choice((0, 0, 1, 1, 2, 300)), []
        replica = self.bad.node.queries.shards.replicas.get((self.definition.id, index))
        for item in map(self.fuzzer.make, rng.choices(ITEMS, k=4)):
            if isinstance(item, ShardStatus) and replica and rng.random() < 0.7:
                item = replace(item, run=replica.components.identity.run)
            number = ITEM_REGISTRY.route_of(item).number if rng.random() < 0.98 else rng.randrange(90)
            items.append((self.definition.id, index, number, encode(item)))
        self.handle(self.bad, Inject(ShardControl(items)))

    def forward(self):
        rng, components = self.rng, self.bad.node.components
        shard = (self.definition.id, rng.choice((0, 1, 300)))
        self.handle(self.first, RouteRequest(None, shard, b"", rng.random() < 0.5))
        router = components.sharding.router
        request, response = (
            self.fuzzer.make(inspect.type_info(it)) for it in (ForwardedRequest, ForwardedResponse)
        )
        for link in components.links:
            router._channels.send(link, replace(request, shard=shard))
            for number in range(20):
                router._server.channels.send(link, replace(response, number=number))
        for rig in self.rigs.values():  # this also flushes the channels
            self.handle(rig, RequestServed(rng.randrange(8), rng.choice((None, b""))))

    def write_row(self):
        rng, queries = self.rng, self.bad.node.queries
        members = rng.choices([*IDS, *IDS, b"", bytes(32)], k=rng.randrange(1, 4))
        table = [
            members,
            [rng.choices(range(len(members)), k=rng.randrange(4)) for _ in range(rng.randrange(4))],
        ]
        store_ids = [queries.store_id_of(it) if it in IDS else b"" for it in members]
        states = bytes(rng.choices((0, 1, 2, 3, 255), k=rng.randrange(4)))
        prefix, node, value = rng.choice(
            [
                (rows.ASSIGNMENT_PREFIX, b"", table),
                (
                    rows.FOUNDERS_PREFIX,
                    b"",
                    [table, store_ids[: rng.randrange(4)], rng.choice((1, 2, 3, (1 << 62) - 1)), [-1, 999]],
                ),
                (
                    rows.HOLDINGS_PREFIX,
                    members[0],
                    [store_ids[0], rng.choice((-1, 100_000)), rng.random() < 0.3, states],
                ),
                (rows.NAME_PREFIX, b"", rng.choice(("", "big", "\0", "x" * 999))),
            ]
        )
        key = rows.directory_key(prefix, rng.choice([self.definition.id] * 6 + [0, 7]), node)
        write_system_rows(
            self, self.bad, {key: rng.choice([encode(value)] * 6 + [None, b"\xc1", b"\x91" * 5000])}
        )

    def put(self):
        shard = (self.definition.id, self.rng.randrange(2))
        self.handle(
            self.rng.choice(list(self.rigs.values())), ShardInput(shard, Put(None, "big", b"k", b"v", acks=1))
        )


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_fuzzed_shard_data_never_crashes_a_node(seed):
    """No generated item or directory row makes a node raise. Replay a failure with `-k` and its seed."""
    cluster = FuzzedCluster(seed)
    for _ in range(100):
        cluster.step()
