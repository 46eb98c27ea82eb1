"""Adapts the parameters and the response of an allowed RPC request to the user who made it."""

from hashlib import sha256
from typing import Any

from msgspec.structs import replace

from peernode.protocol.errors import RequestError
from peernode.protocol.limits import REQUEST_ID_BYTES_MAX, REQUEST_ID_BYTES_MIN

from ...api.access.control import WRONG_CREDENTIAL, Login
from ...api.rpc_types import Params, Responder
from ...method_table import METHOD_TABLE, REPORT_TOPIC
from ..events.methods import EventRequest
from .redaction import REDACTIONS, visible_reports

ENDED_MIDWAY = RequestError(
    "unknown_outcome",
    "the user's access changed while the request was running, so its result is withheld",
    "log in again, and check whether the request took effect",
)


def with_private_request_id(login: Login, params: Params) -> Params:
    """Give each user separate request ids, so that one user cannot repeat or suppress another's write."""
    request_id = getattr(params, "request_id", None)
    if request_id is None or not REQUEST_ID_BYTES_MIN <= len(request_id) <= REQUEST_ID_BYTES_MAX:
        return params  # the method rejects a wrong length
    return replace(params, request_id=sha256(login.user.encode() + b"\0" + request_id).digest())


def responder_for(login: Login, method: str, params: Params, respond: Responder[Any]) -> Responder[Any]:
    """Wrap `respond` so that it redacts the response, and withholds it if the login has ended meanwhile."""
    is_report = isinstance(params, EventRequest) and params.topic == REPORT_TOPIC.encode()
    redact = visible_reports if is_report else REDACTIONS.get(method)

    def finish(outcome: Any) -> object:
        if login.end_reason:
            is_undone = METHOD_TABLE[method].is_read_only or outcome is WRONG_CREDENTIAL
            return WRONG_CREDENTIAL if is_undone else ENDED_MIDWAY
        outcome = outcome() if callable(outcome) else outcome
        return outcome if redact is None or isinstance(outcome, RequestError) else redact(login, outcome)

    return lambda outcome: respond((lambda: finish(outcome)) if callable(outcome) else finish(outcome))
