"""The request and response types of HTTP routes, and errors in the problem+json format (RFC 9457)."""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from http import HTTPStatus

import msgspec

from peernode.protocol.errors import RequestError

from ...api.access.control import Login
from ...api.subscriptions import NotificationSink
from .json_forms import to_json_form

JSON = "application/json"
PROBLEM = "application/problem+json"
BYTES = "application/octet-stream"
TEXT, EVENTS = "text/plain; charset=utf-8", "text/event-stream"

STATUSES = {
    "invalid": HTTPStatus.BAD_REQUEST,
    "not_allowed": HTTPStatus.FORBIDDEN,
    "not_found": HTTPStatus.NOT_FOUND,
    "unknown_method": HTTPStatus.NOT_FOUND,
    "conflict": HTTPStatus.CONFLICT,
    "exists": HTTPStatus.CONFLICT,
    "too_large": HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
    "overloaded": HTTPStatus.TOO_MANY_REQUESTS,
    "unavailable": HTTPStatus.SERVICE_UNAVAILABLE,
    "clock_skew": HTTPStatus.SERVICE_UNAVAILABLE,
    "timeout": HTTPStatus.GATEWAY_TIMEOUT,
    "unknown_outcome": HTTPStatus.GATEWAY_TIMEOUT,
    "storage_full": HTTPStatus.INSUFFICIENT_STORAGE,
}
"""The HTTP status for each error code. All other codes map to 500."""

WriteChunk = Callable[[bytes], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class HttpRequest:
    """A parsed HTTP request. Header names are in lower case.

    `key` is the decoded variable part of the path. `login` is None if the client has named no user.
    """

    key: bytes
    query: Mapping[str, bytes]
    headers: Mapping[str, str]
    body: bytes
    login: Login | None
    sinks: list[NotificationSink] = field(default_factory=list)
    """The sinks of this request's API calls, which are told if its client is gone."""


@dataclass(frozen=True, slots=True)
class HttpResponse:
    """The response of an HTTP route.

    If `stream` is set, it writes the body until either side disconnects. `on_end` is called when sending ends,
    whether or not it succeeded. `modified_ms` is the modification time of the resource, if it has one.
    """

    body: bytes = b""
    media_type: str = JSON
    status: int = HTTPStatus.OK
    headers: Mapping[str, str] = field(default_factory=dict)
    stream: Callable[[WriteChunk], Awaitable[None]] | None = None
    on_end: Callable[[], None] = lambda: None
    modified_ms: int | None = None


class HttpError(Exception):
    """Fails an HTTP request with a problem+json response. By default, the error's code determines the status."""

    def __init__(
        self, error: RequestError, status: int | None = None, headers: Mapping[str, str] | None = None
    ) -> None:
        super().__init__(error.message)
        self.error, self._headers = error, dict(headers or {})
        self._status = HTTPStatus(status or STATUSES.get(error.code, HTTPStatus.INTERNAL_SERVER_ERROR))

    def response(self) -> HttpResponse:
        error = self.error
        document = dict(error.details) | {
            "title": self._status.phrase,
            "status": self._status.value,
            "detail": error.message,
            "code": error.code,
            "hint": error.hint,
            "retryable": error.retryable,
        }
        retry_headers = {"retry-after": "1"} if error.retryable else {}
        return HttpResponse(encode_json(document), PROBLEM, self._status, self._headers | retry_headers)


def invalid(message: str, hint: str = "") -> HttpError:
    return HttpError(RequestError("invalid", message, hint))


def encode_json(value: object) -> bytes:
    """Encode `value` as one line of JSON, followed by a newline."""
    return msgspec.json.encode(to_json_form(value)) + b"\n"
