"""Reads of large values from voters are paced, and do not keep more values than they need."""

from types import SimpleNamespace

from peernode.protocol.commit.messages import Prepare, ReadRequest, ReadResponse
from peernode.protocol.commit.request_types import (
    KeyCheck,
    KeyWrite,
    ReadSnapshot,
    ReadTask,
    TxnConflicted,
    TxnTask,
)
from peernode.protocol.types import NodeId

from ..fixtures.commit import VOTER_GROUP, A, B, C, CommitRig

LARGE = b"x" * 250_000
FULL_KEYS = [(1, b"%02d" % number) for number in range(50)]


def rig_with_large_values() -> CommitRig:
    rig = CommitRig()
    rig.host.stored = SimpleNamespace(hlc=7, value=LARGE)
    return rig


def take_reads(rig: CommitRig, voter: NodeId) -> list[ReadRequest]:
    reads = [step for to, step in rig.sent if to == voter and isinstance(step, ReadRequest)]
    rig.sent = [(to, step) for to, step in rig.sent if to != voter or not isinstance(step, ReadRequest)]
    return reads


def respond_as_b(rig: CommitRig, timestamp: int = 7) -> None:
    """Respond as voter B with the first key of each read, asserting that at most three are in flight."""
    while reads := take_reads(rig, B):
        assert len(reads) <= 3
        rig.hear(B, *(ReadResponse(read.read_id, [(timestamp, LARGE)]) for read in reads))
        rig.pass_time(0.002)


def test_large_reads_wait_for_each_other_and_spare_a_slow_voter() -> None:
    """All reads complete, and an unresponsive voter gets requests for less data than its link can queue."""
    rig = rig_with_large_values()
    for full_key in FULL_KEYS:
        rig.turn(lambda turn, full_key=full_key: rig.commit.read(turn, ReadTask("r", (full_key,), 2.0)))
    respond_as_b(rig)
    assert [type(it) for it in rig.responses] == [ReadSnapshot] * len(FULL_KEYS)
    assert len(take_reads(rig, C)) == 4


def test_a_voter_limits_what_it_sends_in_one_turn() -> None:
    """A voter limits its read responses per turn, because nodes of earlier releases do not pace their reads."""
    rig = rig_with_large_values()
    rig.hear(B, *(ReadRequest(number, VOTER_GROUP, [b"k"], None) for number in range(50)))
    assert len([step for _, step in rig.sent if isinstance(step, ReadResponse)]) == 5


def test_checks_of_large_values_end_at_a_failure() -> None:
    """Reading stops at the first failed check, so the conflict carries a few values, not those of all keys."""
    rig = rig_with_large_values()
    task = TxnTask("t", tuple(KeyCheck(full_key, "absent") for full_key in FULL_KEYS), (), 2.0)
    rig.turn(lambda turn: rig.commit.begin(turn, task))
    respond_as_b(rig)
    (conflict,) = rig.responses
    assert (
        isinstance(conflict, TxnConflicted)
        and [full_key for full_key, _ in conflict.current] == FULL_KEYS[:3]
    )


def test_checks_of_large_values_that_hold_keep_their_versions() -> None:
    """Values of passed checks are dropped, but their versions are sent so that voters can detect changes."""
    rig = rig_with_large_values()
    task = TxnTask(
        "t",
        tuple(KeyCheck(full_key, "version", 8) for full_key in FULL_KEYS),
        (KeyWrite(FULL_KEYS[0], b""),),
        2.0,
    )
    rig.turn(lambda turn: rig.commit.begin(turn, task))
    respond_as_b(rig, timestamp=8)
    prepare = next(step for to, step in rig.sent if to != A and isinstance(step, Prepare))
    assert [op.base for op in prepare.ops[0]] == [8] * len(FULL_KEYS)
