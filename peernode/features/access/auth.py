"""The methods `auth.login` and `auth.whoami`."""

from typing import TypedDict

from msgspec.structs import replace

from peernode.protocol.access.rows import DEFAULT_USER
from peernode.protocol.errors import RequestError

from ...api.access.control import ACCESS
from ...api.api import Api
from ...api.rpc_types import NoParams, Params, Responder
from ...api.subscriptions import NotificationSink
from .user_views import GrantView, grant_view

NO_CONNECTION = RequestError(
    "invalid", "auth.login works only on a socket connection", "send the password with each request"
)
CONNECTION_IN_USE = RequestError(
    "not_allowed",
    "this connection cannot change its login while it has subscriptions, tracked keys or unanswered requests",
    "open a new connection, and log in first",
)


class AuthLogin(Params, frozen=True):
    password: bytes


class Identity(TypedDict):
    user: str
    grants: list[GrantView]


def login(api: Api, params: AuthLogin, respond: Responder[Identity], sink: NotificationSink) -> None:
    """Give the connection the rights of the user with this password. If that fails, an earlier login remains."""
    access, connection = ACCESS.get(api), sink.connection
    if connection is None:
        respond(NO_CONNECTION)
        return
    origin, name = connection.origin, connection.ticket_user
    new = access.authenticate(params.password, origin, name) or access.refuse_login(origin, "wrong_password")
    if isinstance(new, RequestError):
        hint = f"this client's ticket logs it in as {name}, and allows no other user; omit the password"
        respond(replace(new, hint=hint) if name and not new.retryable else new)
        return
    is_same_user = sink.login is not None and sink.login.user == new.user
    if connection.has_other_requests or (sink.has_state and not is_same_user):
        respond(CONNECTION_IN_USE)
        return
    if (refusal := connection.log_in(new)) is not None:
        respond(refusal)
        return
    whoami(api, NoParams(), respond, sink)


def whoami(api: Api, _: NoParams, respond: Responder[Identity], sink: NotificationSink) -> None:
    """Respond with the connection's user and grants. A connection without a login is `default`, and has no grants."""
    if sink.login is None:
        respond({"user": DEFAULT_USER, "grants": []})
    else:
        respond({"user": sink.login.user, "grants": list(map(grant_view, sorted(sink.login.rights.grants)))})
