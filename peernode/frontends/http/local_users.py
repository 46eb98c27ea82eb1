"""Applies the rule of the local socket to HTTP requests that have neither a password nor a token.

A port that requires no credentials listens only on loopback addresses, so the kernel knows the Unix user of each
client. Root, the daemon's user and the members of --socket-group are admitted.
"""

import grp
import os
import pwd

import trio

from peernode.protocol.errors import RequestError

from ...api.api import Api, FeatureState
from ...system.socket_group import group_id
from .connection import HttpConnection

LOGIN_REMEDIES = (
    "send a password from `peernode user password NAME` in the header `Authorization: Bearer PASSWORD`, "
    "or start the daemon with --http-token-file FILE and send that token"
)
GROUP_LOOKUPS: FeatureState[trio.CapacityLimiter] = FeatureState(lambda _: trio.CapacityLimiter(1))
"""Confines lookups in the group database, which may be on a slow server, to one thread."""


async def check_local_user(api: Api, connection: HttpConnection, group: str | None) -> RequestError | None:
    """Return why a connection's Unix user needs credentials, or None. `group` is that of --socket-group."""
    try:
        uid = connection.client_uid()
    except OSError as error:
        text = f"this request needs credentials, because its Unix user is unknown: {error.strerror}"
        return RequestError("not_allowed", text, LOGIN_REMEDIES)
    if uid in (0, os.getuid()):
        return None
    if group is None:
        remedy = "start the daemon with --socket-group GROUP and add the user to that group"
    elif await trio.to_thread.run_sync(is_member, uid, group, limiter=GROUP_LOOKUPS.get(api)):
        return None
    else:
        remedy = f"add the user to the group of --socket-group: usermod -aG {group} USER"
    text = f"the Unix user {uid} needs credentials, because it is neither root nor the daemon's user"
    return RequestError("not_allowed", text, f"{remedy}; or {LOGIN_REMEDIES}")


def is_member(uid: int, group: str) -> bool:
    """Return whether the user and group databases put a user in a group. A TCP socket does not record groups."""
    try:
        user, gid = pwd.getpwuid(uid), group_id(group)
        return user.pw_gid == gid or user.pw_name in grp.getgrgid(gid).gr_mem
    except KeyError, ValueError:  # there is no such user or group
        return False
