"""Converts node ids, keyspace ids and entry versions into the text that clients see."""

from peernode.protocol.commit.request_handlers import format_txn_version
from peernode.protocol.core.rows import Entry
from peernode.protocol.keyspaces.definitions import id_text
from peernode.protocol.replica.entry import version_text
from peernode.protocol.types import NodeId, node_text

from .api import Api


def name_of(api: Api, node: NodeId) -> str:
    """Return a node's name, or the first 8 characters of its id if there is no member record for it."""
    if node == api.node.node_id:
        return api.node.config.name
    member = api.node.member(node)
    return member.record.name if member is not None else node_text(node)[:8]


def keyspace_name(api: Api, keyspace: int) -> str:
    """Return a keyspace's name, or its id as text if this node has no definition of it."""
    definition = api.node.keyspace(keyspace)
    return definition.name if definition is not None else id_text(keyspace)


def version_of(api: Api, entry: Entry) -> str:
    """Return an entry's version as text. Equal versions identify the same write.

    In a keyspace with voters, the version is only the timestamp, because several nodes may have stored the same
    write under their own sequence numbers.
    """
    is_voted = api.node.has_voters(entry.keyspace)
    return format_txn_version(entry.hlc) if is_voted else version_text(entry)
