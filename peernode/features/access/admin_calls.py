"""Writes an audit line for each call that needs the socket's owner or a grant of the level `admin`.

Which calls those are follows from `METHOD_TABLE` and `METHOD_NEEDS`, so a new method needs no line here. A call is
logged for every client, even one that names no user and so needs no grant.
"""

from collections.abc import Iterator
from math import inf
from typing import Any

import msgspec

from peernode.protocol.access.rights import Level
from peernode.protocol.access.rows import DEFAULT_USER
from peernode.protocol.errors import RequestError

from ...api.access.audit import AuditLog
from ...api.access.control import ClientOrigin, Login, credential_text
from ...api.api import Api, FeatureState
from ...api.report_requests import decode_request
from ...api.rpc_types import Needs, Params, Responder
from ...api.subscriptions import NotificationSink
from ...method_table import METHOD_TABLE
from ..events.methods import EventRequest
from .limits import AUDIT_READS_INTERVAL_S

LOGGED_TEXTS = frozenset("name id user node level scope keyspace policy voters seeds set remove".split())  # noqa: SIM905
"""The text parameters that are known to hold no secret, key or value. Numbers and flags are always logged."""
PARAMS_CHARS_MAX = 400
MAY_HAVE_EFFECT = ("timeout", "unknown_outcome")
"""The errors after which a change stands or may stand, such as a ban that some members have not confirmed."""

CHANGES = FeatureState(lambda api: AuditLog(api.runtime, lines_max=inf))
"""Has no limit, because an administrator could otherwise hide one change among many."""
PLAIN_REQUESTS = FeatureState(lambda api: AuditLog(api.runtime))
READS = FeatureState(lambda api: AuditLog(api.runtime, AUDIT_READS_INTERVAL_S))


def is_administrative(method: str, needs: Needs) -> bool:
    return not METHOD_TABLE[method].is_shared or any(
        permission.level is Level.ADMIN for permission in needs or ()
    )


def audited(
    api: Api, method: str, params: Params, sink: NotificationSink, respond: Responder[Any], *, is_owner: bool
) -> Responder[Any]:
    """Wrap `respond`, so that it logs the call unless that has failed without effect."""
    caller = _caller_of(sink, is_owner=is_owner)

    def log_and_respond(outcome: Any) -> None:
        error = outcome.code if isinstance(outcome, RequestError) else ""
        if METHOD_TABLE[method].is_read_only or isinstance(params, EventRequest):
            if not error:
                about = decode_request(params.data).about if isinstance(params, EventRequest) else ""
                log = READS.get(api)
                log.audit("audit.admin_read", **caller, method=method, report=about)
        elif not error or error in MAY_HAVE_EFFECT:
            result_id = outcome.get("id") if isinstance(outcome, dict) else None
            log_change(api, caller, method, " ".join(_loggable(params)), id=str(result_id or ""), error=error)
        respond(outcome)

    return log_and_respond


def log_request(api: Api, sink: NotificationSink, topic: str, members: str) -> None:
    """Write the sender and the topic of a request to the audit log, with the `members` that it selects, if any.

    The request's data is never logged.
    """
    caller = _caller_of(sink, is_owner=sink.connection is not None and sink.connection.is_owner)
    log = (CHANGES if members else PLAIN_REQUESTS).get(api)
    log.audit("audit.request", **caller, topic=topic, members=members[:PARAMS_CHARS_MAX])


def _caller_of(sink: NotificationSink, *, is_owner: bool) -> dict[str, str]:
    login = sink.login
    # Only HTTP calls methods without a connection.
    origin = sink.connection.origin if sink.connection else login.origin if login else ClientOrigin("http")
    return describe_caller(login, origin, is_owner=is_owner)


def describe_caller(login: Login | None, origin: ClientOrigin, *, is_owner: bool = False) -> dict[str, str]:
    """Return the fields that identify a client. The owner's name has parentheses, which no user's name can have."""
    if login is None:
        return {"user": "(owner)" if is_owner else DEFAULT_USER, **origin._asdict()}
    return {"user": login.user, "credential": credential_text(login.credential), **origin._asdict()}


def log_change(api: Api, caller: dict[str, str], method: str, params: str, **result: str) -> None:
    log = CHANGES.get(api)
    log.audit("audit.admin", **caller, method=method, params=params[:PARAMS_CHARS_MAX], **result)


def _loggable(params: Params) -> Iterator[str]:
    """Yield `name=value` for each parameter that is not at its default. Of a map, only the keys are given."""
    for field in msgspec.structs.fields(params):
        value = getattr(params, field.name)
        if value != field.default and (isinstance(value, int) or (value and field.name in LOGGED_TEXTS)):
            text = ",".join(map(str, value)) if isinstance(value, tuple | list | dict) else str(value)
            yield f"{field.encode_name}={text[:PARAMS_CHARS_MAX]}"
