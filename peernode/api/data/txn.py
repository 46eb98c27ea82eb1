"""Transaction methods: `txn.commit`, `txn.status` and `txn.list`.

This module also builds the client errors for all other requests that are decided by a keyspace's voters.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, TypedDict

import msgspec

from peernode.protocol.clock import timestamp_ms
from peernode.protocol.commit.messages import TxnState
from peernode.protocol.commit.request_handlers import format_txn_version
from peernode.protocol.commit.request_types import (
    InDoubt,
    TxnCommitted,
    TxnConflicted,
    TxnStatusResult,
    VersionedValue,
)
from peernode.protocol.commit.transaction import AcceptorState, TxnHeader, TxnId, coordinator_of
from peernode.protocol.errors import Outcome, RequestError
from peernode.protocol.inputs import ACKS_WAIT_MS, Assign, Expect, QueryTxnStatus, Transact
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE
from peernode.protocol.limits import TXN_OPS_MAX
from peernode.protocol.types import NodeId

from ...features.blobs.writes import dispatch_write
from ...features.surveys import with_indirect_peers
from ...responses import Participant, Seen, TransactionStatus
from ..api import Api
from ..display_names import keyspace_name, name_of
from ..lost_voters import explain_lost_quorum
from ..rpc_types import NoParams, Params, Responder
from ..session_tokens import with_read_repair


class CheckParams(Params, frozen=True):
    """A transaction's precondition on one key. Exactly one of `version`, `value` and `absent` is set."""

    key: bytes
    keyspace: str = DEFAULT_KEYSPACE
    version: str | None = None
    value: bytes | None = None
    absent: bool = False

    def to_expect(self) -> Expect | RequestError:
        condition_count = (self.version is not None) + (self.value is not None) + self.absent
        if condition_count != 1:
            return RequestError("invalid", "a check must have exactly one of `version`, `value` and `absent`")
        if self.version is not None:
            return Expect(self.keyspace, self.key, "version", version=self.version)
        if self.value is not None:
            return Expect(self.keyspace, self.key, "value", value=self.value)
        return Expect(self.keyspace, self.key, "absent")


class WriteParams(Params, frozen=True):
    """One write of a transaction. Exactly one of `value` and `delete` is set."""

    key: bytes
    keyspace: str = DEFAULT_KEYSPACE
    value: bytes | None = None
    delete: bool = False

    def to_assign(self) -> Assign | RequestError:
        if (self.value is None) != self.delete:
            return RequestError("invalid", "a write must have either a `value` or `delete: true`")
        return Assign(self.keyspace, self.key, self.value)


Ops = msgspec.Meta(max_length=TXN_OPS_MAX)


class TxnCommit(Params, frozen=True):
    checks: Annotated[tuple[CheckParams, ...], Ops] = ()
    writes: Annotated[tuple[WriteParams, ...], Ops] = ()
    request_id: bytes | None = None
    timeout_ms: Annotated[int, msgspec.Meta(ge=1, le=60_000)] = ACKS_WAIT_MS
    after: str | None = None


class TxnStatus(Params, frozen=True):
    txid: str


class CommitResponse(TypedDict):
    txid: str
    versions: list[str]


def commit(api: Api, params: TxnCommit, respond: Responder[CommitResponse]) -> None:
    """Apply all writes atomically if every check passes, and none otherwise.

    The response's `versions` has one version per write, in request order.
    """
    checks = [check.to_expect() for check in params.checks]
    writes = [write.to_assign() for write in params.writes]
    keyspaces = [check.keyspace for check in params.checks] + [write.keyspace for write in params.writes]
    for operation in (*checks, *writes):
        if isinstance(operation, RequestError):
            respond(operation)
            return

    def on_outcome(outcome: Outcome) -> None:
        if isinstance(outcome, TxnCommitted):
            versions = [format_txn_version(outcome.timestamp)] * len(writes)
            respond({"txid": str(outcome.txid), "versions": versions})
        else:
            respond(to_client_error(api, outcome, *keyspaces))

    transaction = Transact(
        with_read_repair(api, on_outcome),
        tuple(check for check in checks if isinstance(check, Expect)),
        tuple(write for write in writes if isinstance(write, Assign)),
        params.timeout_ms,
        params.request_id,
    )
    dispatch_write(api, transaction, [(write.keyspace, write.value) for write in params.writes])


