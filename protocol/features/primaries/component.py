"""The component for keyspaces with a primary, the single node that executes their writes.

Every node serves reads and reports how stale its replica may be. failover.py determines the primary, forwarding.py
routes writes to it, polling.py decides when it is polled, and staleness.py bounds the lag of a replica.
"""

from collections.abc import Mapping

import msgspec

from ...commit.interfaces import Timers
from ...commit.request_handlers import Transactions
from ...commit.request_types import Continuation, TxnConflicted, TxnTask, reply
from ...config import Config
from ...core.component import Component, InputHandler, MessageHandler, by_peer
from ...core.turn import Turn
from ...errors import Outcome, RequestError
from ...inputs import MeasureLag, ReadFresh, SetPrimary
from ...keyspaces.definitions import KeyspaceDefinition
from ...keyspaces.index import Keyspaces
from ...keyspaces.policies import PRIMARY
from ...keyspaces.primary_lease_record import PrimaryLease
from ...kv.keyspace_admin import find_candidates
from ...kv.write_validation import check_item
from ...links.peer import PeerLink
from ...membership.membership import Membership
from ...membership.table import MemberState
from ...outcomes import Done
from ...recovery.write_gate import RunIdentity, WriteGate
from ...replica.replica import Replica
from ...types import CommitNumber, Instant, NodeId, Payload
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
from .polling import PrimaryPoller
from .staleness import Staleness
from .unicast import Unicast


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
        self._config = config
        self._replica = replica
        self._write_gate = write_gate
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
        self._poller = PrimaryPoller(
            config,
            leases=self._leases,
            staleness=self._staleness,
            failover=self.failover,
            lease_check=self._lease_check,
            transactions=transactions,
            membership=membership,
            unicast=self._unicast,
        )
        self._keyspaces: list[int] = []
        self._definitions_version = -1
        self._next_poll_s = 0.0
        self._is_idle = False
        """Whether nothing waits for the next poll, so that it can happen at any later tick of the node."""

    def input_handlers(self) -> Mapping[type, InputHandler]:
        return {SetPrimary: self.set_primary, ReadFresh: self.read, MeasureLag: self._measure_lag}

    def message_handlers(self) -> Mapping[type[Payload], MessageHandler]:
        return {
            ForwardWrite: by_peer(self._on_forward_write),
            ForwardResult: by_peer(self._router.on_forward_result),
            ReadIndexRequest: by_peer(self._on_read_index_request),
            ReadIndexResponse: by_peer(self._poller.on_response),
            CatchUpRequest: by_peer(self.failover.on_catch_up_request),
            CatchUpResponse: by_peer(self.failover.on_catch_up_response),
            PreVote: by_peer(self._on_pre_vote),
            PreVoteGranted: by_peer(self.failover.on_pre_vote_granted),
            BoundedRead: by_peer(self._bounded_reads.on_request),
            BoundedReadResult: by_peer(lambda turn, _, result: self._bounded_reads.on_result(turn, result)),
        }

    # Client requests

    def write(self, turn: Turn, task: TxnTask) -> None:
        """Route a transaction to the primary of its keyspaces. The client gets a normal transaction result."""
        self._is_idle = False
        self._router.write(turn, task)

    def set_primary(self, turn: Turn, request: SetPrimary) -> None:
        """Transfer a keyspace's primary lease to the requested node.

        If another node acquires the lease in the meantime, the transfer is retried until the request times out.
        """
        definition = self._resolve(request.name)
        candidates = find_candidates(self._membership.voter_candidates(), (request.node,))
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
            self.write(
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
            timeout_s, self._is_idle = read.timeout_ms / 1000, False
            self._poller.on_read(definition.id, turn.now.mono_s)
            self._bounded_reads.read(turn, read.ref, (definition.id, read.key), read.max_lag_ms, timeout_s)

    def _measure_lag(self, turn: Turn, request: MeasureLag) -> None:
        if self._definitions.has_primary(request.keyspace):
            self._is_idle = False
            self._poller.measure(turn, request.ref, request.keyspace)
        else:
            turn.reply_after_commit(request.ref, Done())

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

        A call also keeps this node polling the primary for a while.
        """
        self._poller.on_read(keyspace, now.mono_s)
        return self._staleness.lag_ms(keyspace, now)

    def needs_measuring(self, keyspace: int, now: Instant) -> bool:
        """Return whether `lag_ms` is needlessly high until `MeasureLag` has run, because nothing has read it."""
        return self._poller.needs_measuring(keyspace, now.mono_s)

    # Component hooks

    @property
    def deadline_s(self) -> float:
        if self._is_idle or not (self._keyspaces or self._poller.is_active):
            return self._timers.deadline_s
        return min(self._timers.deadline_s, self._next_poll_s)

    def tick(self, turn: Turn) -> None:
        self._timers.fire(turn)
        if turn.now.mono_s >= self._next_poll_s:
            self._poll(turn)

    def on_durable(self, turn: Turn, commit_number: CommitNumber) -> None:
        if self._definitions.version != self._definitions_version:
            self._poll(turn)
        elif self._keyspaces:
            self._staleness.advance()
            self.failover.on_durable(turn)
            if any(entry.is_lease for entry in self._replica.committed_entries):
                self._poll(turn)

    def on_commit_failed(self, turn: Turn, error: RequestError) -> None:
        self._staleness.on_commit_failed()
        self.failover.on_commit_failed()
        self._is_idle = False

    def on_link_up(self, turn: Turn, link: PeerLink) -> None:
        if self._router.has_writes:  # the link may replace another, whose messages in flight are lost
            self._router.reroute(turn, link.peer)

    def on_peer_lost(self, turn: Turn, node: NodeId) -> None:
        self._router.reroute(turn, node)
        self._is_idle = False

    def end_turn(self, turn: Turn) -> None:
        self._router.end_turn(turn)
        self._poller.finish_measurements(turn)

    def _poll(self, turn: Turn) -> None:
        """Run failover, lag measurement and write retries for all keyspaces with a primary.

        The next poll comes sooner while a failover is in progress or writes are waiting for a primary.
        """
        if self._definitions_version != self._definitions.version:
            self._definitions_version = self._definitions.version
            self._keyspaces = [
                definition.id for definition in self._definitions.all() if definition.rules.has_primary
            ]
            self._poller.retain(self._keyspaces)
        is_open = bool(self._keyspaces) and self._write_gate.is_confirmed and self._write_gate.try_open(turn)
        if is_open:
            written = self._router.waiting_keyspaces(turn.now.mono_s - self._config.primary_check_s)
            for keyspace in self._keyspaces:
                self._poller.poll(turn, keyspace, has_waiting_write=keyspace in written)
                self.failover.poll(turn, keyspace)
                self._lease_check.flush(turn, keyspace)
            self._router.retry(turn)
        is_busy = self.failover.is_busy or self._router.is_busy
        self._is_idle = is_open and not (is_busy or self._poller.is_active or self._router.has_writes)
        self._next_poll_s = turn.now.mono_s + self._config.primary_check_s * (1 if is_busy else 2.5)

    def _on_read_index_request(self, turn: Turn, sender: NodeId, request: ReadIndexRequest) -> None:
        """Queue the request for the next poll, so that the requests of many peers share one lease check."""
        self._poller.on_request(turn, sender, request)
        if self._is_idle:
            self._lease_check.flush(turn, request.keyspace)
        self._is_idle = False

    def _on_pre_vote(self, turn: Turn, sender: NodeId, request: PreVote) -> None:
        if self._definitions.has_primary(request.keyspace):
            self._poller.monitor(turn, request.keyspace)
            self._is_idle = False
        self.failover.on_pre_vote(turn, sender, request)

    def _on_forward_write(self, turn: Turn, sender: NodeId, request: ForwardWrite) -> None:
        if self._write_gate.try_open(turn):
            self._is_idle = False
            self._router.on_forward_write(turn, sender, request)
        else:  # this node may become the primary again, and the sender must then repeat the write
            self._unicast.send(turn, sender, ForwardResult(request.write_id, "moved"))


def no_primary_policy_error(name: str, policy: str) -> RequestError:
    text = f"the keyspace {name!r} is {policy}: it has no primary, so its replicas cannot measure their lag"
    return RequestError(
        "invalid",
        text,
        f"to create a keyspace with a primary: peernode keyspace create NAME --policy {PRIMARY}",
    )
