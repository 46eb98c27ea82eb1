"""Tests of when `WriteBatcher` flushes rows that may be delayed for batching."""

from peernode.protocol.core.rows import MetaRow
from peernode.protocol.core.turn import Turn
from peernode.protocol.core.write_batching import WriteBatcher
from peernode.protocol.types import CommitNumber, Instant

BATCH_DELAY_S = 0.5
LONG_DELAY_S = 4.0


def turn(number: int, now_s: float = 0.0, *, can_wait: bool | None = None) -> Turn:
    """Return a turn that stages one row, or no row if `can_wait` is None."""
    current = Turn(Instant(now_s, 0), CommitNumber(number))
    if can_wait is not None:
        current.stage(MetaRow("number", b"%d" % number), can_wait=can_wait)
    return current


def end_turn(batcher: WriteBatcher, current: Turn) -> list[int]:
    """End a turn, and return the numbers of the commits that are flushed."""
    return [stage.commit_number for stage in batcher.end_turn(current)]


def test_delayed_rows_are_flushed_with_next_urgent_row() -> None:
    """An urgent row flushes all delayed rows, in the order in which they were staged."""
    batcher = WriteBatcher(BATCH_DELAY_S, LONG_DELAY_S)
    assert end_turn(batcher, turn(1, can_wait=True)) == []
    assert end_turn(batcher, turn(2, can_wait=True)) == []
    assert end_turn(batcher, turn(3, can_wait=False)) == [1, 2, 3]
    assert end_turn(batcher, turn(4, can_wait=True)) == []


def test_oldest_delayed_row_sets_the_deadline() -> None:
    """Later rows do not extend the flush deadline of the first delayed row."""
    batcher = WriteBatcher(BATCH_DELAY_S, LONG_DELAY_S)
    end_turn(batcher, turn(1, 10.0, can_wait=True))
    end_turn(batcher, turn(2, 10.0 + BATCH_DELAY_S / 2, can_wait=True))
    assert batcher.deadline_s == 10.0 + BATCH_DELAY_S
    assert end_turn(batcher, turn(3, batcher.deadline_s)) == [1, 2]
    assert batcher.deadline_s == float("inf")


def test_pending_reply_or_flush_ends_the_delay() -> None:
    """Delayed rows are flushed at once if a response waits for their commit, or on `flush_now`."""
    batcher = WriteBatcher(BATCH_DELAY_S, LONG_DELAY_S)
    end_turn(batcher, turn(1, can_wait=True))
    with_reply = turn(2)
    with_reply.reply_after_commit(None, None)  # type: ignore[arg-type]
    assert end_turn(batcher, with_reply) == [1]

    end_turn(batcher, turn(2, can_wait=True))
    with_flush = turn(3)
    with_flush.flush_now()
    assert end_turn(batcher, with_flush) == [2]


def test_delayed_rows_are_dropped_after_failed_commit() -> None:
    """Delayed rows may depend on the rows of a failed commit, so they are discarded too."""
    batcher = WriteBatcher(BATCH_DELAY_S, LONG_DELAY_S)
    end_turn(batcher, turn(1, can_wait=True))
    batcher.on_commit_failed()
    assert end_turn(batcher, turn(2, can_wait=False)) == [2]


def test_bookkeeping_waits_longer_but_does_not_delay_other_rows() -> None:
    """The long delay applies only while no other row is waiting."""
    batcher = WriteBatcher(BATCH_DELAY_S, LONG_DELAY_S)
    alone, mixed = turn(1), turn(2, 1.0, can_wait=True)
    for current, deadline_s in ((alone, LONG_DELAY_S), (mixed, 1.0 + BATCH_DELAY_S)):
        current.stage_bookkeeping(MetaRow("outcome", b""))
        assert (end_turn(batcher, current), batcher.deadline_s) == ([], deadline_s)


def test_expected_commit_does_not_delay_urgent_rows() -> None:
    """An expected commit lengthens the delay only of rows that can wait."""
    batcher = WriteBatcher(BATCH_DELAY_S, LONG_DELAY_S)
    patient, urgent = turn(1, can_wait=True), turn(2, can_wait=False)
    patient.expects_commit = urgent.expects_commit = True
    assert (end_turn(batcher, patient), batcher.deadline_s) == ([], LONG_DELAY_S)
    assert end_turn(batcher, urgent) == [1, 2]
