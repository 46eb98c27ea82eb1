"""Builds the permissions that requests need, for all frontends."""

from __future__ import annotations

import re

from msgspec.structs import replace

from peernode.protocol.access.rights import Level, Permission, Scope
from peernode.protocol.keyspaces.definitions import is_bridge_default

from ..api import Api

READ_STATUS = Permission(Level.READ, Scope.STATUS)
ADMIN_STATUS = Permission(Level.ADMIN, Scope.STATUS)
READ_ALL_KEYS = Permission(Level.READ, Scope.ALL_KEYS)

NAME_GROUP = re.compile(rb"(redis/|redis-shard/)?+([/:.]*+[^/:.]++[/:.])?")
"""Matches the first part of a name, such as `shop/` or Django's `:1:`, after the topic prefix of a Redis channel."""


def key_need(api: Api, level: Level, keyspace_text: str, prefix: bytes = b"") -> Permission:
    """Return the need for a key or prefix. `keyspace_text` is a name or id, as the client sent it.

    The first write to a bridge's default keyspace needs a grant of all its keys. It makes the keyspace an `lww` one,
    which the bridge cannot use.
    """
    name = api.node.canonical_keyspace_name(keyspace_text)
    if level is Level.WRITE and is_bridge_default(name) and not api.node.is_keyspace_used(name):
        prefix = b""
    return Permission(level, Scope.KEYS, name, prefix)


def suggested_grant(need: Permission) -> Permission:
    """Return the grant to suggest for a missing need: the name's first part, or else the placeholder PREFIX.

    A whole key may be a session id, which must not reach logs and grants, and would not cover the next session.
    """
    match = NAME_GROUP.match(need.prefix)
    assert match is not None
    return replace(need, prefix=match[0] if match[2] or match[0] == need.prefix else match[0] + b"PREFIX")
