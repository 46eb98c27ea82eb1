"""Server-assisted client-side caching: notify clients when a key that they have read changes.

A client receives one `kv.stale` invalidation per key, and another only after it has read the key again.
Notifications and responses on a connection stay in order, and the invalidation for a write precedes any response
that reveals the write. A client therefore needs no special handling of its own writes. Writes are not inspected
while no client uses tracking.
"""

from collections import OrderedDict
from collections.abc import Iterable
from itertools import count
from typing import Any

import msgspec

from peernode.protocol.core.effects import Effect, NewChanges, Stage
from peernode.protocol.core.rows import Entry
from peernode.protocol.errors import RequestError
from peernode.protocol.keyspaces.definitions import (
    COUNTERS_KEYSPACE,
    MEMBERS_KEYSPACE,
    SIBLINGS_KEYSPACE,
    SYSTEM_KEYSPACE,
)
from peernode.protocol.keyspaces.shard_directory import HOLDINGS_PREFIX
from peernode.protocol.kv.user_key_mapping import user_entry_of
from peernode.protocol.types import FullKey

from ...limits import TRACKED_MAX
from ..api import Api, FeatureState
from ..rpc_types import GetResponse, Responder
from ..subscriptions import NotificationSink
from .kv import KvGet, get

INVALIDATE_ALL_KEYSPACES = frozenset({SYSTEM_KEYSPACE, COUNTERS_KEYSPACE, SIBLINGS_KEYSPACE})
"""Internal keyspaces whose rows can affect any user key.

Writing such a row invalidates all tracked keys, unless the row can be mapped to a single user key.
"""


