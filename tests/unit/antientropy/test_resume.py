"""Tests of when an interrupted sync session may resume, driven message by message between replicas."""

from random import Random
from types import SimpleNamespace

import pytest

from peernode.protocol.antientropy.half_syncs import HalfSyncs
from peernode.protocol.antientropy.pull_session import PullControl
from peernode.protocol.antientropy.receiver import SyncReceiver
from peernode.protocol.antientropy.sender import SyncSender
from peernode.protocol.clock import ClusterTime
from peernode.protocol.config import Config
from peernode.protocol.core.disk import DiskView
from peernode.protocol.core.rows import Entry
from peernode.protocol.core.turn import Outgoing, Turn
from peernode.protocol.keyspaces.index import Keyspaces
from peernode.protocol.recovery.first_sync import FirstSync
from peernode.protocol.recovery.seq_reuse import SeqReuseRepair
from peernode.protocol.recovery.write_gate import RunIdentity, WriteGate
from peernode.protocol.replica.entry import to_rows
from peernode.protocol.replica.messages import Batch, Chunk, ChunkRequest, Pull, ResumeVector
from peernode.protocol.replica.replica import Replica
from peernode.protocol.types import CommitNumber, Instant, LinkId, NodeId, Payload

from ...sim.cluster.fakes import Disk
from ..fixtures.node import link_to
from ..fixtures.replica import plain_replica

KEYSPACE = 1
LINK = LinkId(1)


class Store:
    """One node's replica with its disk, sync receiver and sync sender. Each chunk holds one row."""

    def __init__(self, name: str) -> None:
        self.id = NodeId(name.encode().ljust(32, b"."))
        self.disk = Disk()
        config = Config(name, f"{name}:1", sync_rows_max=1)
        self.replica = plain_replica((self.id, 1), self.disk, Instant(0.0, 0), Keyspaces())
        self.receiver = new_receiver(config, self.replica, self.disk)
        self.sender = SyncSender(config, self.replica, self.disk, FirstSync(config, self.replica, self.disk))
        self.commits, self.now_s = 0, 1.0

    def turn(self) -> Turn:
        return Turn(Instant(self.now_s, 1000), CommitNumber(self.commits + 1))

    def commit(self, turn: Turn) -> list[Payload]:
        """Store the rows that `turn` staged, and return its outgoing messages."""
        self.commits += 1
        self.replica.end_turn(turn)
        self.disk.apply(tuple(turn.rows))
        self.replica.apply_durable(turn.commit_number)
        self.receiver.on_durable(turn, turn.commit_number)
        return [
            effect.payload for effect in (*turn.effects, *turn.after_commit) if isinstance(effect, Outgoing)
        ]

    def put(self, key: bytes, value: bytes) -> Batch:
        """Write a key locally, and return the batch that replicates the write."""
        turn = self.turn()
        entry = self.replica.put(turn, (KEYSPACE, key), value, 0)
        self.commit(turn)
        (batch,) = self.replica.versions.make_batches([entry])
        return batch

    def receive(self, author: Store, batch: Batch) -> None:
        turn = self.turn()
        self.replica.merge_batch(turn, author.id, batch)
        self.commit(turn)

    def value(self, key: bytes) -> bytes | None:
        entry = self.disk.get(KEYSPACE, key)
        return entry.value if isinstance(entry, Entry) else None


def new_receiver(config: Config, replica: Replica, disk: Disk) -> SyncReceiver:
    identity, time = RunIdentity(1, 0, 1, bytes(16)), ClusterTime(Instant(0.0, 0))
    seq_repair = SeqReuseRepair(replica, disk)
    alone = SimpleNamespace(expected_count=lambda: 0, remaining_peers=set)
    write_gate = WriteGate(config, identity, replica, seq_repair, time, alone, Random(1), lambda *_: None)
    return SyncReceiver(
        config,
        replica,
        disk,
        write_gate,
        FirstSync(config, replica, disk),
        PullControl(),
        DiskView(),
        HalfSyncs(
            config, replica, disk, SimpleNamespace, SimpleNamespace
        ),  # it sees no siblings and no ticks
        scrub_step=lambda turn: None,
        watermark_of=lambda node: 0,
    )


