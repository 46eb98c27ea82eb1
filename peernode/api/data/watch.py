"""`kv.watch`: notify a client of every change to the keys under a prefix.

One notification is outstanding at a time. When the client has read it, the next one carries the changes that
accumulated meanwhile. Each notification has a token from which a later watch can resume, on any node.

Resuming fails if that node does not receive all writes covered by the token within a few seconds (for example
because their author lost its disk), or if it has purged tombstones that the client has not seen. The client then
receives `resync`, followed by all current keys. A client therefore never misses changes without being notified.
"""

from base64 import urlsafe_b64decode, urlsafe_b64encode
from typing import Any, TypedDict

import msgspec

from peernode.protocol.core.effects import NewChanges
from peernode.protocol.errors import Outcome, RequestError
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE
from peernode.protocol.kv.conflicts.siblings import MergedEntry
from peernode.protocol.kv.feed_items import FeedReader
from peernode.protocol.kv.watcher import WatchBatch, WatchCursor, Watcher
from peernode.protocol.outcomes import Done
from peernode.protocol.replica.entry import PackedCollectionEntry
from peernode.protocol.replica.messages import as_heads, as_vector
from peernode.protocol.replica.store import corrupt_row_error
from peernode.protocol.tokens.watch import RESYNC_TOKEN, heads_of_token
from peernode.protocol.types import NodeId
from peernode.protocol.wire.fields import Head, Heads

from ..api import Api, FeatureState
from ..call_shares import wait_for_heads
from ..display_names import version_of
from ..rpc_types import Params, Responder
from ..subscriptions import PARSED_BYTES_PER_BYTE, NotificationSink, Subscription

WATCHES: FeatureState[dict[FeedReader, WatchSubscription]] = FeatureState(lambda _: {})
"""The active `kv.watch` subscriptions, keyed by the core's watcher for each."""
MALFORMED_TOKEN = RequestError("invalid", "`from` is not a valid watch token")
FOREIGN_TOKEN = RequestError(
    "invalid",
    "the token in `from` belongs to a watch of a different keyspace or prefix",
    "start the watch without `from`",
)


class KvWatch(Params, frozen=True, rename={"token": "from"}):
    """Parameters of `kv.watch`.

    `from` (field `token`) resumes after the notification that carried this token. `changes_only` skips the initial
    listing of existing keys.
    """

    keyspace: str = DEFAULT_KEYSPACE
    prefix: bytes = b""
    token: str | None = None
    changes_only: bool = False
    after: str | None = None

    @property
    def state_bytes(self) -> int:
        return len(self.prefix) + PARSED_BYTES_PER_BYTE * (len(self.token or "") + len(self.after or ""))


class ResumeField(TypedDict, total=False):
    """If the request had `after`, `token` is a session token, and `resume` is the watch's resume token."""

    resume: str


class WatchResponse(ResumeField):
    """Response to `kv.watch`.

    `watch` is the subscription id that the notifications carry. `more` is True if an initial listing or catch-up
    notification will follow.
    """

    watch: int
    token: str
    more: bool


class WatchToken(msgspec.Struct, frozen=True, array_like=True):
    """The content of a watch's resume token: the watched keyspace and prefix, and the `WatchCursor` fields."""

    keyspace: int
    prefix: bytes
    heads: Heads
    beyond: Heads
    living: list[tuple[NodeId, int]]
    swept_ms: int
    listed: bytes | None


