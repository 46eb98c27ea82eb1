"""The leaves that a request can select."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from peernode.protocol.access.rights import Level, Permission, Scope
from peernode.protocol.types import NodeId

from ...api.access.reserved_topics import BRIDGE_TOPICS
from ...api.api import Api
from .summary import decode_summary


def enrolled_leaves(api: Api) -> Iterator[tuple[str, NodeId, Mapping[str, str]]]:
    """Yield the user, id and tags of each leaf that can still log in. The tags come from the leaf, unverified."""
    for leaf in api.node.known_leaves(api.now()):
        if (user := api.node.users.owner_of(leaf.client)) is not None:
            summary = decode_summary(leaf.summary)
            yield user.name, leaf.client, summary.tags if summary else {}


def receiving_grant(topic: str) -> Permission:
    return Permission(Level.READ, Scope.TOPICS, prefix=topic.encode())


def may_receive(api: Api, leaf: NodeId, topic: str) -> bool:
    """Return whether a leaf's user may read a topic. No grant covers those of the daemons or the bridges."""
    user, need = api.node.users.owner_of(leaf), receiving_grant(topic)
    return user is not None and user.rights.allows(need) and not need.prefix.startswith(BRIDGE_TOPICS)