class Session:
    """A sync session in which `reader` pulls from `source`."""

    def __init__(self, reader: Store, source: Store) -> None:
        self.reader, self.source = reader, source
        turn = reader.turn()
        reader.receiver.on_link_up(turn, link_to(source.id))
        (pull,) = reader.commit(turn)
        assert isinstance(pull, Pull)
        self.pull = pull
        self.rows: list[bytes] = []
        self.request: Payload | None = pull

    def step(self) -> None:
        """Deliver one request to the source and the resulting chunk to the reader."""
        chunk, turn = self.answer(self.request), self.reader.turn()
        self.reader.receiver.on_chunk(turn, LINK, chunk)
        self.request = next(iter(self.reader.commit(turn)), None)

    def answer(self, request: Payload | None) -> Chunk:
        turn = self.source.turn()
        if isinstance(request, Pull):
            self.source.sender.on_pull(LINK, request)
        else:
            assert isinstance(request, ChunkRequest)
            self.source.sender.on_chunk_request(LINK, request)
        self.source.sender.end_turn(turn)
        (chunk,) = self.source.commit(turn)
        assert isinstance(chunk, Chunk)
        self.rows += [row.key for group in chunk.groups for row in group.rows]
        return chunk

    def finish(self) -> Session:
        while self.request is not None:
            self.step()
        return self

    def interrupt(self) -> None:
        for store, peer in ((self.reader, self.source), (self.source, self.reader)):
            turn = store.turn()
            store.sender.on_link_down(turn, link_to(peer.id))
            store.receiver.on_link_down(turn, link_to(peer.id))
            store.commit(turn)


def fill(source: Store, keys: int) -> None:
    for number in range(keys):
        source.put(f"k{number}".encode(), b"v")


def test_receiver_gets_all_entries_in_one_session() -> None:
    """The receiver's version vector advances only with the last chunk, and covers exactly the rows sent."""
    source, reader = Store("s"), Store("r")
    fill(source, 5)

    session = Session(reader, source)
    session.step()
    assert reader.replica.versions.vector.get((source.id, 1), 0) == 0
    session.finish()

    assert session.rows == [b"k0", b"k1", b"k2", b"k3", b"k4"]
    assert reader.replica.versions.vector == {(source.id, 1): 5}


def test_interrupted_session_resumes_where_it_stopped() -> None:
    """A sender does not resend rows that the receiver stored before the interruption."""
    source, reader = Store("s"), Store("r")
    fill(source, 5)
    first = Session(reader, source)
    for _ in range(3):
        first.step()
    first.interrupt()

    assert Session(reader, source).finish().rows == [b"k3", b"k4"]
    assert reader.replica.versions.vector == {(source.id, 1): 5}


def test_resume_vector_survives_receiver_restart() -> None:
    """Sync progress is stored together with the rows, so a restarted receiver can resume."""
    source, reader = Store("s"), Store("r")
    fill(source, 5)
    first = Session(reader, source)
    for _ in range(3):
        first.step()

    restarted = Store("r")
    restarted.disk = reader.disk
    restarted.replica = plain_replica((restarted.id, 1), restarted.disk, Instant(0.0, 0), Keyspaces())
    restarted.receiver = new_receiver(Config("r", "r:1"), restarted.replica, restarted.disk)
    assert Session(restarted, source).finish().rows == [b"k3", b"k4"]


def test_resumed_session_sends_keys_overwritten_in_between() -> None:
    """A key that was sent in an interrupted session and then overwritten is sent again with its new value."""
    source, other, reader = Store("s"), Store("a"), Store("r")
    fill(source, 3)
    first = Session(reader, source)
    first.step()
    first.step()
    first.interrupt()
    other.receive(source, source.put(b"x", b"v"))
    source.receive(other, other.put(b"k0", b"newer"))

    Session(reader, source).finish()

    assert reader.value(b"k0") == b"newer"
    assert reader.replica.versions.vector == source.replica.versions.vector


def sync_with_concurrent_overwrite(*, forgets: bool) -> Store:
    """Run a sync session during which an unsent key is overwritten, and return the receiving store.

    The new entry lies at a position that the scan has already passed. With `forgets`, the scan ignores the
    overwrite.
    """
    source, before, behind, reader = Store("s"), Store("a"), Store("z"), Store("r")
    source.receive(before, before.put(b"first", b"v"))
    before.receive(behind, behind.put(b"k", b"old"))
    source.receive(behind, batch_of(behind, b"k"))
    session = Session(reader, source)
    session.step()
    assert session.rows == [b"first"]
    if forgets:
        source.replica.scans[LINK].on_replaced = lambda *_: None  # type: ignore[method-assign]
    source.receive(before, before.put(b"k", b"new"))
    session.finish()
    return reader


def test_key_overwritten_during_scan_is_sent_at_the_end() -> None:
    """An entry that supersedes a row of the snapshot is sent before the receiver's version vector advances."""
    reader = sync_with_concurrent_overwrite(forgets=False)
    assert reader.replica.versions.vector[NodeId(b"z".ljust(32, b".")), 1] == 1
    assert reader.value(b"k") == b"new"