class WatchSubscription:
    """The server side of one `kv.watch` call, which sends key changes as fast as the client reads them."""

    def __init__(self, api: Api, subscription: Subscription, keyspace: int, prefix: bytes) -> None:
        self._api, self._subscription = api, subscription
        self._keyspace, self._prefix = keyspace, prefix
        self._watcher: Watcher | None = None
        """The core's watcher. None while a resumed watch waits for the writes that its token covers."""
        self.needs_resync = self._awaits_drain = self._is_closed = False
        self._has_more = True
        subscription.on_drained, subscription.on_close = self.on_drained, self.close

    def begin(self, cursor: WatchCursor | None, *, list_existing: bool = True) -> Watcher:
        """Create the core's watcher at `cursor`. Without one, `list_existing` first lists the current keys."""
        self._watcher = self._api.store.queries.watcher(
            self._keyspace, self._prefix, cursor, list_existing=list_existing
        )
        WATCHES.get(self._api)[self._watcher] = self
        self._has_more = cursor is not None or list_existing
        return self._watcher

    def resume(self, cursor: WatchCursor, user: str) -> None:
        """Resume the watch at `cursor` once this node has every write that the cursor covers.

        If the wait fails or the history is no longer available, send `resync` and list all keys again.
        """

        def on_caught_up(outcome: Outcome) -> None:
            if self._is_closed:
                return
            self.needs_resync = not isinstance(outcome, Done)
            self.begin(None if self.needs_resync else cursor)
            self.send_changes()

        wait_for_heads(self._api, user, tuple(as_heads(cursor.required_heads)), on_caught_up)

    def initial_response(self, cursor: WatchCursor | None) -> WatchResponse:
        cursor = cursor or (self._watcher.cursor if self._watcher is not None else None)
        assert cursor is not None
        return {
            "watch": self._subscription.id,
            "token": self._encode_token(cursor),
            "more": self._has_more,
        }

    def on_drained(self) -> None:
        """Send the next batch of changes, now that the client's send buffer has drained."""
        self._awaits_drain = False
        self.send_changes()

    def send_changes(self) -> None:
        """Send the next batch of changes, unless the client has not yet read the previous batch."""
        if self._awaits_drain or self._watcher is None or self._watcher.is_idle:
            return
        self._api.runtime.keepalives.send_if_late()  # hundreds of watches may run before the next heartbeat
        if self._watcher.has_gap:
            self._close_watcher()
            self._watcher, self.needs_resync = self.begin(None), True
        if self.needs_resync:
            payload = {"watch": self._subscription.id, "token": self._encode_token(self._watcher.cursor)}
            self.needs_resync = not self._subscription.try_notify("resync", **payload)
        while not self.needs_resync and (batch := self._watcher.peek()) is not None:
            has_more = batch.feed_index is None or batch.cursor.listed_key is not None
            if batch.changes or has_more or self._has_more:
                has_more |= batch.is_cut_short
                self._awaits_drain = True
                if self._subscription.try_notify(
                    "watch", **self._build_notification(self._watcher.cursor, batch, has_more)
                ):
                    self._watcher.advance(batch)
                    self._has_more = has_more
                return
            self._watcher.advance(batch)

    def close(self) -> None:
        self._is_closed = True
        self._close_watcher()

    def _close_watcher(self) -> None:
        if self._watcher is not None:
            del WATCHES.get(self._api)[self._watcher]
            self._watcher.close()

    def _build_notification(self, before: WatchCursor, batch: WatchBatch, has_more: bool) -> dict[str, Any]:
        events = []
        for kind, entry in batch.changes:
            value: dict[str, Any] = {"value": entry.value} if kind == "put" else {}
            if isinstance(entry, MergedEntry) and entry.is_unresolved:
                value = {"siblings": len(entry.siblings)}
            elif kind == "put" and isinstance(entry, PackedCollectionEntry) and entry.value is None:
                value = {"damaged" if entry.is_corrupt else "too_large": True}
            events.append({"type": kind, "key": entry.key, **value, "version": version_of(self._api, entry)})
        midway = {"midway": self._encode_token(before.requiring(batch.cursor))} if len(events) > 1 else {}
        return {
            "watch": self._subscription.id,
            "token": self._encode_token(batch.cursor),
            **midway,
            "events": events,
            "more": has_more,
        }

    def _encode_token(self, cursor: WatchCursor) -> str:
        cursor = self._api.store.queries.resume_point(cursor)
        heads, beyond = as_heads(cursor.heads), as_heads(cursor.extra_seqs)
        living = sorted(cursor.live_runs.items())
        token = WatchToken(
            self._keyspace, self._prefix, heads, beyond, living, cursor.swept_ms, cursor.listed_key
        )
        return urlsafe_b64encode(msgspec.msgpack.encode(token)).decode()


def watch(api: Api, params: KvWatch, respond: Responder[WatchResponse], sink: NotificationSink) -> None:
    """Subscribe the client to the changes of the keys under a prefix.

    Changes arrive as `watch` notifications: {watch, token, events, more}. A `resync` notification signals that
    history was lost and a full listing follows.
    """
    resolved = api.store.queries.filling_error or api.store.queries.resolve(params.keyspace)
    if isinstance(resolved, RequestError):
        respond(resolved)
        return
    token = None if params.token == RESYNC_TOKEN else params.token
    cursor = None if token is None else decode_watch_token(token, resolved.id, params.prefix)
    if isinstance(cursor, RequestError):
        respond(cursor)
        return
    corrupt_keys = [
        key
        for keyspace_id, key in api.runtime.disk.corrupt_keys | api.store.queries.lost_keys
        if keyspace_id == resolved.id and key.startswith(params.prefix)
    ]
    if corrupt_keys and cursor is None and not params.changes_only:
        respond(corrupt_row_error(min(corrupt_keys)))
        return
    subscription = sink.subscribe(params.state_bytes)
    if isinstance(subscription, RequestError):
        respond(subscription)
        return
    client_watch = WatchSubscription(api, subscription, resolved.id, params.prefix)
    if cursor is None:
        client_watch.needs_resync = params.token == RESYNC_TOKEN
        client_watch.begin(None, list_existing=client_watch.needs_resync or not params.changes_only)
    respond(with_resume_token(client_watch.initial_response(cursor), params))
    if cursor is None:
        client_watch.send_changes()
    else:
        client_watch.resume(cursor, sink.user)


def with_resume_token(response: WatchResponse, params: KvWatch) -> WatchResponse:
    """Copy the token to `resume` if it will be replaced with a session token."""
    if params.after is not None:
        response["resume"] = response["token"]
    return response


def watch_token_vector(token: bytes) -> list[Head]:
    """Return the version vector of the writes that a msgpack-encoded watch token covers.

    Raise `msgspec.MsgspecError` if the token is malformed.
    """
    try:
        decoded = msgspec.msgpack.decode(token, type=WatchToken)
    except msgspec.ValidationError:
        return heads_of_token(token)  # the keyspace is sharded
    return as_heads(as_vector(decoded.heads) | as_vector(decoded.beyond))


def decode_watch_token(text: str, keyspace: int, prefix: bytes) -> WatchCursor | RequestError:
    """Decode a watch token into a cursor. Return an error if it is malformed or for different keys."""
    try:
        token = msgspec.msgpack.decode(urlsafe_b64decode(text), type=WatchToken)
    except msgspec.MsgspecError, ValueError:
        return MALFORMED_TOKEN
    if (token.keyspace, token.prefix) != (keyspace, prefix):
        return FOREIGN_TOKEN
    return WatchCursor(
        as_vector(token.heads), token.swept_ms, dict(token.living), token.listed, as_vector(token.beyond)
    )


def register_listeners(api: Api) -> None:
    """Start forwarding key changes from the core to the active watch subscriptions."""

    def on_new_changes(_: NewChanges) -> None:
        for watcher in list(api.store.queries.change_feed.active):
            if (client_watch := WATCHES.get(api).get(watcher)) is not None:
                client_watch.send_changes()

    api.runtime.subscribe(NewChanges, on_new_changes)
