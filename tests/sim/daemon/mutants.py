"""Deliberate bugs that the daemon simulation must catch, in addition to those in tests/sim/commit/mutants.py."""

from collections.abc import Iterator

from peernode.protocol.antientropy.sender import SyncSender
from peernode.protocol.commit import coordinator
from peernode.protocol.inputs import Durable
from peernode.protocol.keyspaces.index import Keyspaces
from peernode.protocol.replica.messages import as_heads
from peernode.runtime.node_disk import NodeDisk
from peernode.store.committer import StoreFailed

from ..commit import mutants as commit_mutants
from ..mutation import Scenario, Seeded, bugs_of, caught_by, wrap
from .runs import SHORT_RUN, play


def history(seed: int, **workload: int) -> Scenario:
    def run() -> Iterator[str]:
        if violation := play(seed, **workload).violation:
            yield violation

    return run


WITH_WITNESS = history(4, witness=True, operations=SHORT_RUN)


@caught_by(
    Seeded(lambda seed: history(seed, witness=True, operations=SHORT_RUN)(), range(10), first=(2,)),
    ".*covers an entry",
)
def witness_advertises_dropped_entries(patch):
    """A peer that syncs from a witness covers the entries that the witness has dropped."""
    patch.setattr(SyncSender, "_cut_of", lambda self, walk, limits: as_heads(walk.cut))


@caught_by(WITH_WITNESS, ".*holds keys")
def witness_stores_everything(patch):
    """A witness stores the keyspaces that have no voters."""
    patch.setattr(Keyspaces, "is_stored_on_witnesses", lambda *_: True)


@caught_by(history(0, crowd=True), ".*two writes of x have the version")
def batched_writes_share_version(patch):
    """All writes of one transaction have the same version, which lets `if_version` miss an overwrite."""
    patch.setattr(coordinator, "timestamp_offsets", lambda members: [(it, 0) for it in members])


@caught_by(history(0), ".*went on after its store had failed")
def ignores_failed_sync(patch):
    """A failed fsync counts as a success, although the state of the disk is unknown."""

    def on_commit_outcome(original, self, outcome):
        if isinstance(outcome, StoreFailed):
            self._owner.dispatch(Durable(self._owner.core._after_commit.staged))
        else:
            original(self, outcome)

    wrap(patch, NodeDisk, "on_commit_outcome", on_commit_outcome)


@caught_by(
    Seeded(lambda seed: history(seed)(), range(20), first=(5,)), r"\w+: \d+ operations can be put in an order"
)
def reads_one_voter(patch):
    """The response of one voter is enough for a quorum read."""
    commit_mutants.reads_one_voter(patch)


BUGS = bugs_of(commit_mutants.__name__, __name__)
