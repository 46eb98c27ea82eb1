"""Tests of a voter that hears of a commit before it has the coordinator's values."""

from peernode.protocol.commit.messages import LockWait, OutcomeAck, Prepare, TxnOutcome, Vote
from peernode.protocol.commit.transaction import Op
from peernode.protocol.limits import EARLY_OUTCOMES_MAX

from ..fixtures.commit import VOTER_GROUP, B, CommitRig, header_of

FULL_KEY = (VOTER_GROUP[0], b"k")


def write(number, base=None, key=b"k"):
    return Prepare(header_of(number, ahead_ms=number), [[Op(key, base, True, b"%d" % number)]])


def votes(rig):
    return [step.yes for _, step in rig.sent if isinstance(step, Vote)]


def test_next_vote_builds_on_the_announced_commit():
    """Only a transaction that has seen the commit gets a YES, although the replica still lacks the value."""
    rig, first = CommitRig(), write(1)

    rig.hear(B, first, TxnOutcome(first.header, True), write(2, base=0), write(3, first.header.timestamp))

    assert (votes(rig), rig.host.recorded) == ([True, False, True], [])


def test_outcome_is_acknowledged_only_once_the_values_are_stored():
    """The other voters may forget the transaction after the acknowledgement, so it must follow the values."""
    rig, first = CommitRig(values_wait_s=0.5), write(1)
    rig.hear(B, first, TxnOutcome(first.header, True))

    rig.pass_time(0.45)
    assert (rig.recipients_of(OutcomeAck), rig.host.recorded) == ([], [])

    rig.pass_time(0.5)
    assert (rig.recipients_of(OutcomeAck), rig.host.recorded) == (
        [B],
        [(FULL_KEY, b"1", first.header.timestamp)],
    )


def test_restart_restores_the_locks_of_both_transactions():
    """After a crash, the key stays locked until the voter has learned the outcome of the commit again."""
    before, first, second = CommitRig(), write(1), write(2)
    before.hear(B, first, TxnOutcome(first.header, True), second)
    rig = CommitRig(disk=before.disk)

    rig.hear(B, TxnOutcome(second.header, False), write(3, base=0))
    assert (rig.recipients_of(LockWait), votes(rig)) == ([B], [])

    rig.hear(B, TxnOutcome(first.header, True))
    assert votes(rig) == [False]


def test_outcomes_beyond_the_limit_are_applied_at_once():
    """A coordinator whose values never come cannot make a voter hold back ever more outcomes."""
    rig = CommitRig()
    keys = [b"%d" % number for number in range(EARLY_OUTCOMES_MAX + 1)]

    for number, key in enumerate(keys, start=1):
        prepare = write(number, key=key)
        rig.hear(B, prepare, TxnOutcome(prepare.header, True))

    assert [key for (_, key), _, _ in rig.host.recorded] == keys[-1:]