def test_scan_that_ignores_overwrites_loses_keys() -> None:
    """Negative control: without overwrite tracking, the receiver loses a key.

    Its version vector covers the old entry, but it holds neither the old nor the new one.
    """
    reader = sync_with_concurrent_overwrite(forgets=True)
    assert reader.replica.versions.vector[NodeId(b"z".ljust(32, b".")), 1] == 1
    assert reader.value(b"k") is None


def resume_at_other_store(honest: bool) -> tuple[Store, Session]:
    """Interrupt a session with one store, then sync from a second store that has missed an overwrite.

    Node a writes k, and both stores receive it. Node z overwrites k, and only the first store receives that. The
    first store's scan is interrupted after the old position of k and before the new one. Unless `honest` is set,
    the second session resumes from that position. Returns the receiver and the second session.
    """
    author, overwriter, reader = Store("a"), Store("z"), Store("r")
    first, second = Store("s"), Store("t")
    author.put(b"k", b"old")
    for store in (first, second, overwriter):
        store.receive(author, batch_of(author, b"k"))
    first.receive(overwriter, overwriter.put(b"k", b"new"))
    fill(first, 1)
    session = Session(reader, first)
    session.step()
    assert reader.value(b"k") is None
    session.interrupt()

    session = Session(reader, second)
    if not honest:
        resume_vector = ResumeVector(second.replica.versions.lineage, [(author.id, 1, 1)])
        session.request = Pull(session.pull.session, session.pull.vector, 0, [], resume_vector)
    return reader, session.finish()


def batch_of(author: Store, key: bytes) -> Batch:
    """Return the batch that replicated an earlier write of `key`."""
    entry = author.disk.get(KEYSPACE, key)
    assert entry is not None
    return Batch(entry.lineage, entry.seq, entry.seq, to_rows([entry]))


def test_session_never_resumes_at_another_store() -> None:
    """Resuming at a different sender would lose rows: the version vector would cover rows never received."""
    reader, session = resume_at_other_store(honest=True)
    assert session.pull.resume_vector is None
    assert reader.value(b"k") == b"old"


def test_resume_vector_of_another_store_would_lose_rows() -> None:
    """Negative control: with another store's resume vector, the receiver marks a missing row as covered."""
    reader, _ = resume_at_other_store(honest=False)
    assert reader.replica.versions.vector[NodeId(b"a".ljust(32, b".")), 1] == 1
    assert reader.value(b"k") is None


def test_resume_vector_is_ignored_after_sender_restore() -> None:
    """A restored sender has a new lineage (writer id), so it ignores a resume vector for its old one."""
    source, reader = Store("s"), Store("r")
    fill(source, 3)
    first = Session(reader, source)
    first.step()
    first.interrupt()
    restored = Store("s")
    restored.disk = source.disk
    restored.replica = plain_replica((restored.id, 2), restored.disk, Instant(0.0, 0), Keyspaces())
    config = Config("s", "s:1", sync_rows_max=1)
    first_sync = FirstSync(config, restored.replica, restored.disk)
    restored.sender = SyncSender(config, restored.replica, restored.disk, first_sync)

    session = Session(reader, restored).finish()
    assert session.pull.resume_vector is not None and restored.sender.resumed_count == 0
    assert (len(session.pull.held), session.rows) == (1, [b"k1", b"k2"])  # The reader has listed k0 as held.


@pytest.mark.parametrize("chunk_s", [4, 8, 25, 70])
def test_a_session_completes_over_a_slow_network(chunk_s: int) -> None:
    """The link carries one chunk every `chunk_s` seconds, including those of the sessions that have timed out."""
    source, reader = Store("s"), Store("r")
    fill(source, 5)
    session = Session(reader, source)
    in_transit = [session.answer(session.pull)]
    for second in range(1, 60 * chunk_s):
        reader.now_s += 1
        turn = reader.turn()
        if in_transit and second % chunk_s == 0:
            reader.receiver.on_chunk(turn, LINK, in_transit.pop(0))
        reader.receiver.tick(turn)
        in_transit += map(session.answer, reader.commit(turn))

    assert reader.replica.versions.vector.get((source.id, 1)) == 5
    reader.receiver.pull(reader.turn(), LINK)
    assert reader.receiver.deadline_s == reader.now_s + 5


def test_lost_chunks_do_not_lengthen_the_timeout() -> None:
    """A peer that drops pulls is asked again at the same interval."""
    reader = Session(Store("r"), Store("s")).reader
    for _ in range(4):
        reader.now_s += 5
        reader.receiver.tick(turn := reader.turn())
        assert [type(it) for it in reader.commit(turn)] == [Pull]
