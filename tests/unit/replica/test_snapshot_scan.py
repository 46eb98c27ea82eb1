"""Tests that `SnapshotScan` reads a consistent cut during concurrent writes.

A receiver that has merged all chunks can therefore adopt the scan's version vector.
"""

from collections.abc import Iterator

from hypothesis import given
from hypothesis import strategies as st

from peernode.protocol.core.rows import Entry
from peernode.protocol.inputs import Put
from peernode.protocol.limits import (
    SNAPSHOT_REPLACED_MAX,
    SYNC_CHUNK_BYTES_MAX,
    SYNC_SCANNED_MAX,
    VALUE_BYTES_MAX,
)
from peernode.protocol.replica.messages import Chunk, Pull
from peernode.protocol.replica.snapshot_scan import ChunkBuilder, SnapshotScan
from peernode.protocol.replica.store import CorruptRow, Origin
from peernode.protocol.types import LinkId, NodeId
from peernode.protocol.wire.fields import Heads

from ...sim.cluster.fakes import Disk
from ..fixtures.histories import ORIGINS, histories
from ..fixtures.node import Peer, Rig, payloads
from ..fixtures.replica import KEYSPACE, ME, UNFILTERED, ReplicaRig, winners

READER = LinkId(1)
FIRST: Origin = (NodeId(bytes(32)), 1)
"""An origin that a scan visits first. `ME` is visited last."""


def heads(entries: list[Entry]) -> dict[Origin, int]:
    return {e.origin: e.seq for e in sorted(entries, key=lambda e: e.seq)}


def replica_with(entries: list[Entry], me: Origin) -> ReplicaRig:
    rig = ReplicaRig(me)
    rig.merge(entries, heads(entries))
    rig.commit()
    return rig


writes = st.lists(st.tuples(st.sampled_from([b"a", b"b", b"c", b"d"]), st.booleans()), max_size=3)


@given(
    histories(),
    st.integers(0, 12),
    st.integers(1, 3),
    st.lists(writes, min_size=20, max_size=20),
    st.sampled_from([FIRST, ME]),
)
def test_scan_delivers_everything_its_version_vector_covers(
    history: list[Entry],
    known: int,
    rows_max: int,
    meanwhile: list[list[tuple[bytes, bool]]],
    writer: Origin,
) -> None:
    """No key is missed when overwrites, staged or durable, happen before, between and after the chunks."""
    sender, reader = replica_with(history, writer), replica_with(history[:known], ORIGINS[0])
    last = False
    write_some(sender, meanwhile.pop())
    scan = sender.replica.start_scan(READER, dict(reader.replica.versions.vector), UNFILTERED)
    while not last:
        entries, last = scan.next_chunk(sender.disk, rows_max)
        assert len(entries) <= rows_max
        reader.merge(entries)
        write_some(sender, meanwhile.pop() if meanwhile else [])
    reader.merge([], scan.cut)
    reader.commit()
    written = winners([*history, *sender.disk.entries.values()])
    for entry in (*history, *sender.disk.entries.values()):
        if entry.seq <= scan.cut.get(entry.origin, 0):
            held = reader.newest(entry.key)
            assert held is not None
            assert entry.version <= held.version <= written[KEYSPACE, entry.key].version


def write_some(rig: ReplicaRig, keys: list[tuple[bytes, bool]]) -> None:
    for key, is_stored in keys:
        rig.put(key)
        if is_stored:
            rig.commit()


def test_scan_sends_only_what_the_receiver_lacks() -> None:
    """For each origin, a scan sends exactly the entries above the receiver's version vector."""
    sender = ReplicaRig()
    first, second = sender.put(b"a"), sender.put(b"b")
    sender.commit()
    scan = sender.replica.start_scan(READER, {ME: first.seq}, UNFILTERED)
    assert scan.next_chunk(sender.disk, 10) == ([second], True)
    assert scan.cut == {ME: 2}


