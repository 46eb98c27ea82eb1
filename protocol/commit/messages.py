"""The messages of the commit protocol, called steps.

All steps that one turn produces for a peer are sent as one `Steps` message, under one signature. Peers that get the
same steps share that message.
"""

from typing import Annotated, Literal

import msgspec

from ..limits import (
    COMMIT_STATES_MAX,
    COMMIT_STEPS_MAX,
    READ_KEYS_MAX,
    STATE_KEYS_MAX,
    TRANSFER_COMMITS_MAX,
    TRANSFER_VALUES_MAX,
    TXN_VOTER_GROUPS_MAX,
    VOTER_GROUP_OPS_MAX,
)
from ..types import Payload
from ..wire.fields import Counter, Heads, KeyBytes, Timestamp, ValueBytes
from ..wire.registry import MessageRoute, MessageStream
from .transaction import AcceptorState, Ops, RequestId, TxnHeader, TxnId, VoterGroup

GroupIndex = Annotated[int, msgspec.Meta(ge=0, le=255)]
"""An index into the `voter_groups` of a transaction's header."""


Values = Annotated[
    list[tuple[KeyBytes, Timestamp, ValueBytes | None]], msgspec.Meta(max_length=TRANSFER_VALUES_MAX)
]


class Prepare(Payload, frozen=True, tag=1):
    """Asks a voter to lock a transaction's keys and vote on it.

    `ops` has one list of operations for each entry of `header.voter_groups`. `can_wait` is set if there is time for
    another attempt, so that a hold may refuse this one (cuts/holds.py).
    """

    later_fields = 1
    header: TxnHeader
    ops: list[Ops]
    can_wait: bool = False


class Vote(Payload, frozen=True, tag=2):
    """A voter's YES or NO on a transaction for one voter group, sent once the vote is durable.

    For a NO, `reason` is a `NoVoteReason`, and `key_timestamps` lists pairs of (operation index, newest timestamp
    of that operation's key on the voter).
    """

    txid: TxnId
    group_index: GroupIndex
    yes: bool
    reason: Annotated[str, msgspec.Meta(max_length=16)] = ""
    key_timestamps: Annotated[
        tuple[tuple[Counter, Timestamp], ...], msgspec.Meta(max_length=VOTER_GROUP_OPS_MAX)
    ] = ()


class LockWait(Payload, frozen=True, tag=3):
    """A non-binding notification that a vote is delayed because another transaction holds a lock."""

    txid: TxnId
    group_index: GroupIndex


class Abstain(Payload, frozen=True, tag=4):
    """A non-binding notification that the sender will not vote on a transaction.

    The usual cause is that the sender is not, or not yet, a voter of the group.
    """

    txid: TxnId
    group_index: GroupIndex


class Accept(Payload, frozen=True, tag=5):
    """Paxos phase 2a: asks a voter to accept `prepared` as its group's decision on a transaction.

    The voter accepts unless it has promised a higher ballot.
    """

    header: TxnHeader
    group_index: GroupIndex
    ballot: Counter
    prepared: bool


class Accepted(Payload, frozen=True, tag=6):
    """Paxos phase 2b: confirms that the voter has durably accepted `prepared` at `ballot`."""

    txid: TxnId
    group_index: GroupIndex
    ballot: Counter
    prepared: bool


class RequestPromise(Payload, frozen=True, tag=7):
    """Paxos phase 1a: asks a voter to reject lower ballots and to report its vote and accepted value.

    With ballot 0 the voter only reports, and promises nothing.
    """

    header: TxnHeader
    group_index: GroupIndex
    ballot: Counter


class Promise(Payload, frozen=True, tag=8):
    """Paxos phase 1b: a voter's response to `RequestPromise`.

    `vote` is the voter's own vote, and `accepted` is the (ballot, prepared) pair that it last accepted. Each is
    None if there is none.
    """

    txid: TxnId
    group_index: GroupIndex
    ballot: Counter
    vote: bool | None
    accepted: tuple[Counter, bool] | None


