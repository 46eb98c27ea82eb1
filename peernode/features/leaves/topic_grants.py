"""Decides on which topics a leaf may receive the members' requests."""

from peernode.protocol.access.rights import Level, Permission, Scope
from peernode.protocol.types import NodeId

from ...api.access.reserved_topics import BRIDGE_TOPICS
from ...api.api import Api


def receiving_grant(topic: str) -> Permission:
    return Permission(Level.READ, Scope.TOPICS, prefix=topic.encode())


def may_receive(api: Api, leaf: NodeId, topic: str) -> bool:
    """Return whether a leaf's user may read a topic. No grant covers those of the daemons or the bridges."""
    user, need = api.node.users.owner_of(leaf), receiving_grant(topic)
    return user is not None and user.rights.allows(need) and not need.prefix.startswith(BRIDGE_TOPICS)