def status(api: Api, params: TxnStatus, respond: Responder[TransactionStatus]) -> None:
    """Query all members for their state of one transaction, and respond with the combined status."""

    def on_outcome(outcome: Outcome) -> None:
        if not isinstance(outcome, TxnStatusResult):
            respond(outcome)
            return
        transactions = group_by_transaction(outcome.states)
        if not transactions:
            text = "none of the members that responded has a record of this transaction"
            hint = (
                "voting on the transaction never began, or it finished long ago and its record was removed; "
                "read its keys to see whether it was committed"
            )
            respond(RequestError("not_found", text, hint))
        else:
            respond(
                *(
                    transaction_view(api, header, states, outcome.states)
                    for header, states in transactions.values()
                )
            )

    with_indirect_peers(api, lambda: api.dispatch(QueryTxnStatus(on_outcome, params.txid)))


def list_doubtful(api: Api, _: NoParams, respond: Responder[list[TransactionStatus]]) -> None:
    """Query all members and list the transactions that are in doubt (undecided), oldest first."""

    def on_outcome(outcome: Outcome) -> None:
        if not isinstance(outcome, TxnStatusResult):
            respond(outcome)
            return
        transactions = sorted(
            group_by_transaction(outcome.states).values(), key=lambda pair: pair[0].timestamp
        )
        outcome_of = api.node.outcome_of
        # Omit transactions whose outcome this node knows, even if some members have not learned it yet.
        in_doubt = [(header, states) for header, states in transactions if outcome_of(header.txid) is None]
        respond([transaction_view(api, header, states, outcome.states) for header, states in in_doubt])

    with_indirect_peers(api, lambda: api.dispatch(QueryTxnStatus(on_outcome, None)))


def to_client_error(api: Api, outcome: Outcome, *keyspaces: str) -> Outcome:
    """Convert the outcome of a failed transaction or quorum read into an error for the client.

    `keyspaces` are the keyspaces that the request used. If one has permanently lost its quorum, the error explains
    that. Outcomes that are not failures are returned unchanged.
    """
    match outcome:
        case TxnConflicted():
            return conflict_error(api, outcome)
        case InDoubt():
            unknown = RequestError(
                "unknown_outcome",
                "the outcome of the transaction is not known yet: too few voters responded in time",
                f"to check later, run: peernode txn show {outcome.txid}; "
                "a retry with the same request_id is safe",
                retryable=True,
                details=(("txid", str(outcome.txid)),),
            )
            return explain_lost_quorum(api, unknown, keyspaces)
        case RequestError():
            return explain_lost_quorum(api, outcome, keyspaces)
        case _:
            return outcome


def conflict_error(api: Api, outcome: TxnConflicted) -> RequestError:
    """Return the error for a transaction whose checks failed, with the current versions of those keys."""
    (_, key), current = outcome.current[0]
    key_state = (
        f"has version {format_txn_version(current.timestamp)}"
        if current.value is not None
        else "does not exist"
    )
    more = f", and {len(outcome.current) - 1} more of the checks failed" if len(outcome.current) > 1 else ""
    text = f"nothing was written: {key.decode(errors='backslashreplace')!r} {key_state}{more}"
    seen = [failed_check_view(api, keyspace, key, current) for (keyspace, key), current in outcome.current]
    return RequestError(
        "conflict",
        text,
        "read the keys again, and retry based on their current values",
        details=(("seen", seen),),
    )