class Nack(Payload, frozen=True, tag=9):
    """Rejects a `RequestPromise` or `Accept` because the voter has promised a higher ballot."""

    txid: TxnId
    group_index: GroupIndex
    promised: Counter


class TxnOutcome(Payload, frozen=True, tag=10):
    """Announces the final decision on a transaction: committed or aborted."""

    header: TxnHeader
    committed: bool


class OutcomeAck(Payload, frozen=True, tag=11):
    """Acknowledges that the sender has durably stored the outcomes of the listed transactions."""

    txids: Annotated[list[TxnId], msgspec.Meta(max_length=COMMIT_STEPS_MAX)]


class Forget(Payload, frozen=True, tag=12):
    """Lets the receiver delete its records of the listed transactions.

    Every participating voter has stored their outcomes, so no node will request them again.
    """

    txids: Annotated[list[TxnId], msgspec.Meta(max_length=COMMIT_STEPS_MAX)]


class ReadRequest(Payload, frozen=True, tag=13):
    """Asks a voter for the values of `keys`. It responds once no in-doubt transaction writes to them.

    If `request_id` is set, the voter also reports whether a transaction with that client request id may have
    committed.
    """

    read_id: Counter
    voter_group: VoterGroup
    keys: Annotated[list[KeyBytes], msgspec.Meta(max_length=READ_KEYS_MAX)]
    request_id: RequestId | None = None


class ReadResponse(Payload, frozen=True, tag=14):
    """A voter's response to `ReadRequest`: (timestamp, value) for as many keys as fit, in order.

    A value of None means that the key is absent. Its timestamp is then that of its delete, the voter's floor, or 0.
    `has_duplicate` is set if a transaction with the reader's request id is in doubt on the voter or has committed.
    If it has committed, the voter sends its `TxnOutcome` before this response. A witness sets `lacks_deletes` if it
    may have purged the tombstone of one of the keys. `reached_floor` is the floor that the voter has reached
    (replica/floors.py).
    """

    later_fields = 2
    read_id: Counter
    values: Annotated[list[tuple[Timestamp, ValueBytes | None]], msgspec.Meta(max_length=READ_KEYS_MAX)]
    has_duplicate: bool = False
    lacks_deletes: bool = False
    reached_floor: Timestamp = 0


class StatusRequest(Payload, frozen=True, tag=15):
    """Asks a node for its state of the transaction `txid`, or of all in-doubt transactions if None."""

    query_id: Counter
    txid: TxnId | None


class TxnState(Payload, frozen=True):
    """One node's view of a transaction, as reported to a status query.

    `instances` are the node's votes and promises, and are empty if it is only the coordinator. `keys` is a
    truncated list of the keys that it has locked for the transaction.
    """

    header: TxnHeader
    instances: Annotated[list[AcceptorState], msgspec.Meta(max_length=TXN_VOTER_GROUPS_MAX)]
    outcome: bool | None
    keys: Annotated[list[tuple[Counter, KeyBytes]], msgspec.Meta(max_length=STATE_KEYS_MAX)]


class StatusResponse(Payload, frozen=True, tag=16):
    """The response to `StatusRequest`: as many transaction states as fit, oldest first."""

    query_id: Counter
    states: Annotated[list[TxnState], msgspec.Meta(max_length=COMMIT_STATES_MAX)]


class StateRequest(Payload, frozen=True, tag=17):
    """Requests the state that a new voter needs before it can vote in `voter_group`.

    It is sent to the previous epoch's voters and to the other new voters. `after` is the paging cursor: the last
    transaction id received, or None for the first page.
    """

    voter_group: VoterGroup
    after: TxnId | None


