"""Builds the permissions that requests need, for all frontends."""

import re

from msgspec.structs import replace

from peernode.protocol.access.rights import Level, Permission, Scope
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE, LOCKS_KEYSPACE, is_bridge_default

from ...service_keys import SERVICES_PREFIX
from ..api import Api

READ_STATUS = Permission(Level.READ, Scope.STATUS)
ADMIN_STATUS = Permission(Level.ADMIN, Scope.STATUS)
READ_ALL_KEYS = Permission(Level.READ, Scope.ALL_KEYS)

NAME_GROUP = re.compile(rb"(redis/|redis-shard/)?+([/:.]*+[^/:.]++[/:.])?")
"""Matches the first part of a name, such as `shop/` or Django's `:1:`, after the topic prefix of a Redis channel."""
SHARED_GROUPS = {
    DEFAULT_KEYSPACE: re.compile(SERVICES_PREFIX + rb"([^/]+/)?"),
    LOCKS_KEYSPACE: re.compile(rb"sql/(.+)?"),
}
"""By keyspace, a pattern for the keys whose first part is shared by all services or all `sql keep` writers.

Its group matches the next part, which names one service or database.
"""


def key_need(api: Api, level: Level, keyspace_text: str, prefix: bytes = b"") -> Permission:
    """Return the need for a key or prefix. `keyspace_text` is a name or id, as the client sent it.

    The first write to a bridge's default keyspace needs a grant of all its keys. It makes the keyspace an `lww` one,
    which the bridge cannot use.
    """
    name = api.node.canonical_keyspace_name(keyspace_text)
    if level is Level.WRITE and is_bridge_default(name) and not api.node.is_keyspace_used(name):
        prefix = b""
    return Permission(level, Scope.KEYS, name, prefix)


def suggested_grant(need: Permission, user: str) -> Permission:
    """Return the grant to suggest for a missing need: the name's first part, or else the placeholder PREFIX.

    A whole key may be a session id, which must not reach logs and grants, and would not cover the next session. The
    second part is included if it names a service, a database or the user, because the first then covers all others.
    """
    shared = SHARED_GROUPS.get(need.keyspace)
    match = (shared and shared.match(need.prefix)) or NAME_GROUP.match(need.prefix)
    assert match is not None
    if not match.groups()[-1] and match[0] != need.prefix:
        return replace(need, prefix=match[0] + b"PREFIX")
    own = re.match(re.escape(match[0] + user.encode()) + rb"([/:.]|\Z)", need.prefix)
    return replace(need, prefix=(own or match)[0])


def grant_command(grant: Permission, user: str) -> str:
    """Return the command that adds a grant, with a comment if that lets the user redirect other users' services."""
    is_unsafe = (
        grant.level >= Level.WRITE
        and grant.keyspace == DEFAULT_KEYSPACE
        and grant.prefix in (b"", SERVICES_PREFIX)
    )
    comment = "  # this lets the user take over every service" if is_unsafe else ""
    if grant.level is Level.ADMIN and not comment:
        comment = (
            "  # this also lets the user drop the keyspace; an administrator can make the request instead"
        )
    return f"peernode user grant {user} {grant.arguments()}{comment}"
