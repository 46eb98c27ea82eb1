"""What bridges need to know of leaves: when their own daemon is one, and when one may have written a value."""

from __future__ import annotations

from ..client import Client, PeernodeError


def is_refusal_of_leaf(error: PeernodeError) -> bool:
    """Return whether the daemon is a leaf, and has refused a request because of its own grants."""
    return error.code == "not_allowed" and "leaf_of" in error.details


def has_leaf_writers(node: Client, keyspace: str) -> bool:
    """Return whether a leaf may write a keyspace. A daemon of version 0.4 or earlier knows of none."""
    try:
        return bool(node.call("leaf.writes", keyspace=keyspace)["may_write"])
    except PeernodeError as error:
        if error.code != "unknown_method":
            raise
        return False