class StateResponse(Payload, frozen=True, tag=18):
    """One page of a state transfer to a new voter, in response to `StateRequest`.

    By responding, the sender guarantees that it has no prepared transaction in doubt in the epoch before
    `voter_group`, and will prepare no more in that epoch.

    `commits` lists the keyspace's committed transactions in id order. Each has a flag that is true if all
    participants have acknowledged the outcome. Such a commit is included only so that its client request is not
    executed twice. `next` is the last listed id if more pages follow, and None on the final page.

    Only the final page has `heads`, the sender's version vector, and `values`, the (key, timestamp, value) of its
    entries in the keyspace that the vector does not cover. A receiver that covers `heads` and stores `values` has
    everything that the sender has. `is_active` means that the sender already votes in `voter_group`, and therefore
    has the complete state.

    `closed` is the timestamp that the sender has closed (closing.py). A witness of a keyspace with tombstone GC
    sets `lacks_deletes`. The receiver then also needs a response with `has_all_deletes`, which a full replica sets
    if it has voted in the previous epoch or votes in `voter_group`.
    """

    later_fields = 3
    voter_group: VoterGroup
    commits: Annotated[list[tuple[TxnHeader, bool]], msgspec.Meta(max_length=TRANSFER_COMMITS_MAX)]
    cursor: TxnId | None
    heads: Heads
    values: Values
    is_active: bool = False
    closed: Timestamp = 0
    lacks_deletes: bool = False
    has_all_deletes: bool = False


class EpochEnded(Payload, frozen=True, tag=19):
    """Reports that a transaction did not commit before its voters were replaced, and so never will."""

    txid: TxnId
    group_index: GroupIndex


class CloseRequest(Payload, frozen=True, tag=20):
    """Asks a voter to vote for no transaction at or before `timestamp`."""

    voter_group: VoterGroup
    timestamp: Timestamp


class CloseResponse(Payload, frozen=True, tag=21):
    """Confirms a `CloseRequest` once the promise is durable, and no YES vote up to `timestamp` is in doubt.

    `heads` and `values` describe the voter's data, as in `StateResponse`.
    """

    voter_group: VoterGroup
    timestamp: Timestamp
    heads: Heads
    values: Values


RoundId = tuple[Counter, Counter]
"""The run of the requesting node, and its number for the round."""
VoteMark = tuple[Counter, Counter]
"""The run of a voter, and the number of its YES votes in a keyspace during that run."""


class ReportRequest(Payload, frozen=True, tag=22):
    """Asks a voter for a `Report`. It also starts the sender's hold if `hold` is true, and ends it if false."""

    round_id: RoundId
    voter_group: VoterGroup
    hold: bool | None


class Report(Payload, frozen=True, tag=23):
    """Describes a voter's data, as in `StateResponse`, once the YES votes up to `mark` are decided."""

    round_id: RoundId
    voter_group: VoterGroup
    mark: VoteMark
    heads: Heads
    values: Values


Step = (
    Prepare
    | Vote
    | LockWait
    | Abstain
    | Accept
    | Accepted
    | RequestPromise
    | Promise
    | Nack
    | TxnOutcome
    | OutcomeAck
    | Forget
    | ReadRequest
    | ReadResponse
    | StatusRequest
    | StatusResponse
    | StateRequest
    | StateResponse
    | EpochEnded
    | CloseRequest
    | CloseResponse
    | ReportRequest
    | Report
)


class Steps(Payload, frozen=True):
    """A peer message that carries a batch of commit protocol steps, to be handled in order."""

    steps: Annotated[list[Step], msgspec.Meta(max_length=COMMIT_STEPS_MAX)]

    def as_sent(self) -> object:
        return ([step.as_sent() if step.later_fields else step for step in self.steps],)


ROUTES = (MessageRoute(50, Steps, MessageStream.LINK),)

NoVoteReason = Literal["conflict", "stale", "locked", "held", "repeated", "ballot", "epoch", "late", "clock"]
"""The reason for a NO vote.

- conflict: a key has a newer version than the transaction read, or a value that the read has missed
- stale: the transaction's timestamp is not above that of a key it writes, or is closed
- locked: another transaction holds a conflicting lock
- held: the keyspace is held for a cut
- repeated: another transaction has the same request id
- ballot: the voter has already promised a higher ballot
- epoch: the voters have been replaced
- late: the transaction is too old
- clock: the transaction's timestamp is in the future
"""