def test_key_with_staged_overwrite_at_scan_start_is_not_lost() -> None:
    """A key is sent even if its old entry vanishes ahead of the scan and its new one lands in the scanned part."""
    node, lineage = ORIGINS[0]
    sender = replica_with([Entry(KEYSPACE, b"a", 1, node, lineage, 1, b"old")], FIRST)
    kept = sender.put(b"kept")
    sender.commit()
    new = sender.put(b"a", b"new")
    scan = sender.replica.start_scan(READER, {}, UNFILTERED)
    assert scan.next_chunk(sender.disk, 1) == ([kept], False)
    sender.commit()
    assert scan.next_chunk(sender.disk, 1) == ([new], True)


def test_chunk_is_bounded_and_never_empty() -> None:
    """A chunk is limited in rows and in bytes, but always accepts its first entry."""
    large = Entry(KEYSPACE, b"k", 1, *ME, 1, bytes(VALUE_BYTES_MAX))
    small = Entry(KEYSPACE, b"k", 1, *ME, 1, bytes(SYNC_CHUNK_BYTES_MAX // 4))
    for entry, rows_max, expected in ((large, 10, 1), (small, 10, 3), (small, 2, 2)):
        chunk = ChunkBuilder(rows_max)
        assert [chunk.try_add(entry) for _ in range(expected + 1)] == [True] * expected + [False]


def test_refetch_scan_skips_older_entries() -> None:
    """Skipped entries count towards a chunk's scan limit, and the next chunk continues from there."""
    entries = [Entry(KEYSPACE, b"%d" % n, 1, *ME, n, b"") for n in range(1, SYNC_SCANNED_MAX + 1)]
    late = Entry(KEYSPACE, b"late", 2, *ME, SYNC_SCANNED_MAX + 1, b"")
    disk = Disk()
    disk.apply((*entries, late))
    scan = SnapshotScan({ME: late.seq}, {ME: 0}, [], UNFILTERED, refetch_above=1)
    assert scan.next_chunk(disk, 10) == ([], False)
    assert scan.next_chunk(disk, 10) == ([late], True)


def test_scan_aborts_after_too_many_overwrites() -> None:
    """A scan tracks a bounded number of overwrites, so a slow or stuck receiver has to restart its session."""
    scan = SnapshotScan({ME: 1}, {ME: 0}, [], UNFILTERED)
    for n in range(SNAPSHOT_REPLACED_MAX + 9):
        assert scan.is_aborted == (n > SNAPSHOT_REPLACED_MAX)
        old = Entry(KEYSPACE, b"%d" % n, 1, *ME, n + 1, b"")
        scan.on_replaced(old, old)
    assert len(scan._keys_to_reread) == SNAPSHOT_REPLACED_MAX + 1


class CorruptDisk(Disk):
    """A disk on which the row for `key` fails its checksum."""

    key = b""

    def by_origin(
        self, origin: Origin, after_seq: int, corrupt: list[bytes] | None = None
    ) -> Iterator[Entry]:
        for entry in super().by_origin(origin, after_seq):
            if entry.key != self.key:
                yield entry
            elif corrupt is None:
                raise CorruptRow
            else:
                corrupt.append(entry.key)


def test_corrupt_row_does_not_block_other_rows() -> None:
    """A session skips a corrupt row without marking it as covered, because another peer may have it.

    The row is sent once it is readable again.
    """
    disk, peer = CorruptDisk(), Peer("b")
    rig = Rig(disk=disk).start()
    rig.join(peer)
    for key in (b"1", b"2", b"3"):
        rig.handle(Put(None, "default", key, b""))
    rig.commit()
    disk.key = b"2"

    def pulled(session: int) -> list[tuple[list[bytes], Heads | None, bool]]:
        chunks = payloads(rig.receive(peer, peer.envelope(Pull(session, [], 0, [], None))), Chunk)
        return [
            ([row.key for group in chunk.groups for row in group.rows], chunk.cut, chunk.last)
            for chunk in chunks
            if isinstance(chunk, Chunk)
        ]

    me = rig.keys.node_id
    assert pulled(1) == []
    assert pulled(2) == [([b"1", b"3"], [(me, 1, 1)], True)]
    disk.key = b""
    assert pulled(3) == [([b"1", b"2", b"3"], [(me, 1, 3)], True)]
