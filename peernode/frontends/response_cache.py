"""Caches encoded read responses until the data in them changes.

Building the response is most of the cost of a `get`, and most keys are read more often than they are written. Each
frontend has its own cache, in its own wire format.
"""

from collections import OrderedDict
from collections.abc import Iterable

import msgspec

from peernode.protocol.core.effects import Stage
from peernode.protocol.core.rows import DroppedRow, Entry, ReplicaRow, ShardRows
from peernode.protocol.keyspaces.definitions import SYSTEM_KEYSPACE
from peernode.protocol.kv.conflicts.siblings import MergedEntry
from peernode.protocol.limits import KEYSPACE_CHARS_MAX, KEYSPACES_MAX
from peernode.protocol.replica.entry import PackedCollectionEntry
from peernode.protocol.types import FullKey, NodeId

from ..api.api import Api
from ..api.display_names import name_of
from ..limits import RESPONSE_OVERHEAD_BYTES


class CachedResponse[A](msgspec.Struct, frozen=True, gc=False):
    """An encoded read response in the cache.

    `node` wrote the entry, and `name` is that node's name as it appears in the response. The response is stale if
    the node has since been renamed.
    """

    response: A
    node: NodeId
    name: str
    size: int


class ResponseCache[A]:
    """One frontend's cache of encoded responses to reads of durable entries.

    Entries that expire or are assembled from internal rows (siblings, collections) are not cached, nor are
    keyspaces with a primary.
    """

    def __init__(self, api: Api) -> None:
        self._api, self._is_staged_at = api, api.store.queries.is_staged_at
        self._responses: OrderedDict[FullKey, CachedResponse[A]] = OrderedDict()
        """The cached responses in insertion order, so that the oldest is evicted first."""
        self._keyspace_ids: dict[str, int] = {}
        """Keyspace ids by name, exactly as clients sent it. Names with surrounding spaces are separate items."""
        self._node_names: dict[NodeId, str] = {}
        """The current names of the nodes that wrote cached entries.

        Cleared whenever the core has handled inputs, because any input may rename a node.
        """
        self._bytes = 0
        api.runtime.disk.on_durable.append(self._invalidate)
        api.runtime.on_effects.append(lambda _: self._node_names.clear())

    def get(self, keyspace: str, key: bytes) -> A | None:
        """Return the cached response for a key, or None if it is absent, stale or has a write pending."""
        keyspace_id = self._keyspace_ids.get(keyspace)
        if keyspace_id is None or (cached := self._responses.get((keyspace_id, key))) is None:
            return None
        if (name := self._node_names.get(cached.node)) is None:
            name = self._node_names[cached.node] = name_of(self._api, cached.node)
        return None if name != cached.name or self._is_staged_at((keyspace_id, key)) else cached.response

    def put(self, keyspace: str, entry: Entry, response: A, size: int) -> None:
        """Cache the encoded response to a read of `entry`, if it is cacheable. `size` is its length in bytes."""
        full_key = entry.keyspace, entry.key
        if (
            entry.expires_ms
            or isinstance(entry, MergedEntry | PackedCollectionEntry)
            or len(keyspace) > KEYSPACE_CHARS_MAX
        ):
            return
        if self._keyspace_ids.get(keyspace) != entry.keyspace:
            if self._api.store.queries.primary_keyspace_id(keyspace) is not None:
                return
            if len(self._keyspace_ids) >= KEYSPACES_MAX:
                self._keyspace_ids.clear()
            self._keyspace_ids[keyspace] = entry.keyspace
        if full_key in self._responses:
            self._evict(full_key)
        size += len(entry.key) + RESPONSE_OVERHEAD_BYTES
        self._responses[full_key] = CachedResponse(response, entry.node, name_of(self._api, entry.node), size)
        self._bytes += size
        while self._bytes > self._api.runtime.memory.response_cache_bytes:
            self._evict(next(iter(self._responses)))

    def _evict(self, full_key: FullKey) -> None:
        if (cached := self._responses.pop(full_key, None)) is not None:
            self._bytes -= cached.size

    def _invalidate(self, stages: Iterable[Stage]) -> None:
        """Evict the cached responses of the keys that the given disk commits wrote or removed."""
        if not self._responses and not self._keyspace_ids:
            return
        for stage in stages:
            for row in stage.rows:
                if isinstance(row, (Entry, DroppedRow)):
                    self._evict((row.keyspace, row.key))
                    if row.keyspace == SYSTEM_KEYSPACE:
                        self._keyspace_ids.clear()
                elif isinstance(row, ShardRows):
                    self._invalidate([Stage(stage.commit_number, row.rows)])
                elif isinstance(row, ReplicaRow) and row.is_dropped:
                    self._responses.clear()
                    self._bytes = 0
