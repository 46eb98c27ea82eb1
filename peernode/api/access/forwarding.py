"""Carries the user of a request to the member that holds a shard, which checks the request again.

The second check stops a revoked user whose own node has not received the revocation yet. Members trust each other,
so a request names its credential without proving it.
"""

from collections.abc import Iterable
from typing import NamedTuple

from peernode.protocol.access.rights import Permission
from peernode.protocol.errors import RequestError

from ..api import Api
from .control import ACCESS, ClientOrigin, Login

UNKNOWN_USER = RequestError(
    "unavailable",
    "nothing was done: the member that holds the shard has not received this user's credential yet",
    "try again in a moment",
    retryable=True,
)


class Caller(NamedTuple):
    """The user on whose behalf a shard runs a request, and the permissions that the request needs there."""

    user: str
    credential_id: bytes
    address: str
    needs: tuple[Permission, ...] | None


def caller_of(login: Login | None, needs: Iterable[Permission] | None = ()) -> Caller | None:
    if login is None:
        return None
    return Caller(
        login.user, login.credential.id, login.origin.address, None if needs is None else tuple(needs)
    )


def check_caller(api: Api, caller: Caller, method: str) -> Login | RequestError:
    """Check a forwarded request against this node's list of users. The login is valid only in the current turn."""
    access = ACCESS.get(api)
    directory = api.node.users
    origin = ClientOrigin("shard", caller.address)
    if (error := access.check_available(origin)) is not None:
        return error
    if not directory.has_seen_credential(caller.credential_id):
        return UNKNOWN_USER
    user = directory.owner_of(caller.credential_id)
    if user is None or user.name != caller.user:
        return access.refuse_login(origin, "expired", caller.user)
    credential = user.credentials[caller.credential_id]
    if credential.ticket in directory.revoked or credential.is_expired(api.node.time_ms(api.now())):
        return access.refuse_login(origin, "expired", caller.user)
    login = Login(user.name, credential, origin, user.rights)
    return access.check(login, method, caller.needs) or login
