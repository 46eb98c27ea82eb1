"""A client that mirrors a keyspace with siblings through a watch."""

from peernode.protocol.core.rows import Entry
from peernode.protocol.kv.watcher import WatchCursor, Watcher

from ..hosts import Host


class WatchClient:
    """A client that watches keys on one host, and resumes from its cursor after the node restarts."""

    def __init__(self) -> None:
        self.known: dict[bytes, Entry] = {}
        self._cursor: WatchCursor | None = None
        self._watcher: Watcher | None = None
        self._boot_count = 0

    def read(self, host: Host, keyspace: int) -> None:
        assert host.node is not None
        if not host.node.components.change_feed.has_started:
            return
        if self._watcher is None or self._boot_count != host.boot_count:
            needed = {} if self._cursor is None else self._cursor.required_heads
            if any(
                host.node.components.replica.versions.vector.get(origin, 0) < head
                for origin, head in needed.items()
            ):
                self._cursor = None
            if self._cursor is None:
                self.known.clear()
            self._watcher, self._boot_count = (
                host.node.queries.root_store.watcher(keyspace, b"", self._cursor, list_existing=True),
                host.boot_count,
            )
        if self._watcher.has_gap:  # the client gets `resync`
            self._watcher.close()
            self._watcher = self._cursor = None
            self.read(host, keyspace)
            return
        while (batch := self._watcher.peek()) is not None:
            self._watcher.advance(batch)
            for kind, entry in batch.changes:
                self.known.pop(entry.key, None)
                if kind == "put":
                    self.known[entry.key] = entry
        self._cursor = self._watcher.cursor

    def reset_cursor(self) -> None:
        self._cursor = None
