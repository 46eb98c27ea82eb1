"""Tests for clusters with more origins (writer ids) than fit into one version vector.

A vector checkpoint is a stored version vector that other vectors refer to, which keeps them short.
"""

import pytest

from peernode.protocol.commit.request_types import TxnCommitted
from peernode.protocol.gc import vector_compaction
from peernode.protocol.inputs import CreateKeyspace, Put, WaitForHeads
from peernode.protocol.limits import ORIGINS_MAX
from peernode.protocol.outcomes import Done, Written

from ...unit.fixtures.node import Rig
from .__main__ import play
from .simulation import DEFAULT, ChurnCluster, disk_written_by

SHORT_VECTOR_HEADS = 80
"""A version vector with fewer heads than this counts as short."""


def put(cluster: ChurnCluster, rig: Rig, keyspace: str = "default") -> object:
    return cluster.request(rig, lambda ref: Put(ref, keyspace, rig.name.encode(), b""))


def compacted_cluster(writers: int, rows: int = 1, **config: int) -> tuple[ChurnCluster, Rig]:
    """Return a cluster and its only node, which has compacted a long version vector after an upgrade."""
    cluster = ChurnCluster()
    a = cluster.start("a", disk_written_by(range(writers), rows), **config)
    cluster.until(lambda: len(a.node.queries.root_store.token_heads) < SHORT_VECTOR_HEADS)
    return cluster, a


@pytest.mark.parametrize("writers", [300, pytest.param(5000, marks=pytest.mark.long)])
def test_tokens_stay_short_under_writer_churn(writers: int) -> None:
    """Session tokens stay short after many writers come and go, as in `python -m tests.sim.churn`."""
    assert play(writers) < SHORT_VECTOR_HEADS


def test_cluster_above_the_origin_limit_accepts_new_writers() -> None:
    """A new node receives all keys, and its write, its session token and keyspaces with voters work everywhere."""
    cluster, a = compacted_cluster(ORIGINS_MAX + 500)
    b = cluster.start("b")
    assert isinstance(put(cluster, b), Written)
    cluster.until(lambda: cluster.has(a, b"b"))
    assert (
        cluster.request(a, lambda ref: WaitForHeads(ref, tuple(b.node.queries.root_store.token_heads)))
        == Done()
    )
    for policy in ("coordinated", "primary"):
        cluster.request(a, lambda ref, policy=policy: CreateKeyspace(ref, policy, policy))
        cluster.advance(2.0)
        assert isinstance(put(cluster, b, policy), TxnCommitted)
    cluster.advance(2.0)
    assert (b.node.queries.root_store.content.keys, cluster.close_reasons) == (
        a.node.queries.root_store.content.keys,
        [],
    )
    assert (
        max(
            len(b.node.queries.root_store.token_heads),
            len(a.node.components.sync_receiver.peer_heads[b.keys.node_id]),
        )
        < SHORT_VECTOR_HEADS
    )
    assert (
        a.node.queries.root_store.lag(b.keys.node_id).ahead,
        b.node.queries.root_store.lag(a.keys.node_id).behind,
    ) == (0, 0)


def test_token_waits_for_the_writes_in_its_checkpoint() -> None:
    """Waiting for a token times out until the node has the writes that the token's vector checkpoint covers."""
    cluster, a = compacted_cluster(100)
    b = cluster.start("b")
    cluster.isolate(b)
    for _ in range(40):
        cluster.visit(a)
    cluster.until(lambda: len(a.node.queries.root_store.token_heads) < 10)
    assert (
        cluster.request(b, lambda ref: WaitForHeads(ref, tuple(a.node.queries.root_store.token_heads))).code
        == "timeout"
    )
    cluster.link(b, a)
    assert (
        cluster.request(b, lambda ref: WaitForHeads(ref, tuple(a.node.queries.root_store.token_heads)))
        == Done()
    )


def test_reconnected_node_does_not_resend_checkpointed_entries() -> None:
    """A node that missed a new vector checkpoint does not resend old entries when it reconnects.

    The node cannot expand the unknown checkpoint, so the peer's version vector alone does not show what the peer
    has.
    """
    cluster, a = compacted_cluster(40, rows=50, sync_rows_max=20)
    b = cluster.start("b", sync_rows_max=20)
    cluster.isolate(b)
    for _ in range(40):
        cluster.visit(a)
    cluster.until(lambda: len(a.node.queries.root_store.token_heads) < 10)
    cluster.sent_rows = 0
    cluster.link(b, a)
    cluster.until(lambda: b.node.queries.root_store.content.keys == a.node.queries.root_store.content.keys)
    assert cluster.sent_rows < 100


