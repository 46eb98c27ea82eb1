"""The coordinator's state for one attempt to commit a transaction: its votes and its outcome."""

import msgspec

from ..keyspaces.primary_lease_record import LEASE_KEY
from ..types import FullKey, NodeId
from .messages import Vote
from .request_ids import identity_of
from .request_types import Continuation, TxnTask
from .transaction import Op, TxnHeader, VoterGroup, majority


class VoteCount:
    """The votes and Paxos acceptances that one voter group has returned for a transaction."""

    def __init__(self, voters: tuple[NodeId, ...], participants: set[NodeId]) -> None:
        self.voters, self.quorum_size = voters, majority(len(voters))
        self.unavailable = set(voters) - participants
        """Voters that are not expected to vote now: disconnected, no longer voters, or waiting for a lock."""
        self.yes: set[NodeId] = set()
        self.no: dict[NodeId, Vote] = {}
        self.accepted: set[NodeId] = set()
        self.proposed: bool | None = None
        self.chosen: bool | None = None

    @property
    def awaited(self) -> set[NodeId]:
        """The voters that have not voted, and are not known to be unavailable."""
        return set(self.voters) - self.yes - self.no.keys() - self.unavailable

    def try_decide(self) -> None:
        """Set `chosen` if the votes alone decide: True for unanimous YES, False for a majority of NO."""
        if len(self.yes) == len(self.voters):
            self.chosen = True
        elif len(self.no) >= self.quorum_size:
            self.chosen = False  # being prepared requires a majority of YES, which is now impossible

    def value_to_propose(self) -> bool | None:
        """Return whether to propose "prepared" at ballot 1, or None if nothing can be proposed yet."""
        if len(self.yes) >= self.quorum_size:
            return True
        return False if self.no else None


class ActiveTask:
    """A transaction request in progress at the coordinator. It may take several commit attempts."""

    def __init__(self, task: TxnTask, deadline_s: float) -> None:
        self.task = task
        self.full_keys = task.full_keys
        self.identity = identity_of(task.request_id) if task.request_id is not None else None
        self.deadline_s = deadline_s
        self.is_answered = False
        self.has_waited = False
        """Whether this task had to queue behind other local tasks that use the same keys."""
        self.must_read = False
        """Whether the local replica proved stale, so the next attempt must start with a quorum read."""
        self.has_duplicate = False
        """Whether the voters last reported another transaction with the same request id, in doubt or committed."""
        self.reuses_id = False
        """Whether another request has committed under this task's request id, so that no attempt may start."""
        self.tries = 0
        self.held_tries = 0
        """The attempts that a hold has refused. They are no sign of contention, so `tries` omits them."""
        self.max_seen_timestamp = 0
        """The newest timestamp that voters have reported for the task's keys. The next attempt must exceed it."""

    def count_as_held(self) -> None:
        """Record that a hold has refused the latest attempt."""
        self.tries -= 1
        self.held_tries += 1


class Attempt(msgspec.Struct, eq=False):
    """One attempt to commit one or more client tasks under a single transaction id.

    `task` combines the writes of all tasks in `batch` (see batching.py). `participants` are the voters that were
    sent `Prepare`. Each of them must be sent the outcome.
    """

    batch: list[ActiveTask]
    task: TxnTask
    full_keys: set[FullKey]
    header: TxnHeader
    participants: set[NodeId]
    vote_counts: list[VoteCount]
    started_s: float

    @property
    def outcome(self) -> bool | None:
        """True if every voter group is prepared, False if any group is not, None while undecided."""
        chosen = [votes.chosen for votes in self.vote_counts]
        if False in chosen:
            return False
        return None if None in chosen else True

    @property
    def is_internal(self) -> bool:
        """Whether a component, rather than a local client, submitted one of this attempt's tasks.

        Such a task is usually a write forwarded by another node, which is waiting for the committed values.
        """
        refs = (active.task.ref for active in self.batch)
        return any(isinstance(ref, Continuation) and not ref.is_for_client for ref in refs)

    @property
    def lacks_quorum(self) -> bool:
        """Whether, in some voter group, fewer than a majority of the voters have voted."""
        return any(len(votes.yes | votes.no.keys()) < votes.quorum_size for votes in self.vote_counts)

    @property
    def has_lost_lease(self) -> bool:
        """Whether a NO vote shows that a primary lease under which this attempt writes was replaced.

        The lease check is always the first operation of its voter group.
        """
        fences = dict(self.task.fences)
        return any(
            op_index == 0 and timestamp > fences[keyspace]
            for (keyspace, _), votes in zip(self.header.voter_groups, self.vote_counts, strict=True)
            if keyspace in fences
            for no_vote in votes.no.values()
            for op_index, timestamp in no_vote.key_timestamps
        )


def build_ops(
    task: TxnTask, voter_groups: list[VoterGroup], timestamps: dict[FullKey, int]
) -> list[list[Op]]:
    """Return a task's operations, one per key, as one list per voter group in `voter_groups` order."""
    if task.reconfigures is not None:
        return [[Op(change.full_key[1], 0, True, change.value) for change in task.changes]]
    changes = {change.full_key: change for change in task.changes}
    full_keys = sorted(changes.keys() | {check.full_key for check in task.checks})
    ops: dict[int, list[Op]] = {keyspace: [] for keyspace, _ in voter_groups}
    for keyspace, fence in task.fences:
        ops[keyspace].append(Op(LEASE_KEY, fence, False))
    for full_key in full_keys:
        base = timestamps.get(full_key)
        change = changes.get(full_key)
        ops[full_key[0]].append(Op(full_key[1], base, change is not None, change.value if change else None))
    return list(ops.values())
