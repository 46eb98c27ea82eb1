"""The data types and rules of transactions that voters and coordinators share.

A *voter group* is one coordinated keyspace in one epoch, so its voters are fixed. A transaction has operations in
one or more voter groups and a single timestamp, which becomes the version of each key that it writes. The timestamp
comes from the coordinator's clock, and voters reject it unless it exceeds the current timestamp of every written
key. A key's timestamps therefore increase in commit order, and its newest entry in the replica is also its newest
commit.
"""

from typing import Annotated, NamedTuple

import msgspec

from ..keyspaces.definitions import SYSTEM_KEYSPACE
from ..limits import REQUEST_ID_BYTES_MAX, REQUEST_ID_BYTES_MIN, TXN_VOTER_GROUPS_MAX, VOTER_GROUP_OPS_MAX
from ..types import FullKey, NodeId, Payload, node_text, parse_node_id
from ..wire.fields import Counter, Id32, KeyBytes, Timestamp, ValueBytes

VoterGroup = tuple[Counter, Counter]
"""A (keyspace id, epoch) pair, which identifies one fixed set of voters."""

RequestId = Annotated[bytes, msgspec.Meta(min_length=REQUEST_ID_BYTES_MIN, max_length=REQUEST_ID_BYTES_MAX)]


TXN_RECORD = "txn"
"""The kind of stored record in which a voter persists a `TxnRecord`."""


class TxnId(NamedTuple):
    """The globally unique id of one attempt to commit a transaction.

    `node` is the coordinator, `run` identifies one start of that node, and `counter` counts attempts since that
    start.
    """

    node: Id32
    run: Counter
    counter: Counter

    def __str__(self) -> str:
        return f"{node_text(self.node)}.{self.run:x}.{self.counter:x}"

    @classmethod
    def parse(cls, text: str) -> TxnId | None:
        """Parse a transaction id in the format produced by `str`. Return None if the text is malformed."""
        try:
            node, run, counter = text.split(".")
            return msgspec.convert((parse_node_id(node), int(run, 16), int(counter, 16)), cls)
        except ValueError, msgspec.ValidationError:
            return None


class Op(Payload, frozen=True, gc=False):
    """A transaction's operation on one key: a check, a write, or both.

    The check fails if the key's version is newer than the timestamp `base`. A `base` of 0 requires that the key
    has no entry, and None means no check. If `writes` is set, a `value` of None deletes the key.
    """

    key: KeyBytes
    base: Timestamp | None
    writes: bool
    value: ValueBytes | None = None


Ops = Annotated[list[Op], msgspec.Meta(max_length=VOTER_GROUP_OPS_MAX)]


class TxnHeader(Payload, frozen=True):
    """The metadata sent with a transaction's steps, so that any receiver can help to recover it.

    `request_id` is the client's idempotency key, which is the same for all its retries. If `is_reconfig` is set,
    the transaction replaces the voters of its only voter group, and writes to the system keyspace.
    """

    txid: TxnId
    timestamp: Timestamp
    request_id: RequestId | None
    voter_groups: Annotated[list[VoterGroup], msgspec.Meta(min_length=1, max_length=TXN_VOTER_GROUPS_MAX)]
    is_reconfig: bool = False

    def full_key(self, index: int, op: Op) -> FullKey:
        """Return the (keyspace, key) accessed by `op`, an operation of the voter group at `index`."""
        return SYSTEM_KEYSPACE if self.is_reconfig else self.voter_groups[index][0], op.key


class AcceptorState(Payload, frozen=True):
    """One voter's Paxos state for deciding whether one voter group has prepared a transaction.

    `vote` is the voter's own vote, cast at most once, at ballot 0, or None if it has not voted. The voter rejects
    ballots below `promised`. `accepted` is the (ballot, is prepared) pair of the highest later ballot that it has
    accepted.
    """

    vote: bool | None = None
    promised: Counter = 0
    accepted: tuple[Counter, bool] | None = None


class TxnRecord(Payload, frozen=True):
    """The state that a voter persists for one transaction.

    `instances` and `ops` are in the order of `header.voter_groups`. `ops` is empty unless the voter voted YES.
    `outcome` is whether the transaction committed, or None while it is in doubt.
    """

    header: TxnHeader
    ops: list[list[Op]]
    instances: list[AcceptorState]
    outcome: bool | None = None

    @property
    def is_prepared(self) -> bool:
        """Whether the voter holds locks for this transaction: it voted YES and has no outcome yet."""
        return self.outcome is None and any(instance.vote for instance in self.instances)

    @property
    def has_voted(self) -> bool:
        return any(instance.vote is not None for instance in self.instances)

    @property
    def locked_ops(self) -> list[tuple[FullKey, Op]]:
        """The (key, operation) pairs that the voter locks: those of each group in which it voted YES."""
        return [
            (self.header.full_key(index, op), op)
            for index, (instance, ops) in enumerate(zip(self.instances, self.ops, strict=False))
            if instance.vote
            for op in ops
        ]


def majority(voter_count: int) -> int:
    """Return the size of the smallest majority of `voter_count` voters."""
    return voter_count // 2 + 1


def keyed_ops(header: TxnHeader, ops: list[list[Op]]) -> list[tuple[FullKey, Op]]:
    """Return all operations of a transaction as a flat list of ((keyspace, key), operation) pairs."""
    return [(header.full_key(index, op), op) for index, group_ops in enumerate(ops) for op in group_ops]


def coordinator_of(header: TxnHeader) -> NodeId:
    return NodeId(header.txid.node)
