"""The sentences that earlier releases have stored in place of a kind are still understood."""

from peernode.bridges.sql_sync.hold_reasons import is_repairable


def test_a_row_that_a_release_has_held_can_be_repaired():
    """Releases store a sentence where today's `sql sync` stores a kind."""
    assert is_repairable("it disappeared without a DELETE that a trigger saw, possibly by accident: ...")
    assert is_repairable("it has returned to an earlier content without a trigger, as in a restore: ...")
    assert not is_repairable("the row's key has a NULL")
