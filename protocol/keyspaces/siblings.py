"""Recognizes the keyspaces that hold keys with siblings, or their version rows (see kv/conflicts/siblings.py)."""

from __future__ import annotations

from .definitions import SIBLINGS_KEYSPACE, Keyspaces


def sibling_tag_of(keyspaces: Keyspaces, keyspace: int) -> int | None:
    """Return the `Policy.sibling_tag` of a keyspace, or None if it is not known to keep siblings."""
    definition = keyspaces.by_id(keyspace)
    return definition.rules.sibling_tag if definition is not None else None


def holds_siblings(keyspaces: Keyspaces, keyspace: int) -> bool:
    """Return whether a keyspace holds version rows or their placeholders."""
    return keyspace == SIBLINGS_KEYSPACE or sibling_tag_of(keyspaces, keyspace) is not None
