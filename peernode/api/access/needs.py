"""Builds the permissions that requests need, for all frontends."""

from __future__ import annotations

from peernode.protocol.access.rights import Level, Permission, Scope

from ..api import Api

READ_STATUS = Permission(Level.READ, Scope.STATUS)
ADMIN_STATUS = Permission(Level.ADMIN, Scope.STATUS)
READ_ALL_KEYS = Permission(Level.READ, Scope.ALL_KEYS)


def key_need(api: Api, level: Level, keyspace_text: str, prefix: bytes = b"") -> Permission:
    """Return the need for a key or prefix. `keyspace_text` is a name or id, as the client sent it."""
    return Permission(level, Scope.KEYS, api.node.canonical_keyspace_name(keyspace_text), prefix)