@pytest.mark.parametrize("generations", [1, 3])
def test_concurrent_checkpoints_do_not_resend_shared_entries(generations: int) -> None:
    """Both sides of a partition write checkpoints, so neither vector shows the other side what is shared."""
    cluster = ChurnCluster()
    a, b = (cluster.start(name, disk_written_by(range(7), 50), sync_rows_max=20) for name in "ab")
    cluster.isolate(b)
    for generation in range(1, generations + 1):
        for rig in (a, b) * 9:
            cluster.visit(rig)
        covered = [rig.node.components.replica.versions.checkpoints.covered for rig in (a, b)]
        cluster.until(lambda covered=covered, count=generation: min(map(len, covered)) >= count)
    cluster.sent_rows = 0
    cluster.link(b, a)
    cluster.until(lambda: b.node.queries.root_store.content == a.node.queries.root_store.content)
    assert cluster.sent_rows < 7 * 50


def test_interrupted_first_sync_resumes_within_checkpointed_origins() -> None:
    """An interrupted first sync resumes where it stopped, although the vector checkpoints have not arrived yet."""
    cluster, a = compacted_cluster(40, rows=50, sync_rows_max=30)
    cluster.break_after_rows = 1500
    b = cluster.start("b")
    assert b.node.queries.root_store.completeness.awaits_first_sync
    cluster.link(b, a)
    assert (b.node.queries.root_store.content.keys, b.node.components.replica.versions.vector) == (
        2000,
        a.node.components.replica.versions.vector,
    )
    assert cluster.sent_rows < 2100


def test_watcher_resumes_across_vector_checkpoints() -> None:
    """A watcher reports each key once, and its cursor stays short, while version vectors are compacted."""
    cluster, a = compacted_cluster(1500)
    cursor, reported_keys = None, []
    for _ in range(2):
        watcher = a.node.queries.root_store.watcher(DEFAULT, b"", cursor, list_existing=True)
        watcher.items_max = 100
        while (changes := watcher.peek()) is not None:
            watcher.advance(changes)
            reported_keys += [entry.key for _, entry in changes.changes]
            assert len(changes.cursor.required_heads) < SHORT_VECTOR_HEADS
        cursor = watcher.cursor
        watcher.close()
        for _ in range(250 * (len(reported_keys) == 1500)):
            cluster.visit(a)
        cluster.until(lambda: len(a.node.queries.root_store.token_heads) < 40)
    assert len(reported_keys) == len(set(reported_keys)) == 1750


def test_new_writer_is_rejected_at_the_limit_of_known_origins(monkeypatch: pytest.MonkeyPatch) -> None:
    """At `ORIGINS_KNOWN_MAX`, a node's first write is rejected, but nodes that have written before can continue."""
    cluster, a = compacted_cluster(100)
    b = cluster.start("b")
    monkeypatch.setattr(vector_compaction, "ORIGINS_KNOWN_MAX", 100)
    assert (put(cluster, b), type(put(cluster, a))) == (vector_compaction.TOO_MANY_ORIGINS, Written)


@pytest.mark.parametrize("days", [10, pytest.param(365, marks=pytest.mark.long)])
def test_tokens_stay_short_under_daily_restarts(days: int) -> None:
    """Each of three nodes restarts and writes every day, and so adds a lineage. Checkpoints keep up with that."""
    cluster, longest = ChurnCluster(), 0
    rigs = [cluster.start(name) for name in "abc"]
    for _ in range(days):
        for index, rig in enumerate(rigs):
            rigs[index] = cluster.restart(rig)
            assert isinstance(put(cluster, rigs[index]), Written)
        cluster.advance(10)
        longest = max(longest, *(len(it.node.queries.root_store.token_heads) for it in rigs))
    origins = len(rigs[0].node.components.replica.versions.vector)
    print(f"{origins} origins, at most {longest} heads in a token, {len(rigs[0].disk.entries)} rows")
    assert origins >= 3 * days
    assert longest <= 16
