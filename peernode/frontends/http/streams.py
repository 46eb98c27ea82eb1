"""The routes /v1/watch and /v1/events, which deliver subscriptions as server-sent events (SSE).

An event's id lets a later stream resume after it, on any node. Browsers send it automatically as Last-Event-ID
(https://html.spec.whatwg.org/multipage/server-sent-events.html). Streams apply backpressure: the next chunk is
written only after the kernel has accepted the previous one. A slow client's backlog stays in the store or in the
event replay buffer, and is not queued per client.
"""

from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import msgspec
import trio

from peernode.protocol.errors import RequestError
from peernode.protocol.tokens.watch import RESYNC_TOKEN, is_sharded_token

from ...api.access.control import Login
from ...api.api import Api, FeatureState
from ...api.subscriptions import NotificationSink, is_large
from ...client.transport.resume_state import advance_cursors
from ...features.events.positions import StreamCursor
from ...limits import (
    HTTP_HEAD_BYTES_MAX,
    HTTP_HEARTBEAT_S,
    HTTP_SEND_BUFFER_BYTES,
    HTTP_STREAMS_BYTES_MAX,
    HTTP_STREAMS_MAX,
)
from ...runtime.connection_limit import Permits
from .api_adapter import call_method, params_of
from .messages import EVENTS, HttpError, HttpRequest, HttpResponse, WriteChunk, encode_json, invalid

OTHER_HEADERS_BYTES = 4096
RUNS_MIN = 4
"""How many runs (starts) of each publisher an event id keeps when it is shortened, so that no event arrives twice."""
LAST_CHUNK_S = 0.5
"""How long a stopping daemon waits to send a stream's last chunk, which has the id to resume from."""
RETRY = b"retry: 500\n"
"""The SSE field that sets a browser's reconnection delay, in milliseconds."""


class OpenStreams:
    """The open HTTP streaming responses, and their combined memory use."""

    def __init__(self) -> None:
        self.permits = Permits(HTTP_STREAMS_MAX)
        self.stream_bytes = 0
        """The total number of unsent bytes queued in HTTP streaming responses."""
        self.starved_streams: set[Callable[[], None]] = set()
        """Callbacks that wake the HTTP streams whose large events are waiting for `stream_bytes` to fall."""


OPEN_STREAMS = FeatureState(lambda _: OpenStreams())


async def watch(api: Api, request: HttpRequest) -> HttpResponse:
    """Stream the keys that have a prefix, and then each change as a `put`, `delete` or `expire` event. After a
    `resync` event, all matching keys are sent again."""
    params = params_of(request, "kv.watch")
    if token := request.headers.get("last-event-id"):
        params["from"] = token
    stream = SseStream(api, request.login, format_changes)
    subscription = await stream.subscribe("kv.watch", params)
    return stream.response(event_id_of(subscription.get("resume", subscription["token"])))


def event_id_of(token: str) -> str:
    """Return a watch token, or one that causes a resync if a sharded watch's token is too long for a header."""
    is_too_long = len(token) > HTTP_HEAD_BYTES_MAX - OTHER_HEADERS_BYTES and is_sharded_token(token)
    return RESYNC_TOKEN if is_too_long else token


def format_changes(method: str, payload: dict[str, Any]) -> Iterator[bytes]:
    if method == "resync":
        yield format_message(payload["token"], "resync", {})
        return
    for position, change in enumerate(payload["events"], 1):
        token = (
            payload["token"]
            if position == len(payload["events"])
            else payload["midway"]
            if position == 1
            else None
        )
        yield format_message(token and event_id_of(token), change["type"], change)
    if not payload["events"]:
        yield format_message(event_id_of(payload["token"]))
    if "unavailable" in payload:
        yield format_message(None, "unavailable", {"shards": payload["unavailable"]})


async def events(api: Api, request: HttpRequest) -> HttpResponse:
    """Stream the events whose topic matches `pattern` (default: all). A `lagged` event reports how many events
    were lost."""
    params = {"pattern": b"*", "positions": True} | params_of(request, "event.subscribe")
    cursors = PublisherCursors()
    if token := request.headers.get("last-event-id"):
        params["resume"] = cursors.resume(token)
    stream = SseStream(api, request.login, cursors.format_event)
    subscription = await stream.subscribe("event.subscribe", params)
    if not token:
        cursors.advance(subscription["heard"])
    return stream.response(token or cursors.token)


