"""Deliberate bugs that the daemon simulation must catch, in addition to those in tests/sim/commit/mutants.py."""

from __future__ import annotations

from peernode.protocol.antientropy.sender import SyncSender
from peernode.protocol.commit import coordinator
from peernode.protocol.commit.coordinator_txn_state import ActiveTask
from peernode.protocol.inputs import Durable
from peernode.protocol.keyspaces.definitions import Keyspaces
from peernode.protocol.replica.messages import as_heads
from peernode.runtime.runtime import Runtime
from peernode.store.committer import CommitOutcome, StoreFailed

from ..commit.mutants import MUTANTS as CORE_MUTANTS
from ..commit.mutants import Mutant, Patch

on_outcome = Runtime.on_commit_outcome


def ignore_failed_sync(self: Runtime, outcome: CommitOutcome) -> None:
    """Mutant of `Runtime.on_commit_outcome`: treat a failed fsync as a success."""
    if isinstance(outcome, StoreFailed):
        self.dispatch(Durable(self.core._after_commit.staged))
    else:
        on_outcome(self, outcome)


def share_one_version(members: list[ActiveTask]) -> list[tuple[ActiveTask, int]]:
    """Mutant: give the same version to all writes that are batched into one transaction."""
    return [(member, 0) for member in members]


MUTANTS = CORE_MUTANTS | {
    "witness-tells-all-heads": Mutant(
        "others cover what a witness has only covered",
        "history",
        (Patch(SyncSender, "_cut_of", lambda self, walk, limits: as_heads(walk.cut)),),
    ),
    "witness-keeps-everything": Mutant(
        "a witness stores what no voters decide",
        "history",
        (Patch(Keyspaces, "is_stored_on_witnesses", lambda *_: True),),
    ),
    "shares-a-version": Mutant(
        "writes that share a transaction have one version",
        "history",
        (Patch(coordinator, "timestamp_offsets", share_one_version),),
    ),
    "forgives-a-failed-sync": Mutant(
        "a daemon goes on after its store has failed",
        "history",
        (Patch(Runtime, "on_commit_outcome", ignore_failed_sync),),
    ),
}
