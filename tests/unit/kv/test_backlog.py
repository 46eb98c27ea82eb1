"""Tests of backpressure from a slow disk: staged data is bounded, and no write is lost as a result."""

from peernode.protocol.antientropy.receiver import Pull
from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import Delete, Put
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE
from peernode.protocol.limits import STAGED_BYTES_MAX, VALUE_BYTES_MAX
from peernode.protocol.outcomes import Written

from ..fixtures.node import Peer, Rig, outcomes, payloads
from .batches import VALUE, batch

BACKLOG_VALUES = STAGED_BYTES_MAX // VALUE_BYTES_MAX
"""The number of values that exceeds the staging limit, as each is charged slightly more than its size."""


def test_writes_are_rejected_while_disk_is_backlogged() -> None:
    """Above the staging limit, puts and deletes fail with `overloaded` until the disk has caught up."""
    rig = Rig().start()
    for number in range(BACKLOG_VALUES):
        rig.handle(Put("held", DEFAULT_KEYSPACE, b"%d" % number, VALUE))

    rig.handle(Put("refused", DEFAULT_KEYSPACE, b"k", b"v"))
    rig.handle(Delete("refused", DEFAULT_KEYSPACE, b"0"))
    assert len(rig.staged) == BACKLOG_VALUES
    *written, put, delete = outcomes(rig.commit())
    assert [type(outcome) for outcome in written] == [Written] * (BACKLOG_VALUES)
    for error in (put, delete):
        assert isinstance(error, RequestError) and (error.code, error.retryable) == ("overloaded", True)

    rig.handle(Put("taken", DEFAULT_KEYSPACE, b"k", b"v"))
    (outcome,) = outcomes(rig.commit())
    assert isinstance(outcome, Written)


def test_failed_commit_clears_the_backlog() -> None:
    """Rows lost in a failed commit no longer count towards the staging limit."""
    rig = Rig().start()
    for number in range(BACKLOG_VALUES):
        rig.handle(Put("held", DEFAULT_KEYSPACE, b"%d" % number, VALUE))
    rig.fail()

    rig.handle(Put("taken", DEFAULT_KEYSPACE, b"k", b"v"))
    (outcome,) = outcomes(rig.commit())
    assert isinstance(outcome, Written)


def test_batches_beyond_the_bound_are_left_to_sync() -> None:
    """Batches that arrive faster than the disk can write are dropped instead of buffered, and pulled later."""
    rig, peer = Rig().start(), Peer("b")
    rig.join(peer)
    rig.wait(0.1)
    for seq in range(1, BACKLOG_VALUES + 11):
        rig.receive(peer, peer.envelope(batch(seq)))

    assert len(rig.staged) == BACKLOG_VALUES
    rig.commit()
    assert rig.node.components.replica.versions.vector[peer.node_id, 1] == BACKLOG_VALUES
    pulls = payloads(rig.wait(rig.node.components.config.sync_idle_s + 1), Pull)
    assert (peer.node_id, 1, BACKLOG_VALUES) in pulls[-1].vector
