"""The disks of the simulators that run transactions, and a count of the rules that slow disks bring into play."""

from collections import Counter
from collections.abc import Iterable
from random import Random
from typing import Any

from pytest import MonkeyPatch

from peernode.protocol.commit.coordinator_txn_state import VoteCount
from peernode.protocol.commit.early_outcomes import EarlyOutcomes
from peernode.protocol.commit.voter import LocalVoter

from .mutation import wrap

DISKS = ((0.0,), (0.005,), (0.0, 0.005, 0.03))
"""Fast, slow and unequal disks. A run takes one element, from which each node takes the time of its syncs."""

PATHS = frozenset(
    {
        "an outcome is held back",
        "its values arrive",
        "its values are taken from the record",
        "a vote follows a commit whose values are missing",
        "a read returns a value that the replica lacks",
        "the last vote overtakes ballot 1",
    }
)


def choose_disks(seed: int, hosts: Iterable[Any]) -> None:
    """Give simulated hosts fast, slow or unequal disks, depending on the seed."""
    random = Random(f"disks/{seed}")
    disks = random.choice(DISKS)
    for host in hosts:
        host.sync_s = random.choice(disks)


def count_paths(patch: MonkeyPatch) -> Counter[str]:
    """Return a counter of `PATHS`, which is kept up to date while `patch` lasts."""
    counts = Counter[str]()

    def yield_locks(original, voter, turn, header):
        counts["an outcome is held back"] += 1
        original(voter, turn, header)

    def release(original, outcomes, turn, txid):
        if (step := outcomes._held.get(txid)) is not None:
            are_missing = outcomes._voter.lacks_values(step.header)
            counts["its values are taken from the record" if are_missing else "its values arrive"] += 1
        original(outcomes, turn, txid)

    def is_missing(voter, full_key):
        write = voter.locks.committed_write(full_key)
        return write is not None and write.timestamp > voter._known.stored_timestamp(full_key)

    def prepare(original, voter, turn, step, index):
        if any(is_missing(voter, step.header.full_key(index, op)) for op in step.ops[index]):
            counts["a vote follows a commit whose values are missing"] += 1
        original(voter, turn, step, index)

    def read(original, voter, turn, queued):
        full_keys = [(queued.step.voter_group[0], key) for key in queued.step.keys]
        if voter._writer_of(full_keys) is None and any(is_missing(voter, key) for key in full_keys):
            counts["a read returns a value that the replica lacks"] += 1
        original(voter, turn, queued)

    def try_decide(original, votes):
        original(votes)
        if votes.chosen and votes.proposed:
            counts["the last vote overtakes ballot 1"] += 1

    wrap(patch, LocalVoter, "yield_locks", yield_locks)
    wrap(patch, EarlyOutcomes, "_release", release)
    wrap(patch, LocalVoter, "_prepare", prepare)
    wrap(patch, LocalVoter, "_read", read)
    wrap(patch, VoteCount, "try_decide", try_decide)
    return counts
