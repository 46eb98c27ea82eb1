"""The methods `txn.status` and `txn.list`, which ask all members for their state of transactions."""

from collections.abc import Iterable

from peernode.protocol.clock import timestamp_ms
from peernode.protocol.commit.messages import TxnState
from peernode.protocol.commit.request_types import TxnStatusResult
from peernode.protocol.commit.transaction import AcceptorState, TxnHeader, TxnId, coordinator_of
from peernode.protocol.errors import Outcome, RequestError
from peernode.protocol.inputs import QueryTxnStatus
from peernode.protocol.types import NodeId

from ..api.api import Api
from ..api.display_names import keyspace_name, name_of
from ..api.rpc_types import NoParams, Params, Responder
from ..features.surveys import with_indirect_peers
from ..responses import Participant, TransactionStatus


class TxnStatus(Params, frozen=True):
    txid: str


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
