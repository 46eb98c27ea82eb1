"""Simulated clients that watch keys: a fast and a slow one on each host, and one that moves between hosts.

- W1: a watcher that has read all changes knows exactly which keys exist, and their versions
- W2: in the end every watcher has read all changes
- W3: an ephemeral key is visible exactly while the process that wrote it is running

test_watch_mutants.py and regressions/ have the mutants that these checks must catch.
"""

from random import Random
from typing import TYPE_CHECKING

from peernode.protocol.collections.layout import is_header
from peernode.protocol.core.rows import Entry
from peernode.protocol.expiry_encoding import ephemeral_expiry
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE, define
from peernode.protocol.kv.counters.layout import with_stored_sum
from peernode.protocol.kv.watcher import WatchCursor, Watcher
from peernode.protocol.replica.entry import PackedCollectionEntry
from peernode.protocol.wire.fields import COUNTER_MAX

from ..checks import require

if TYPE_CHECKING:
    from ..hosts import Host
    from ..simulation import Swarm

KEYSPACE = define(DEFAULT_KEYSPACE).id
RESUME_TIMEOUT_S = 4.0
"""How long a watcher waits for a node to catch up with its cursor before it resyncs from scratch."""

WatchedVersions = dict[bytes, tuple[object, ...]]
"""A watcher's view of the keys: the version of each key, or the value if the key is a counter."""


NO_SUM = ("damaged",)


def version_of(entry: Entry) -> tuple[object, ...]:
    if isinstance(entry, PackedCollectionEntry) and entry.is_corrupt:
        return NO_SUM
    return (entry.value,) if entry.is_counter else (entry.hlc, entry.origin, entry.seq)


class WatchClient:
    """A watching client that outlives node restarts. It reads after a notification with `read_probability`."""

    def __init__(self, name: str, read_probability: float) -> None:
        self.name, self.read_probability = name, read_probability
        self.versions: WatchedVersions = {}
        self.cursor: WatchCursor | None = None
        self.watcher: Watcher | None = None
        self.host: Host | None = None
        self.boot_count = 0
        self.since_s = 0.0