def failed_check_view(api: Api, keyspace: int, key: bytes, current: VersionedValue) -> Seen:
    """Describe the actual state of a key that failed a transaction check: its version, or its absence.

    The value is omitted because it may be large; clients can read it with `kv.get`.
    """
    name = keyspace_name(api, keyspace)
    if current.value is None:
        return {"keyspace": name, "key": key, "absent": True}
    return {"keyspace": name, "key": key, "version": format_txn_version(current.timestamp)}


StatesByTransaction = dict[TxnId, tuple[TxnHeader, dict[NodeId, TxnState]]]


def group_by_transaction(responses: dict[NodeId, tuple[TxnState, ...]]) -> StatesByTransaction:
    transactions: StatesByTransaction = {}
    for node, states in responses.items():
        for state in states:
            transactions.setdefault(state.header.txid, (state.header, {}))[1][node] = state
    return transactions


def transaction_view(
    api: Api, header: TxnHeader, states: dict[NodeId, TxnState], responders: Iterable[NodeId]
) -> TransactionStatus:
    """Describe a transaction for clients. `participants` lists the state that each voter reported."""
    outcome = next((state.outcome for state in states.values() if state.outcome is not None), None)
    coordinator = coordinator_of(header)
    keys = {full_key for state in states.values() for full_key in state.keys}
    return {
        "txid": str(header.txid),
        "state": "in doubt" if outcome is None else "committed" if outcome else "aborted",
        "coordinator": name_of(api, coordinator),
        "age_ms": max(0, api.node.time_ms(api.now()) - timestamp_ms(header.timestamp)),
        "keyspaces": [keyspace_name(api, keyspace) for keyspace, _ in header.voter_groups],
        "keys": [{"keyspace": keyspace_name(api, keyspace), "key": key} for keyspace, key in sorted(keys)],
        "participants": participants(api, header, states, set(responders)),
        "why": describe_progress(api, header, states, outcome, coordinator in set(responders)),
    }


def participants(
    api: Api, header: TxnHeader, states: dict[NodeId, TxnState], responders: set[NodeId]
) -> list[Participant]:
    return [
        {
            "keyspace": keyspace_name(api, voter_group[0]),
            "name": name_of(api, voter.node),
            "state": describe_voter_state(
                states.get(voter.node), index, has_responded=voter.node in responders
            ),
        }
        for index, voter_group in enumerate(header.voter_groups)
        for voter in api.node.voters_of(voter_group)
    ]


def describe_voter_state(state: TxnState | None, index: int, *, has_responded: bool) -> str:
    """Describe in words one voter's Paxos Commit state for the transaction's keyspace at `index`."""
    if state is None:
        return "knows nothing of it" if has_responded else "does not answer"
    if state.outcome is not None:
        return "committed" if state.outcome else "aborted"
    instance = state.instances[index] if index < len(state.instances) else AcceptorState()
    if instance.accepted is not None:
        return f"accepted {'commit' if instance.accepted[1] else 'abort'} at ballot {instance.accepted[0]}"
    if instance.vote is None:
        return f"promised ballot {instance.promised}" if instance.promised else "has not voted"
    return "prepared" if instance.vote else "voted no"


def describe_progress(
    api: Api, header: TxnHeader, states: dict[NodeId, TxnState], outcome: bool | None, has_coordinator: bool
) -> str:
    """Explain to the user what a transaction is waiting for, or that it has been decided."""
    if outcome is not None:
        return "decided"
    for voter_group in header.voter_groups:
        voters = [voter.node for voter in api.node.voters_of(voter_group)]
        silent = [voter for voter in voters if voter not in states]
        if not voters:
            return "the transaction cannot be decided because one of its keyspaces was dropped"
        if 2 * len(silent) > len(voters):
            names = ", ".join(sorted(map(api.node.label_of, silent)))
            return (
                f"a majority of the voters of {keyspace_name(api, voter_group[0])} "
                f"has not reported on the transaction; "
                f"no report from {names}"
            )
    if not has_coordinator:
        return "the transaction's coordinator does not respond: the voters will finish the transaction"
    return "under way"
