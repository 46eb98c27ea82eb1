"""The `user.*` methods, with which the owner of the socket manages users, their grants and their credentials."""

import re
from base64 import b32encode
from collections.abc import Callable
from typing import Annotated, Literal, TypedDict

import msgspec

from peernode.protocol.access.changes import no_such_user
from peernode.protocol.access.rights import Level, Permission, Rights, Scope
from peernode.protocol.access.rows import (
    DEFAULT_USER,
    PASSWORD_PREFIX,
    USER_NAME_PATTERN,
    AccessRow,
    UserCredential,
)
from peernode.protocol.errors import Outcome, RequestError
from peernode.protocol.keyspaces.definitions import check_name
from peernode.protocol.kv.keyspace_admin import ID_CHARS_MIN
from peernode.protocol.lifecycle.users import AccessChanged
from peernode.protocol.limits import KEY_BYTES_MAX, TTL_MS_MAX

from ...api.access.control import credential_text
from ...api.api import Api
from ...api.rpc_types import Params, Responder
from ...api.subscriptions import NotificationSink
from ...limits import PASSWORD_CHARS_MAX, USER_CHANGE_WAIT_MS
from .limits import PASSWORD_CHARS_MIN
from .replication import caller_uid, store_change
from .user_views import GrantView, UserChangeView, UserView, change_view, grant_view, user_view

WaitMs = Annotated[int, msgspec.Meta(ge=0, le=TTL_MS_MAX)]
Limit = Annotated[int, msgspec.Meta(ge=1)]
PASSWORD_RANDOM_BYTES = 32


class UserName(Params, frozen=True):
    name: str
    wait_ms: WaitMs = USER_CHANGE_WAIT_MS


class UserGrant(Params, frozen=True):
    name: str
    level: Literal["read", "write", "admin"]
    scope: Literal["keys", "all-keys", "topics", "cache", "status", "scripts"]
    keyspace: str = ""
    prefix: bytes = b""
    wait_ms: WaitMs = USER_CHANGE_WAIT_MS


class UserPassword(Params, frozen=True):
    """Parameters of `user.password`. Without `password`, a random one is generated."""

    name: str
    ttl_ms: Annotated[int, msgspec.Meta(ge=1, le=TTL_MS_MAX)] | None = None
    password: bytes | None = None
    wait_ms: WaitMs = USER_CHANGE_WAIT_MS


class UserRevoke(Params, frozen=True):
    name: str
    id: str
    wait_ms: WaitMs = USER_CHANGE_WAIT_MS


class UserList(Params, frozen=True):
    name: str | None = None
    after: str = ""
    limit: Limit | None = None


class UserLog(Params, frozen=True):
    name: str | None = None
    skip: Annotated[int, msgspec.Meta(ge=0)] = 0
    limit: Limit | None = None


class UserChangeResponse(TypedDict):
    """`changed` is false if the change was in effect already."""

    name: str
    changed: bool


class UngrantResponse(UserChangeResponse):
    """`covered_by` lists the user's remaining grants that allow all that the removed one did."""

    covered_by: list[GrantView]


class UserRevokeResponse(UserChangeResponse):
    id: str


class PasswordResponse(UserChangeResponse):
    id: str
    password: str
    expires_ms: int | None


def add(api: Api, params: UserName, respond: Responder[UserChangeResponse], sink: NotificationSink) -> None:
    _store(api, AccessRow(params.name), params.wait_ms, sink, respond, lambda response: response)


def remove(
    api: Api, params: UserName, respond: Responder[UserChangeResponse], sink: NotificationSink
) -> None:
    row = AccessRow(params.name, is_removal=True)
    _store(api, row, params.wait_ms, sink, respond, lambda response: response)


def grant(
    api: Api, params: UserGrant, respond: Responder[UserChangeResponse], sink: NotificationSink
) -> None:
    if isinstance(permission := _parse_grant(api, params), RequestError):
        respond(permission)
    else:
        row = AccessRow(params.name, grant=permission)
        _store(api, row, params.wait_ms, sink, respond, lambda response: response)


def ungrant(api: Api, params: UserGrant, respond: Responder[UngrantResponse], sink: NotificationSink) -> None:
    permission = _parse_grant(api, params)
    if isinstance(permission, RequestError):
        respond(permission)
        return

    def view(change: UserChangeResponse) -> UngrantResponse:
        wider = (
            grant for grant in sorted(_grants_of(api, params.name)) if Rights([grant]).allows(permission)
        )
        return {**change, "covered_by": list(map(grant_view, wider))}

    row = AccessRow(params.name, is_removal=True, grant=permission)
    _store(api, row, params.wait_ms, sink, respond, view)


def password(
    api: Api, params: UserPassword, respond: Responder[PasswordResponse], sink: NotificationSink
) -> None:
    secret = _generate_password(api) if params.password is None else params.password
    if (error := _check_password(secret)) is not None:
        respond(error)
        return
    new = UserCredential.of_password(
        secret, api.node.time_ms(api.now()) + params.ttl_ms if params.ttl_ms else 0
    )

    def view(change: UserChangeResponse) -> PasswordResponse:
        user = api.node.users.user(params.name)
        stored = user.credentials.get(new.id, new) if user is not None else new
        return {
            **change,
            "id": new.id.hex(),
            "password": secret.decode(),
            "expires_ms": stored.expires_ms or None,
        }

    _store(api, AccessRow(params.name, credential=new), params.wait_ms, sink, respond, view)