class Watchers:
    """All watching clients of a simulation. They send no requests that would change a node's behaviour."""

    def __init__(self, swarm: Swarm) -> None:
        self._swarm = swarm
        self._random = Random(f"watchers {swarm.seed}")
        self._fast: dict[str, WatchClient] = {}
        self._slow: dict[str, WatchClient] = {}
        for name in swarm.hosts:
            self.add(name)
        self._roaming = WatchClient("the watcher that moves about", 0.5)
        self.resumed = self.resynced = 0

    def add(self, name: str) -> None:
        """Give a host new watchers, which start from nothing."""
        self._fast[name] = WatchClient(f"the watcher on {name}", 1.0)
        self._slow[name] = WatchClient(f"the slow watcher on {name}", 0.05)

    def subscribe(self, host: Host) -> None:
        """Reattach the host's watchers after its node has started."""
        for client in (self._fast[host.name], self._slow[host.name]):
            self._attach(client, host)
        if self._roaming.host is None or self._roaming.boot_count != self._roaming.host.boot_count:
            self._attach(self._roaming, host)

    def hear(self, host: Host) -> None:
        """Let the host's watchers read new changes, and occasionally move the roaming watcher to another host."""
        for client in (self._fast[host.name], self._slow[host.name], self._roaming):
            if client.host is host and self._random.random() < client.read_probability:
                self._read(client, self._random.choice((1, 3, 1000)))
        if self._roaming.host is host and self._random.random() < 0.02:
            self._attach(
                self._roaming, self._random.choice([it for it in self._swarm.hosts.values() if it.node])
            )

    def on_disk_rollback(self, host: Host) -> None:
        """Keep all cursors: a watcher must find out by itself that a write which it has read is lost."""

    def at_quiet(self) -> None:
        for client in (*self._fast.values(), *self._slow.values(), self._roaming):
            self._read(client)
            require(
                client.watcher is not None,
                f"W2: {client.name} still waits for writes that it saw on another node",
            )
            assert client.host is not None
            # A watcher cannot distinguish two entries that share a reused sequence number.
            if not self._swarm.checks.reused:
                self._compare(client, client.host)
        for host in self._swarm.hosts.values():
            self._check_ephemeral_keys(host)

    def _check_ephemeral_keys(self, host: Host) -> None:
        """Check that the host shows the ephemeral keys of running processes, and no others (W3)."""
        assert host.node is not None
        for entry in host.disk.expired_entries(ephemeral_expiry(0, 0) - 1, COUNTER_MAX):
            run = self._swarm.by_id[entry.node].run
            is_there = host.node.components.replica.is_visible(entry, 0)
            require(
                is_there == (entry.value is not None and run == entry.run_and_silence[0]),
                f"W3: {host.name} {'shows' if is_there else 'hides'} {entry.key!r} of {entry.node.hex()[:4]}",
            )

    def _attach(self, client: WatchClient, host: Host) -> None:
        assert host.node is not None
        if client.watcher is not None:  # one that is still waiting does not begin its timeout again
            client.watcher.close()
            client.since_s = self._swarm.now
        client.host, client.boot_count, client.watcher = host, host.boot_count, None
        host.node.components.change_feed.register(client)  # so that the waiting client is notified of changes

    def _read(self, client: WatchClient, messages: int = 1_000_000) -> None:
        host = client.host
        if (
            host is None
            or host.node is None
            or client.boot_count != host.boot_count
            or not host.node.components.change_feed.has_started
        ):
            return
        if client.watcher is None and not self._start_watch(client, host):
            return
        assert client.watcher is not None
        for _ in range(messages):
            if client.watcher.has_gap:
                client.watcher.close()
                client.cursor = None
                self._start_watch(client, host)
            batch = client.watcher.peek()
            if batch is None:
                break
            client.watcher.advance(batch)
            for kind, entry in batch.changes:
                if kind == "put":
                    client.versions[entry.key] = version_of(entry)
                else:
                    client.versions.pop(entry.key, None)
        client.cursor = host.node.queries.root_store.resume_point(client.watcher.cursor)
        if not client.watcher.has_gap and client.watcher.peek() is None and not self._swarm.checks.may_differ:
            # Skipped while a corrupted row may be unrepaired: then the disk is wrong, not the watcher.
            self._compare(client, host)

    def _start_watch(self, client: WatchClient, host: Host) -> bool:
        """Resume the client's watch or resync it. Return False if the node must first catch up with the cursor."""
        assert host.node is not None
        head_of, cursor = host.node.components.replica.stand_ins.reached_head, client.cursor
        if cursor is not None and any(
            head_of(origin) < head for origin, head in cursor.required_heads.items()
        ):
            if self._swarm.now - client.since_s < RESUME_TIMEOUT_S:
                return False
            cursor = None
        self.resumed += cursor is not None
        self.resynced += cursor is None
        if cursor is None:
            client.versions.clear()
        client.watcher = host.node.queries.root_store.watcher(KEYSPACE, b"", cursor, list_existing=True)
        client.watcher.items_max = self._random.choice((1, 3, 1000))
        return True

    def _compare(self, client: WatchClient, host: Host) -> None:
        assert host.node is not None
        replica = host.node.components.replica
        live = (
            it
            for it in host.disk.scan(KEYSPACE, b"", None)
            if replica.is_visible(it, replica.digests.swept_ms)
        )
        render = host.node.components.change_feed.renderer.render
        shown = filter(None, (render(it, replica.digests.swept_ms) for it in live))
        actual = {entry.key: version_of(with_stored_sum(entry, host.disk)) for entry in shown}
        if actual == client.versions:
            return
        for key in sorted(actual.keys() | client.versions.keys()):
            watched, stored = client.versions.get(key), actual.get(key)
            is_withheld = watched == NO_SUM and (KEYSPACE, key) in host.node.components.change_feed._withheld
            require(
                watched == stored or is_withheld or self._is_changing(host, key),
                f"W1: {client.name} is wrong about {key!r} on {host.name}: {watched}, not {stored}",
            )

    def _is_changing(self, host: Host, key: bytes) -> bool:
        """Return whether the notification for a changed collection may still be pending.

        The background deletion of dead rows is not reported to watchers, and can reach a node before the delete of
        the collection. An expiry that the collection's header does not have yet is reported when the header is
        repaired.
        """
        if host.node.queries.root_store.collections.is_staged((KEYSPACE, key)):
            return True
        entry, vector = host.disk.get(KEYSPACE, key), host.node.components.replica.versions.vector
        elsewhere = (it for other in self._swarm.hosts.values() for it in other.disk.coverage().items())
        is_collection = entry is not None and is_header(entry)
        is_behind = any(it.head > vector.get(origin, 0) for origin, it in elsewhere)
        state = host.node.queries.root_store.collections.state(
            (KEYSPACE, key), host.node.components.replica.digests.swept_ms
        )
        return is_collection and (is_behind or state is None)
