"""Conditional requests (RFC 9110, section 13).

Responses have no Last-Modified field, and If-Modified-Since is ignored: a date cannot distinguish writes within one
second, and a write from another node can arrive after a later date was served. Range and If-Range are ignored too, as
section 14.2 allows, because values are small.
"""

import re
from collections.abc import Mapping
from dataclasses import replace
from datetime import UTC
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from typing import NamedTuple

from peernode.protocol.errors import RequestError

from .messages import HttpError, HttpResponse

IF_MATCH = "if-match"
IF_NONE_MATCH = "if-none-match"
IF_UNMODIFIED_SINCE = "if-unmodified-since"
PRECONDITIONS = frozenset({IF_MATCH, IF_NONE_MATCH, IF_UNMODIFIED_SINCE})

ENTITY_TAG = re.compile(r'(W/)?(?:"([^"]*)"|([^\s,]+))')
"""Matches (weak prefix, quoted tag, bare tag). Bare tags are accepted because shells often remove the quotes."""

WEAK_TAG_ERROR = RequestError(
    "conflict",
    'If-Match has a weak ETag (W/"..."), which never matches: a proxy has probably compressed the response',
    "turn off compression in the proxy (nginx: gzip off), or send the ETag without W/",
)


class Validators(NamedTuple):
    """The entity tag (without quotes) and modification time of an existing resource, where it has them."""

    etag: str | None = None
    modified_ms: int | None = None


def failed_precondition(headers: Mapping[str, str], current: Validators | None) -> str | None:
    """Return the name of the first precondition that is false, in the order of section 13.2.2.

    `current` is None if the resource does not exist.
    """
    if IF_MATCH in headers:
        if not _matches(headers[IF_MATCH], current, allow_weak=False):
            return IF_MATCH
    elif IF_UNMODIFIED_SINCE in headers and _is_modified_since(headers[IF_UNMODIFIED_SINCE], current):
        return IF_UNMODIFIED_SINCE
    if IF_NONE_MATCH in headers and _matches(headers[IF_NONE_MATCH], current, allow_weak=True):
        return IF_NONE_MATCH
    return None


def conditional_response(headers: Mapping[str, str], response: HttpResponse) -> HttpResponse:
    """Apply the preconditions of a GET or HEAD request to its response, which may become a 304 or a 412."""
    if PRECONDITIONS.isdisjoint(headers) or response.status != HTTPStatus.OK:
        return response
    etag = response.headers.get("etag")
    failed = failed_precondition(headers, Validators(etag and etag.strip('"'), response.modified_ms))
    if failed is None:
        return response
    if failed == IF_NONE_MATCH:
        return replace(response, status=HTTPStatus.NOT_MODIFIED, body=b"", stream=None)
    return replace(validator_error(headers, failed).response(), on_end=response.on_end)


def validator_error(headers: Mapping[str, str], name: str, code: str = "conflict") -> HttpError:
    """Return the 412 error for a resource with an ETag, whose precondition in the header `name` has failed."""
    if name == IF_MATCH and any(weak for weak, _, _ in ENTITY_TAG.findall(headers[name])):
        return HttpError(WEAK_TAG_ERROR, HTTPStatus.PRECONDITION_FAILED)
    return precondition_error(name, "GET the resource again for its current ETag", code)


def precondition_error(name: str, hint: str, code: str = "conflict") -> HttpError:
    """Return the 412 error for the failed precondition in the header `name`."""
    error = RequestError(code, f"the condition in {name.title()} does not hold for the current state", hint)
    return HttpError(error, HTTPStatus.PRECONDITION_FAILED)


def _matches(field: str, current: Validators | None, *, allow_weak: bool) -> bool:
    return current is not None and any(
        (bare == "*" and not weak) or ((quoted or bare) == current.etag and (allow_weak or not weak))
        for weak, quoted, bare in ENTITY_TAG.findall(field)
    )


def _is_modified_since(field: str, current: Validators | None) -> bool:
    """Return whether the resource was modified after the HTTP date in `field`.

    An invalid date or a list of dates is ignored and gives False, as RFC 9110, 13.1.4 requires.
    """
    if current is None or current.modified_ms is None or field.count(":") != 2:
        return False
    try:
        date = parsedate_to_datetime(field)
    except ValueError, OverflowError:
        return False
    return current.modified_ms // 1000 > date.replace(tzinfo=date.tzinfo or UTC).timestamp()
