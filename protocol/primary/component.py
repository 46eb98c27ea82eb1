"""The component for keyspaces with a primary, the single node that executes their writes.

Every node serves reads and reports how stale its replica may be. failover.py determines the primary, forwarding.py
routes writes to it, and staleness.py bounds the lag of a replica.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from math import inf

import msgspec

from ..commit.interfaces import Timers
from ..commit.request_handlers import Transactions
from ..commit.request_types import Continuation, TxnConflicted, TxnTask, reply
from ..config import Config
from ..core.component import Component, InputHandler, MessageHandler, by_peer
from ..core.turn import Turn
from ..errors import Outcome, RequestError
from ..inputs import ReadFresh, SetPrimary
from ..keyspaces.definitions import KeyspaceDefinition, Keyspaces
from ..keyspaces.policies import PRIMARY
from ..keyspaces.primary_lease_record import PrimaryLease
from ..kv.keyspace_admin import find_members
from ..kv.write_validation import check_item
from ..membership.membership import Membership
from ..membership.table import MemberState
from ..outcomes import Done
from ..recovery.write_gate import RunIdentity, WriteGate
from ..replica.replica import Replica
from ..types import CommitNumber, Instant, NodeId, Payload
from .bounded_reads import BoundedReads
from .failover import Failover, lease_transfer_task
from .forwarding import WriteRouter
from .lease_check import LeaseCheck
from .lease_view import FencedLease, LeaseView
from .messages import (
    BoundedRead,
    BoundedReadResult,
    CatchUpRequest,
    CatchUpResponse,
    ForwardResult,
    ForwardWrite,
    PreVote,
    PreVoteGranted,
    ReadIndexRequest,
    ReadIndexResponse,
)
from .staleness import Staleness
from .unicast import Unicast, first_request_id

RECENT_READ_S = 10.0
"""How long after a read a node keeps polling the primary to measure the lag of its replica."""
READ_INDEX_REQUESTS_MAX = 4096
"""How many read index requests are remembered to match responses: four per keyspace at the keyspace limit."""


class Primaries(Component):
    """Manages failover, write forwarding and bounded reads for all keyspaces with the policy `primary`."""

    def __init__(
        self,
        config: Config,
        identity: RunIdentity,
        replica: Replica,
        keyspaces: Keyspaces,
        write_gate: WriteGate,
        membership: Membership,
        transactions: Transactions,
    ) -> None:
        self._definitions = keyspaces
        self._config, self._replica, self._write_gate = config, replica, write_gate
        self._membership, self._transactions = membership, transactions
        self._timers = Timers()
        self._unicast = Unicast(membership.link_to)
        self._leases = LeaseView(
            PrimaryLease(replica.origin[0], identity.run), transactions.committed_store, membership
        )
        self._staleness = Staleness(transactions.committed_store)
        self.failover = Failover(
            config, self._leases, self._staleness, transactions, membership, self._unicast
        )
        self._lease_check = LeaseCheck(transactions, self.failover, self._staleness)
        self._router = WriteRouter(
            self._leases,
            self.failover,
            transactions,
            self._unicast,
            self._timers,
            keyspaces.has_primary,
        )
        self._bounded_reads = BoundedReads(
            leases=self._leases,
            staleness=self._staleness,
            failover=self.failover,
            lease_check=self._lease_check,
            committed_store=transactions.committed_store,
            membership=membership,
            unicast=self._unicast,
            timers=self._timers,
        )
        self._keyspaces: list[int] = []
        self._definition_count = 0
        """The number of keyspace definitions, of any policy, at the last poll. A change triggers a new poll."""
        self._next_poll_s = 0.0
        self._last_read_s: dict[int, float] = {}
        """For each keyspace, when `lag_ms` was last called for it."""
        self._last_request_s: dict[int, float] = {}
        """For each keyspace, when a read index request to its primary was last due."""
        self._read_index_requests: deque[tuple[int, int, float]] = deque(maxlen=READ_INDEX_REQUESTS_MAX)
        """The most recent `ReadIndexRequest`s sent, as (request id, keyspace, send time)."""
        self._last_request_id = first_request_id(identity.run)

    def input_handlers(self) -> Mapping[type, InputHandler]:
        return {SetPrimary: self.set_primary, ReadFresh: self.read}

    def message_handlers(self) -> Mapping[type[Payload], MessageHandler]:
        return {
            ForwardWrite: by_peer(self._on_forward_write),
            ForwardResult: by_peer(self._router.on_forward_result),
            ReadIndexRequest: by_peer(self._on_read_index_request),
            ReadIndexResponse: by_peer(self._on_read_index_response),
            CatchUpRequest: by_peer(self.failover.on_catch_up_request),
            CatchUpResponse: by_peer(self.failover.on_catch_up_response),
            PreVote: by_peer(self.failover.on_pre_vote),
            PreVoteGranted: by_peer(self.failover.on_pre_vote_granted),
            BoundedRead: by_peer(self._bounded_reads.on_request),
            BoundedReadResult: by_peer(lambda turn, _, result: self._bounded_reads.on_result(turn, result)),
        }

    # Client requests

    def write(self, turn: Turn, task: TxnTask) -> None:
        """Route a transaction to the primary of its keyspaces. The client gets a normal transaction result."""
        self._router.write(turn, task)

    def set_primary(self, turn: Turn, request: SetPrimary) -> None:
        """Transfer a keyspace's primary lease to the requested node.

        If another node acquires the lease in the meantime, the transfer is retried until the request times out.
        """
        definition = self._resolve(request.name)
        candidates = find_members(self._membership.voter_candidates(), (request.node,))
        if isinstance(definition, RequestError) or isinstance(candidates, RequestError):
            error = definition if isinstance(definition, RequestError) else candidates
            assert isinstance(error, RequestError)
            turn.reply_after_commit(request.ref, error)
            return
        node, current = candidates[0].voter.node, self._leases.get(definition.id)
        member = self._membership.table.members.get(node)
        run = member.run if member is not None else self._leases.own.run
        if candidates[0].is_witness:
            text = f"{candidates[0].name} cannot be the primary: it is a witness"
            turn.reply_after_commit(request.ref, RequestError("invalid", text, "name a full member"))
        elif member is not None and member.state is not MemberState.ALIVE:
            text = f"{candidates[0].name} cannot be the primary: it is {member.state}"
            hint = "peernode members shows the state of each member"
            turn.reply_after_commit(request.ref, RequestError("unavailable", text, hint, retryable=True))
        elif current is not None and current.lease == PrimaryLease(node, run):
            turn.reply_after_commit(request.ref, Done())
        else:
            deadline_s = turn.now.mono_s + request.timeout_ms / 1000

            def done(turn: Turn, outcome: Outcome) -> None:
                remaining_ms = round((deadline_s - turn.now.mono_s) * 1000)
                if isinstance(outcome, TxnConflicted) and remaining_ms > 0:
                    for full_key, newer in outcome.current:
                        self._transactions.apply_committed(turn, full_key, newer.timestamp, newer.value)
                    self.set_primary(turn, msgspec.structs.replace(request, timeout_ms=remaining_ms))
                else:
                    reply(turn, request.ref, outcome)

            lease, timeout_s = PrimaryLease(node, run), request.timeout_ms / 1000
            self._router.write(
                turn, lease_transfer_task(definition.id, current, lease, Continuation(done), timeout_s)
            )

    def read(self, turn: Turn, read: ReadFresh) -> None:
        definition = self._resolve(read.keyspace)
        error = check_item(read.key, b"", None) or (
            definition if isinstance(definition, RequestError) else None
        )
        if error is not None:
            turn.reply_after_commit(read.ref, error)
        elif isinstance(definition, KeyspaceDefinition):
            timeout_s = read.timeout_ms / 1000
            self._bounded_reads.read(turn, read.ref, (definition.id, read.key), read.max_lag_ms, timeout_s)

    def _resolve(self, name: str) -> KeyspaceDefinition | RequestError:
        definition = self._definitions.resolve(name)
        if isinstance(definition, KeyspaceDefinition) and not definition.rules.has_primary:
            return no_primary_policy_error(name, definition.policy)
        return definition

    # Read-only queries

    @property
    def has_any(self) -> bool:
        """Whether any keyspace has the policy `primary`."""
        return bool(self._keyspaces)

    def current_lease(self, keyspace: int) -> FencedLease | None:
        """Return the locally known primary lease of a keyspace, or None if there is none."""
        return self._leases.get(keyspace)

    def lag_ms(self, keyspace: int, now: Instant) -> int | None:
        """Return an upper bound on the staleness of the local replica of a keyspace, or None if unknown.

        A call also keeps this node polling the primary for the next `RECENT_READ_S` seconds.
        """
        self._last_read_s[keyspace] = now.mono_s
        return self._staleness.lag_ms(keyspace, now)

    # Component hooks

    @property
    def deadline_s(self) -> float:
        return min(self._timers.deadline_s, self._next_poll_s) if self._keyspaces else self._timers.deadline_s

    def tick(self, turn: Turn) -> None:
        self._timers.fire(turn)
        if turn.now.mono_s >= self._next_poll_s:
            self._poll(turn)

    def on_durable(self, turn: Turn, commit_number: CommitNumber) -> None:
        if len(self._definitions) != self._definition_count:
            self._poll(turn)
        elif self._keyspaces:
            self._staleness.advance()
            self.failover.on_durable(turn)
            if any(entry.is_lease for entry in self._replica.committed_entries):
                self._poll(turn)

    def on_commit_failed(self, turn: Turn, error: RequestError) -> None:
        self._staleness.on_commit_failed()
        self.failover.on_commit_failed()

    def on_peer_lost(self, turn: Turn, node: NodeId) -> None:
        self._router.on_peer_lost(turn, node)

    def end_turn(self, turn: Turn) -> None:
        self._router.end_turn(turn)

    def _poll(self, turn: Turn) -> None:
        """Run failover, lag measurement and write retries for all keyspaces with a primary.

        The next poll comes sooner while a failover is in progress or writes are waiting for a primary.
        """
        self._definition_count = len(self._definitions)
        self._keyspaces = [it.id for it in self._definitions.all() if it.rules.has_primary]
        if self._keyspaces and self._write_gate.is_confirmed and self._write_gate.try_open(turn):
            for keyspace in self._keyspaces:
                self.failover.poll(turn, keyspace)
                self._request_read_index(turn, keyspace)
                self._lease_check.flush(turn, keyspace)
            self._router.retry(turn)
        is_busy = self.failover.is_busy or self._router.is_busy
        self._next_poll_s = turn.now.mono_s + self._config.primary_check_s * (1 if is_busy else 2.5)

    # Read index: the version vector that covers all of the primary's commits

    def _request_read_index(self, turn: Turn, keyspace: int) -> None:
        now_s, current = turn.now.steady_s, self._leases.get(keyspace)
        if current is None or now_s < self._last_request_s.get(keyspace, -inf) + self._config.primary_poll_s:
            return
        self._last_request_s[keyspace] = now_s
        if self._leases.is_own(current):
            self._lease_check.confirm(turn, keyspace, lambda *_: None)
        elif self._should_poll_primary(turn, keyspace, current.lease.node):
            self._last_request_id += 1
            self._read_index_requests.append((self._last_request_id, keyspace, now_s))
            self._unicast.send(turn, current.lease.node, ReadIndexRequest(self._last_request_id, keyspace))

    def _should_poll_primary(self, turn: Turn, keyspace: int, primary: NodeId) -> bool:
        """Return whether this node should send read index requests to a keyspace's primary.

        In a large cluster, not every node keeps a link to the primary. Only the primary's failure observers, the
        keyspace's voters and nodes that recently served a read do.
        """
        voter_sets = self._transactions.voter_sets
        was_read_recently = turn.now.mono_s < self._last_read_s.get(keyspace, -inf) + RECENT_READ_S
        is_observer = self._membership.dialer.overlay.observes(primary)
        return (
            is_observer
            or was_read_recently
            or voter_sets.is_active_voter((keyspace, voter_sets.epoch(keyspace)))
        )

    def _on_read_index_request(self, turn: Turn, sender: NodeId, request: ReadIndexRequest) -> None:
        def on_checked(turn: Turn, is_primary: bool) -> None:
            committed_store = self._transactions.committed_store
            if is_primary and committed_store.uncovered_entries(request.keyspace) == []:
                # Otherwise the version vector would not cover all local entries of the keyspace.
                self._unicast.send_when_durable(
                    turn, sender, ReadIndexResponse(request.request_id, committed_store.heads())
                )

        if self.failover.fence(request.keyspace) is not None:
            self._lease_check.enqueue(request.keyspace, on_checked)

    def _on_read_index_response(self, turn: Turn, sender: NodeId, response: ReadIndexResponse) -> None:
        for request_id, keyspace, requested_s in self._read_index_requests:
            if request_id == response.request_id:
                self._staleness.on_read_index(keyspace, requested_s, response.heads)

    def _on_forward_write(self, turn: Turn, sender: NodeId, request: ForwardWrite) -> None:
        if self._write_gate.try_open(turn):
            self._router.on_forward_write(turn, sender, request)


def no_primary_policy_error(name: str, policy: str) -> RequestError:
    text = f"the keyspace {name!r} is {policy}: it has no primary, so its replicas cannot measure their lag"
    return RequestError(
        "invalid",
        text,
        f"to create a keyspace with a primary: peernode keyspace create NAME --policy {PRIMARY}",
    )