def revoke(
    api: Api, params: UserRevoke, respond: Responder[UserRevokeResponse], sink: NotificationSink
) -> None:
    credential = _find_credential(api, params.name, params.id.strip().lower())
    if isinstance(credential, RequestError):
        respond(check_user_name(params.name) or api.node.users_error or credential)
        return

    def view(change: UserChangeResponse) -> UserRevokeResponse:
        return {**change, "id": credential_text(credential)}

    row = AccessRow(params.name, is_removal=True, credential=credential)
    _store(api, row, params.wait_ms, sink, respond, view)


def list_all(api: Api, params: UserList, respond: Responder[list[UserView]]) -> None:
    if (error := api.node.users_error) is not None:
        respond(error)
    elif params.name is None:
        respond([user_view(api, user) for user in api.node.users.users(params.after, params.limit)])
    else:
        user = api.node.users.user(params.name)
        respond(no_such_user(params.name) if user is None else [user_view(api, user)])


def log(api: Api, params: UserLog, respond: Responder[list[UserChangeView]]) -> None:
    """List the changes that this node holds, oldest first by the clocks of their authors."""
    rows = [(row_id, row) for row_id, row in api.node.users.rows.items() if params.name in (None, row.user)]
    rows.sort(key=lambda row: row[1].author.at_ms)
    respond(api.node.users_error or [change_view(api, *row) for row in rows[params.skip :][: params.limit]])


def check_user_name(name: str) -> RequestError | None:
    if name == DEFAULT_USER:
        return RequestError(
            "invalid",
            f"the name {name!r} is reserved for clients that name no user",
            "to refuse such clients, start each node with --require-user",
        )
    if not re.match(USER_NAME_PATTERN, name):
        hint = "use 1 to 63 lowercase letters, digits, dots, hyphens and underscores"
        return RequestError("invalid", f"{name[:80]!r} is not a valid user name", hint)
    return None


def _store[T](
    api: Api,
    row: AccessRow,
    wait_ms: int,
    sink: NotificationSink,
    respond: Responder[T],
    view: Callable[[UserChangeResponse], T],
) -> None:
    def on_outcome(outcome: Outcome) -> None:
        respond(
            view({"name": row.user, "changed": outcome.is_new})
            if isinstance(outcome, AccessChanged)
            else outcome
        )

    if (error := check_user_name(row.user)) is not None:
        respond(error)
    else:
        store_change(api, row, caller_uid(sink), on_outcome, wait_ms)


def _grants_of(api: Api, name: str) -> frozenset[Permission]:
    user = api.node.users.user(name)
    return user.rights.grants if user is not None else frozenset()


def _parse_grant(api: Api, params: UserGrant) -> Permission | RequestError:
    scope = Scope(params.scope)
    permission = Permission(Level[params.level.upper()], scope, params.keyspace, params.prefix)
    if scope is Scope.KEYS and not params.keyspace:
        return RequestError(
            "invalid", "the scope `keys` needs a keyspace", "name one, or grant all keyspaces"
        )
    if params.keyspace and scope is not Scope.KEYS:
        return RequestError("invalid", f"the scope `{scope}` takes no keyspace")
    if params.prefix and scope not in (Scope.KEYS, Scope.TOPICS, Scope.CACHE):
        return RequestError("invalid", f"the scope `{scope}` takes no prefix")
    if len(params.prefix) > KEY_BYTES_MAX:
        return RequestError(
            "too_large", f"the prefix has {len(params.prefix)} bytes; the limit is {KEY_BYTES_MAX}"
        )
    if not permission.is_grantable:
        return RequestError("invalid", "topics that begin with `peernode.` or `peernode-` cannot be granted")
    # A stored grant must stay removable, even if its keyspace has come to resolve differently.
    if scope is not Scope.KEYS or permission in _grants_of(api, params.name):
        return permission
    resolved = api.store.queries.resolve_locally(params.keyspace)
    name = params.keyspace.strip() if isinstance(resolved, RequestError) else resolved.name
    return check_name(name) or msgspec.structs.replace(permission, keyspace=name)


def _generate_password(api: Api) -> bytes:
    return (
        PASSWORD_PREFIX
        + b32encode(api.runtime.environment.entropy(PASSWORD_RANDOM_BYTES)).rstrip(b"=").lower()
    )


def _check_password(secret: bytes) -> RequestError | None:
    text, hint = secret.decode(errors="surrogateescape"), "give none to have a random one generated"
    if not PASSWORD_CHARS_MIN <= len(text) <= PASSWORD_CHARS_MAX:
        bounds = f"{PASSWORD_CHARS_MIN} to {PASSWORD_CHARS_MAX}"
        return RequestError(
            "invalid", f"the password has {len(text)} characters, but must have {bounds}", hint
        )
    if not text.isprintable() or text != text.strip():
        return RequestError(
            "invalid", "a password must be one line of text, without blanks at its ends", hint
        )
    return None


def _find_credential(api: Api, name: str, text: str) -> UserCredential | RequestError:
    """Resolve the id, or an unambiguous abbreviation, of a credential that a user has or had."""
    matches = {
        UserCredential(credential.kind, credential.id)
        for credential in api.node.users.credentials_given_to(name)
        if len(text) >= ID_CHARS_MIN and credential_text(credential).startswith(text)
    }
    if len(matches) == 1:
        return matches.pop()
    hint = f"to list the ids, run: peernode user show {name}"
    if matches:
        return RequestError(
            "invalid", f"the user {name} has several credentials whose id begins with {text}", hint
        )
    if api.node.users.user(name) is None:
        return no_such_user(name)
    # The text is not repeated, because it may be the password itself.
    return RequestError("not_found", f"the user {name} has no password, ticket or client with this id", hint)