class ReadTracker:
    """Records which connections have read which keys, and sends invalidations when those keys change."""

    def __init__(self, api: Api) -> None:
        self._runtime, self._store = api.runtime, api.store.queries
        self._changes = self._store.change_feed
        self._id_counter = count(1)
        self._client_ids: dict[NotificationSink, int] = {}
        """The client id of each tracking connection. 0 means that the client has no valid cached keys."""
        self._clients: dict[int, NotificationSink] = {}
        self._readers: OrderedDict[FullKey, dict[tuple[int, str], None]] = OrderedDict()
        """The readers of each tracked key, as (client id, keyspace name as the client spelled it).

        Keys are ordered by first read, oldest first. A disconnected client's items remain until the key changes.
        """
        self._tracked_count = 0
        """The total number of readers in `_readers`, summed over all keys."""
        self._staged_definitions: set[FullKey] = set()
        """The keys of rows that may change a keyspace definition and are not durable yet."""
        self._next_change = 0

    def track(self, keyspace: str, key: bytes, sink: NotificationSink) -> bool:
        """Start tracking a key that a client has just read.

        Return True if the client will be notified when the key changes, and may therefore cache the result.
        """
        resolved = self._store.resolve_locally(keyspace)
        self._staged_definitions = {
            full_key for full_key in self._staged_definitions if self._store.is_staged_at(full_key)
        }
        if isinstance(resolved, RequestError) or resolved.rules.has_primary or self._staged_definitions:
            return False  # with a primary, each response reports its staleness, so it cannot be reused
        full_key = resolved.id, key
        if self._store.is_staged_at(full_key):
            return False
        client_id = self._client_ids.get(sink) or self._register(sink)
        reader, readers = (client_id, keyspace), self._readers.setdefault(full_key, {})
        self._tracked_count += reader not in readers
        readers[reader] = None
        while self._tracked_count > TRACKED_MAX:
            self._invalidate_key(next(iter(self._readers)))
        return True

    # Client registration

    def _register(self, sink: NotificationSink) -> int:
        """Assign a new id to a client on its first tracked read, or its first since a full invalidation."""
        if not self._client_ids:
            self._next_change = self._changes.next_index
            self._changes.register(self)
            self._runtime.on_effects.append(self._on_effects)
            self._runtime.subscribe(NewChanges, self._on_new_changes)
        sink.call_on_close(self, lambda: self._unregister(sink))
        client_id = self._client_ids[sink] = next(self._id_counter)
        self._clients[client_id] = sink
        return client_id

    def _unregister(self, sink: NotificationSink) -> None:
        self._clients.pop(self._client_ids.pop(sink), None)
        if not self._client_ids:
            self._changes.unregister(self)
            self._runtime.on_effects.remove(self._on_effects)
            self._runtime.unsubscribe(NewChanges, self._on_new_changes)
            self._readers.clear()
            self._tracked_count = 0

    # Invalidation

    def _on_effects(self, effects: Iterable[Effect]) -> None:
        """Invalidate the tracked keys that the core's effects are about to write.

        This cannot wait for the disk: responses among the same effects may reveal entries that are not durable yet.
        """
        for effect in effects:
            if isinstance(effect, Stage):
                for row in effect.rows:
                    if isinstance(row, Entry) and row.keyspace != MEMBERS_KEYSPACE:
                        # Writes of collection members are never acknowledged before they are durable.
                        self._on_staged(user_entry_of(row))

    def _on_staged(self, entry: Entry) -> None:
        full_key = entry.keyspace, entry.key
        if entry.keyspace == SYSTEM_KEYSPACE:
            if entry.key[:-40] == HOLDINGS_PREFIX:
                return  # it changes several times a second while shards move, and affects no tracked key
            self._staged_definitions.add(full_key)
        if entry.keyspace == COUNTERS_KEYSPACE and entry.value is None:
            return  # the row belongs to a counter that no longer exists
        if entry.keyspace in INVALIDATE_ALL_KEYSPACES:
            self._invalidate_all()
        else:
            self._invalidate_key(full_key)

    def _on_new_changes(self, _: NewChanges) -> None:
        """Invalidate the tracked keys that are new in the change feed.

        The feed reports durable writes, expiries, and ephemeral keys that appear or disappear with their node.
        """
        if self._next_change < self._changes.first_index:
            # The change feed overflowed, so any key may have changed.
            self._next_change = self._changes.first_index
            self._invalidate_all()
        while self._next_change < self._changes.next_index:
            for entry in self._changes.at(self._next_change).entries:
                self._invalidate_key((entry.keyspace, entry.key))
            self._next_change += 1

    def _invalidate_key(self, full_key: FullKey) -> None:
        readers = self._readers.pop(full_key, {})
        self._tracked_count -= len(readers)
        for client_id, keyspace in readers:
            client = self._clients.get(client_id)
            if client is not None and not client.notify(
                "kv.stale", {"keyspace": keyspace, "key": full_key[1]}
            ):
                self._invalidate_client(client)

    def _invalidate_all(self) -> None:
        self._readers.clear()
        self._tracked_count = 0
        for client in list(self._clients.values()):
            self._invalidate_client(client)

    def _invalidate_client(self, client: NotificationSink) -> None:
        """Notify a client that its whole cache is stale. It gets no more invalidations until it reads again."""
        del self._clients[self._client_ids[client]]
        self._client_ids[client] = 0
        client.notify("kv.stale", {}, always=True)


READ_TRACKER = FeatureState(ReadTracker)


def get_for(api: Api, params: KvGet, respond: Responder[GetResponse], sink: NotificationSink) -> None:
    """Handle `kv.get`, and register the key for invalidation on this connection if `track` is set.

    Only local reads without a session token or a staleness bound are tracked.
    """
    is_plain = params.level == "local" and params.after is None and params.max_lag_ms is None
    if not (params.track and is_plain):
        get(api, params, respond)
        return
    tracker = READ_TRACKER.get(api)

    def track_and_mark(outcome: Any) -> Any:
        is_cacheable = isinstance(outcome, dict) or (
            isinstance(outcome, RequestError) and outcome.code == "not_found"
        )
        if not is_cacheable or not tracker.track(params.keyspace, params.key, sink):
            return outcome
        if isinstance(outcome, dict):
            return outcome | {"tracked": True}
        return msgspec.structs.replace(outcome, details=(*outcome.details, ("tracked", True)))

    def respond_tracked(outcome: Any) -> None:
        respond((lambda: track_and_mark(outcome())) if callable(outcome) else track_and_mark(outcome))

    get(api, params, respond_tracked)
