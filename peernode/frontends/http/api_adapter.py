"""Calls API methods on behalf of HTTP routes, and converts query strings to their parameters."""

from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import Any

import msgspec
import trio

from peernode.protocol.errors import RequestError

from ...api.api import Api, FeatureState
from ...api.data.put_buffer import PutBuffer
from ...api.subscriptions import NotificationSink
from ...method_table import METHOD_TABLE
from ...text.duration import parse_ms
from ..dispatch import METHODS, call
from ..params import scalar_fields
from .messages import HttpError, HttpRequest, invalid

BOOLEANS = {"": True, "1": True, "true": True, "yes": True, "0": False, "false": False, "no": False}
DURATION_PARAMS = ("ttl", "wait")
INTEGER_PARAMS = ("acks", "fence")
"""The integer parameters that some methods declare as a literal or a union."""


HTTP_PACING: FeatureState[trio.Lock] = FeatureState(lambda _: trio.Lock())
"""Lets one HTTP request at a time build a page, so that peers and timers are served between them."""


class PendingWrites:
    """Lets the writes of all HTTP connections that are ready together share one turn of the core."""

    def __init__(self, api: Api) -> None:
        self._batch = api.runtime.batch
        self._starts: list[Callable[[], None]] = []
        self.puts = PutBuffer(api)

    async def start_together(self, start: Callable[[], None]) -> None:
        """Let the other runnable tasks add their requests, and then start all requests that are still waiting."""
        self._starts.append(start)
        await trio.lowlevel.cancel_shielded_checkpoint()
        starts, self._starts = self._starts, []
        with self._batch:
            for start_request in starts:
                start_request()
            self.puts.submit()


PENDING_WRITES = FeatureState(PendingWrites)


async def call_for(api: Api, request: HttpRequest, method: str, params: dict[str, Any]) -> Any:
    """Call an API method with the rights of the client that sent `request`. Raises `HttpError`."""
    with closing(NotificationSink(lambda *_: False, request.login)) as sink:
        request.sinks.append(sink)
        return await call_method(api, method, params, sink)


async def call_method(api: Api, method: str, params: dict[str, Any], sink: NotificationSink) -> Any:
    """Call an API method and return its response. Raises `HttpError` if the method fails."""
    done, outcomes = trio.Event(), []

    def respond(outcome: object) -> None:
        outcomes.append(outcome)
        done.set()

    writes = PENDING_WRITES.get(api)
    start = partial(call, api, method, params, respond, sink, writes.puts, is_owner=False)
    if METHOD_TABLE[method].shares_turn:
        await writes.start_together(start)
    else:
        start()
    if not outcomes:
        await done.wait()
    outcome = outcomes.pop()
    if callable(outcome):
        async with HTTP_PACING.get(api):
            outcome = outcome()
    if isinstance(outcome, RequestError):
        raise HttpError(outcome)
    # A read that fills the socket's response cache returns the encoded form.
    return msgspec.msgpack.decode(outcome) if isinstance(outcome, msgspec.Raw) else outcome


def params_of(request: HttpRequest, method: str) -> dict[str, Any]:
    """Convert a request's query parameters to the types that `method` expects. Raises `HttpError`."""
    if not request.query:
        return {}
    types = scalar_fields(METHODS[method].params)
    params: dict[str, Any] = {}
    for name, raw in request.query.items():
        text = raw.decode(errors="replace")
        if name in DURATION_PARAMS:
            advice = f"{name} must be a duration, such as 30 (seconds), 5m or 1h"
            params[f"{name}_ms"] = require(parse_ms(text), advice)
        elif types.get(name) is bool:
            params[name] = require(BOOLEANS.get(text.lower()), f"{name} must be true or false")
        elif types.get(name) is int or name in INTEGER_PARAMS:
            params[name] = require(parse_int(text), f"{name} must be an integer")
        else:
            params[name] = raw if types.get(name) is bytes else text
    return params


def parse_int(text: str) -> int | None:
    try:
        return msgspec.convert(text.strip(), int, strict=False)
    except msgspec.ValidationError:
        return None


def require(value: object, error_message: str) -> object:
    """Return `value`, or raise a 400 error with `error_message` if it is None."""
    if value is None:
        raise invalid(error_message)
    return value
