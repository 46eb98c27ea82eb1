"""Builds the HELLO message with which this node begins every handshake."""

from __future__ import annotations

from peernode.protocol.identity.keys import Ed25519Keys
from peernode.protocol.queries import NodeQueries
from peernode.protocol.wire.hello import Hello

from .time_and_random import Environment


def make_hello(node: NodeQueries, keys: Ed25519Keys, environment: Environment, *, probe: bool) -> Hello:
    now = environment.now()
    return Hello(
        protocol_min=node.config.protocol_min,
        protocol_max=node.config.protocol_max,
        cluster_id=keys.cluster_id,
        node_id=keys.node_id,
        run=node.identity.run,
        previous_run=node.identity.previous_run,
        wall_ms=now.wall_ms,
        nonce=environment.entropy(16),
        probe=probe,
        witness=node.config.is_witness,
    )
