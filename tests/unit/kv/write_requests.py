"""Sends writes to a node, and reads their effects."""

from typing import Any

from peernode.protocol.core.effects import Effect, Stage
from peernode.protocol.core.rows import Entry
from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import Put, PutMany
from peernode.protocol.limits import REQUEST_ID_BYTES_MIN
from peernode.protocol.outcomes import Written
from peernode.protocol.replica.entry import version_text
from peernode.protocol.wire.fields import Head

from ..fixtures.node import Peer, Rig, effects_of, outcomes

REQUEST = bytes(REQUEST_ID_BYTES_MIN)


def linked(*peers: Peer) -> Rig:
    rig = Rig().start()
    for peer in peers:
        rig.join(peer)
    return rig


def put(key: bytes = b"k", value: bytes = b"v", **options: Any) -> Put:
    return Put(key, "default", key, value, **options)


def put_many(*keys: bytes, **options: Any) -> PutMany:
    return PutMany("many", "default", tuple((key, b"v", None) for key in keys), **options)


def staged(effects: list[Effect]) -> list[Entry]:
    return [row for stage in effects_of(effects, Stage) for row in stage.rows if isinstance(row, Entry)]


def codes(effects: list[Effect]) -> list[str]:
    return [outcome.code for outcome in outcomes(effects) if isinstance(outcome, RequestError)]


def versions(effects: list[Effect]) -> list[list[str]]:
    return [
        [version_text(entry) for entry in written.entries]
        for written in outcomes(effects)
        if isinstance(written, Written)
    ]


def head(rig: Rig, seq: int = 1) -> Head:
    return (rig.keys.node_id, rig.node.origin[1], seq)
