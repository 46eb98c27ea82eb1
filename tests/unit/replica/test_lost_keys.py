"""A store remembers the keys that it could not copy, even if there are more than it can name."""

from peernode.protocol.core.turn import Turn
from peernode.protocol.limits import LOST_KEYS_MAX
from peernode.protocol.replica.lost_keys import LostKeys
from peernode.protocol.types import CommitNumber, Instant

from ...sim.cluster.fakes import Disk

MANY = [(1, b"k%03d" % number) for number in range(LOST_KEYS_MAX)]
UNNAMED = (2, b"other")


class Copy:
    """The lost keys of one store, whose rows are just a set of keys."""

    def __init__(self):
        self.disk, self.rows = Disk(), set()
        self.restart()

    def restart(self):
        self.lost = LostKeys(self.disk, self.rows.__contains__, lambda origin: 0)

    def run(self, method, *arguments):
        turn = Turn(Instant(0.0, 0), CommitNumber(1))
        method(turn, *arguments)
        self.disk.apply(tuple(turn.rows))


def test_only_the_named_keys_fail_below_the_limit():
    """Other keys are absent, and a lost key is forgotten for good when it arrives."""
    copy = Copy()
    copy.run(copy.lost.on_session_end, MANY[:1])
    copy.restart()
    assert copy.lost.error_for(MANY[0])
    assert (copy.lost.error_for(UNNAMED), copy.lost.listing_error) == (None, None)

    copy.rows.add(MANY[0])
    copy.run(copy.lost.remove_arrived)
    copy.rows.clear()
    copy.restart()
    assert copy.lost.error_for(MANY[0]) is None


def test_unnamed_keys_stay_lost_when_the_named_ones_are_written_again():
    """At the limit no key is absent and nothing is listed, also after a restart."""
    copy = Copy()
    copy.run(copy.lost.on_session_end, MANY)
    copy.rows.update(MANY)
    copy.run(copy.lost.remove_arrived)
    copy.restart()
    assert copy.lost.error_for(UNNAMED)
    assert copy.lost.listing_error


def test_only_a_member_that_has_the_keys_ends_the_doubt():
    """A sender that reports no damage but lacks the keys too proves nothing."""
    copy = Copy()
    copy.run(copy.lost.on_session_end, MANY)
    copy.run(copy.lost.on_session_end, ())
    copy.run(copy.lost.remove_arrived)
    assert copy.lost.error_for(UNNAMED)

    copy.rows.update(MANY)
    copy.run(copy.lost.remove_arrived)
    assert (copy.lost.error_for(UNNAMED), copy.lost.listing_error) == (None, None)


def test_an_acknowledged_loss_is_not_reported_again():
    """The damaged member keeps naming the keys in each session."""
    copy = Copy()
    copy.run(copy.lost.on_session_end, MANY)
    copy.run(copy.lost.acknowledge, set())
    copy.run(copy.lost.on_session_end, MANY)
    assert (copy.lost.error_for(MANY[0]), copy.lost.listing_error) == (None, None)
