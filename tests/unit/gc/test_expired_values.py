"""Tests of how often the store is queried for expired values."""

from collections.abc import Iterator

from peernode.protocol.core.rows import Entry
from peernode.protocol.inputs import Put
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE

from ...sim.cluster.fakes import Disk
from ..fixtures.node import Rig


class CountingDisk(Disk):
    """A disk that counts the queries for expired entries."""

    queries = 0

    def expiring(self, after_ms: int, until_ms: int) -> Iterator[Entry]:
        self.queries += 1
        return super().expiring(after_ms, until_ms)


def test_store_is_queried_only_when_a_key_expires() -> None:
    """Idle ticks must not query the store: there are several a second, and most nodes have no expiring keys."""
    disk = CountingDisk()
    node = Rig(disk=disk).start()
    node.wait(120)
    disk.queries = 0
    node.handle(Put(None, DEFAULT_KEYSPACE, b"key", b"value", ttl_ms=10_000))
    node.commit()
    node.wait(9)
    assert disk.queries == 0
    node.wait(2)
    (entry,) = disk.entries.values()
    assert (entry.value, disk.queries) == (
        None,
        2,
    )  # one query updates the digests, the other purges the value


def test_restart_after_a_purge_does_not_count_the_key() -> None:
    """The stored count excludes a key whose value was purged. Otherwise the next scrub would report it as lost."""
    node = Rig().start()
    node.wait(120)
    node.handle(Put(None, DEFAULT_KEYSPACE, b"key", b"value", ttl_ms=1000))
    node.commit()
    node.wait(3)
    assert [it.value for it in node.disk.entries.values()] == [None]
    assert Rig(disk=node.disk).node.queries.root_store.content.keys == 0