class PublisherCursors:
    """The last event sequence number that a subscriber has received from each publisher, used as its SSE id."""

    def __init__(self) -> None:
        self._heads: dict[tuple[str, int], int] = {}

    @property
    def token(self) -> str:
        cursors = [(*publisher, seq) for publisher, seq in self._heads.items()]
        return urlsafe_b64encode(msgspec.msgpack.encode(cursors)).decode()

    def resume(self, token: str) -> list[StreamCursor]:
        try:
            cursors = msgspec.msgpack.decode(urlsafe_b64decode(token), type=list[StreamCursor])
        except msgspec.MsgspecError, ValueError:
            raise invalid(
                "Last-Event-ID is not a valid event id", "send the request without this header"
            ) from None
        self.advance(cursors)
        return cursors

    def advance(self, cursors: Iterable[StreamCursor]) -> None:
        for origin, run, seq in cursors:
            self._heads[origin, run] = max(seq, self._heads.get((origin, run), 0))

    def format_event(self, method: str, payload: dict[str, Any]) -> Iterator[bytes]:
        advance_cursors(self._heads, payload.get("heard", ()))
        if method == "lagged":
            token = self._shorten_token()
            loss = {name: value for name, value in payload.items() if name in ("lost", "uncertain")}
            yield format_message(token, "lagged", loss) if payload["lost"] else format_message(token)
            return
        advance_cursors(self._heads, [(payload["origin"], payload["run"], payload["seq"])])
        yield format_message(
            self._shorten_token(),
            None,
            {name: value for name, value in payload.items() if name not in ("subscription", "heard")},
        )

    def _shorten_token(self) -> str:
        """Return the event id, after dropping earlier runs (starts) of publishers until it fits into a header.

        Runs are dropped in the order in which they were superseded, which is also how nodes forget them.
        """
        while len(token := self.token) > HTTP_HEAD_BYTES_MAX - OTHER_HEADERS_BYTES:
            streams = sorted(self._heads)
            pairs = zip(streams, streams[RUNS_MIN:], strict=False)
            old = sorted((later[1], stream) for stream, later in pairs if later[0] == stream[0])
            if not old:
                break
            for _, stream in old[: 1 + len(old) // 8]:
                del self._heads[stream]
        return token


def format_message(
    token: str | None, kind: str | None = None, payload: Mapping[str, object] | None = None
) -> bytes:
    """Encode one server-sent event with the id `token`.

    Without a `payload`, it only updates the client's last event id. Without a `kind`, a browser passes it to
    `onmessage`.
    """
    lines = [
        f"{name}: {text}\n".encode() for name, text in (("id", token), ("event", kind)) if text is not None
    ]
    return b"".join([*lines, b"" if payload is None else b"data: " + encode_json(payload), b"\n"])


def is_event_source(headers: Mapping[str, str]) -> bool:
    """Return whether a request has the header with which a browser opens or resumes a stream."""
    return headers.get("accept") == EVENTS


def empty_stream(reason: str) -> HttpResponse:
    """Return a stream that ends at once, so that a browser tries again. It gives up after any status but 200."""
    comment = f": {' '.join(reason.split())}\n".encode()
    return HttpResponse(comment + RETRY + b"\n", EVENTS)


class SseStream:
    """Streams one subscription as server-sent events. `render` converts a notification to SSE messages."""

    def __init__(
        self, api: Api, login: Login | None, render: Callable[[str, dict[str, Any]], Iterable[bytes]]
    ) -> None:
        self._api, self._render = api, render
        self._shared = OPEN_STREAMS.get(api)
        self._sink = NotificationSink(self._on_notification, login)
        self._buffer, self._filled = bytearray(), trio.Event()
        self._has_started = False
        """Whether the initial event id has been sent.

        Until then notifications are declined, and offered again later.
        """
        self._unsent_bytes = 0
        """This stream's unsent bytes, which are included in `OpenStreams.stream_bytes`."""

    async def subscribe(self, method: str, params: dict[str, Any]) -> Any:
        """Call the API method that opens the subscription, and return its response. Raises `HttpError`."""
        if not self._shared.permits.take(self, self._sink.login.user if self._sink.login else ""):
            raise HttpError(
                RequestError(
                    "overloaded",
                    f"the limit of {HTTP_STREAMS_MAX} open streams has been reached",
                    retryable=True,
                )
            )
        try:
            return await call_method(self._api, method, params, self._sink)
        except BaseException:
            self._close()
            raise

    def response(self, token: str) -> HttpResponse:
        async def write_all(write: WriteChunk) -> None:
            await write(RETRY + format_message(token))
            self._has_started = True
            while True:
                chunk = await self._next_chunk()
                if self._api.runtime.stopped.is_set():
                    with trio.move_on_after(LAST_CHUNK_S, shield=True):
                        await write(chunk)
                    await trio.sleep_forever()  # the daemon is about to cancel this task
                await write(chunk)
                self._set_unsent(len(self._buffer))

        unbuffered = {"x-accel-buffering": "no"}  # for nginx
        return HttpResponse(media_type=EVENTS, headers=unbuffered, stream=write_all, on_end=self._close)

    async def _next_chunk(self) -> bytes:
        """Wait for buffered events and return them, or return an SSE comment after `HTTP_HEARTBEAT_S`.

        The comment keeps proxies from closing the connection, and detects a client that has disappeared.
        """
        if not self._buffer:
            with trio.move_on_after(HTTP_HEARTBEAT_S):
                while not self._buffer:
                    self._filled = trio.Event()
                    self._sink.on_drained()
                    await self._filled.wait()
        chunk, self._buffer = self._buffer, bytearray()
        return bytes(chunk) or b":\n\n"

    def _on_notification(self, method: str, payload: dict[str, object], always: bool) -> bool:
        if not self._has_started or (len(self._buffer) >= HTTP_SEND_BUFFER_BYTES and not always):
            return False
        is_over_budget = self._shared.stream_bytes >= HTTP_STREAMS_BYTES_MAX
        if is_over_budget and not always and is_large(payload):
            self._shared.starved_streams.add(self._wake)
            return False
        encoded = b"".join(self._render(method, payload))
        self._buffer += encoded
        self._set_unsent(self._unsent_bytes + len(encoded))
        self._wake()
        return True

    def _wake(self) -> None:
        self._filled.set()

    def _set_unsent(self, size: int) -> None:
        self._shared.stream_bytes += size - self._unsent_bytes
        self._unsent_bytes = size
        while self._shared.starved_streams and self._shared.stream_bytes < HTTP_STREAMS_BYTES_MAX:
            self._shared.starved_streams.pop()()

    def _close(self) -> None:
        self._shared.starved_streams.discard(self._wake)
        self._set_unsent(0)
        self._shared.permits.release(self)
        self._sink.close()
