"""The invariants that must hold in every run of the commit model.

- C1: At most one value (prepared or not) is chosen for each voter group of a transaction.
- C2: A transaction has one outcome: COMMIT if all its voter groups are prepared, ABORT if one is not.
- C3: The commits of a key form a chain: none is based on a version that another commit replaced.
- C4: A commit that was acknowledged to a client is durable, and committed values are stored.
- C5: Single keys are linearizable. Transactions and snapshots are strictly serializable.
- C6: After the faults stop, every transaction is decided, unlocked, delivered and forgotten, and replicas converge.
- C7: A client request takes effect at most once despite retries, and not at all if it was rejected. Another
  request that reuses its id is not acknowledged.
- C8: No lock is held for long while a majority is alive (liveness.py).
- C9: Enough requests complete: 30 % during the faults, 80 % afterwards (runs.py).
- C10: An epoch has at most one successor, whose voters complete their state transfer. C1 to C7 hold across epochs.

backups.py adds the invariants of backups.

Chosen values are computed from the durable state of the disks, never from what the nodes report.
"""

from typing import TYPE_CHECKING

import msgspec

from peernode.protocol.commit.messages import Prepare, Steps
from peernode.protocol.commit.request_ids import identity_of
from peernode.protocol.commit.request_types import TxnCommitted, VersionedValue
from peernode.protocol.commit.transaction import (
    TXN_RECORD,
    Op,
    TxnHeader,
    TxnId,
    TxnRecord,
    VoterGroup,
    keyed_ops,
    majority,
)
from peernode.protocol.core.rows import Entry, RecordRow, StoreRow
from peernode.protocol.errors import RequestError
from peernode.protocol.keyspaces.definitions import SYSTEM_KEYSPACE
from peernode.protocol.keyspaces.epochs import decode as decode_next_voters
from peernode.protocol.keyspaces.epochs import parse_epoch_key
from peernode.protocol.keyspaces.voter_identity import FIRST_EPOCH, VoterId
from peernode.protocol.types import FullKey, NodeId

from .serializability import Event, find_cycle

if TYPE_CHECKING:
    from .peers import Peer

InstanceId = tuple[TxnId, int]
decode = msgspec.msgpack.Decoder(TxnRecord).decode

BATCHED_WRITES_MAX = 6
"""The maximum number of clients whose writes of one key can be batched into one transaction."""


class Violation(AssertionError):
    """Raised when an invariant of the commit model does not hold."""


def require(holds: bool, message: str) -> None:
    if not holds:
        raise Violation(message)


def format_txid(txid: TxnId) -> str:
    """Format a transaction id as `n<node>.<run>.<counter>`, the form that `--trace` accepts."""
    return f"n{txid.node[0]}.{txid.run}.{txid.counter}"


class InvariantChecker:
    """Observes the messages, durable rows and client responses of one run, and checks the invariants."""

    def __init__(self, first_voters: dict[int, tuple[VoterId, ...]]) -> None:
        self._voters = {(keyspace, FIRST_EPOCH): voters for keyspace, voters in first_voters.items()}
        """The voters of every voter group, recorded as soon as its configuration is durable on any node."""
        self._headers: dict[TxnId, TxnHeader] = {}
        self._ops: dict[TxnId, list[list[Op]]] = {}
        self._yes: dict[InstanceId, set[NodeId]] = {}
        self._no: dict[InstanceId, set[NodeId]] = {}
        self._accepted: dict[tuple[TxnId, int, int, bool], set[NodeId]] = {}
        self._chosen: dict[InstanceId, bool] = {}
        self._outcomes: dict[TxnId, bool] = {}
        self._acknowledged: dict[TxnId, tuple[float, float]] = {}
        self._snapshots: list[Event] = []
        self._backups: list[Event] = []
        self._values_read: list[tuple[FullKey, VersionedValue]] = []
        self._by_request: dict[bytes, TxnId] = {}
        self._rejected: set[bytes] = set()
        self.tried = {True: 0, False: 0}
        self.done = {True: 0, False: 0}
        self.errors: dict[str, int] = {}

    # Checks during the run

    def on_sent(self, steps: Steps) -> None:
        for step in steps.steps:
            if isinstance(step, Prepare):
                self._headers[step.header.txid] = step.header
                self._ops[step.header.txid] = step.ops

    def on_durable(self, node: NodeId, rows: list[StoreRow]) -> list[TxnId]:
        """Check rows that became durable on `node`.

        Return the transactions for which these rows complete a majority of acceptances at ballot 1.
        """
        for row in rows:
            if isinstance(row, Entry) and row.keyspace == SYSTEM_KEYSPACE:
                self._record_next_voters(row)
        records = [
            decode(row.value)
            for row in rows
            if isinstance(row, RecordRow) and row.kind == TXN_RECORD and row.value is not None
        ]
        return [record.header.txid for record in records if self._observe_record(node, record)]

    def voters(self, voter_group: VoterGroup) -> tuple[NodeId, ...]:
        return tuple(voter.node for voter in self._voters[voter_group])

    @property
    def all_voters(self) -> list[tuple[VoterId, ...]]:
        return list(self._voters.values())

    def _record_next_voters(self, entry: Entry) -> None:
        voter_group, successor = parse_epoch_key(entry.key), decode_next_voters(entry.value)
        assert voter_group is not None and successor is not None
        before = self._voters.setdefault(voter_group, successor.voters)
        require(
            before == successor.voters,
            f"C10: epoch {voter_group} has two reconfigurations: {before}, {successor.voters}",
        )

    def _observe_record(self, node: NodeId, record: TxnRecord) -> bool:
        header, reached_majority = record.header, False
        self._headers.setdefault(header.txid, header)
        if record.ops:
            self._ops.setdefault(header.txid, record.ops)
        for index, instance in enumerate(record.instances):
            instance_id = (header.txid, index)
            voters = self.voters(header.voter_groups[index])
            if instance.vote is not None:
                (self._yes if instance.vote else self._no).setdefault(instance_id, set()).add(node)
            if instance.accepted is not None:
                ballot, prepared = instance.accepted
                acceptors = self._accepted.setdefault((*instance_id, ballot, prepared), set())
                is_new_acceptor = node not in acceptors
                acceptors.add(node)
                if len(acceptors) >= majority(len(voters)):
                    self._choose(instance_id, prepared)
                reached_majority |= (
                    is_new_acceptor and ballot == 1 and len(acceptors) == majority(len(voters))
                )
            if len(self._yes.get(instance_id, ())) == len(voters):
                self._choose(instance_id, True)
            if len(self._no.get(instance_id, ())) >= majority(len(voters)):
                self._choose(instance_id, False)
        if record.outcome is not None:
            self._decide(header, record.outcome)
        return reached_majority

    def _choose(self, instance_id: InstanceId, prepared: bool) -> None:
        before = self._chosen.setdefault(instance_id, prepared)
        name = format_txid(instance_id[0])
        require(
            before == prepared,
            f"C1: {before} and {prepared} are chosen for voter group {instance_id[1]} of {name}",
        )

    def _decide(self, header: TxnHeader, committed: bool) -> None:
        name = format_txid(header.txid)
        before = self._outcomes.setdefault(header.txid, committed)
        require(before == committed, f"C2: {name} has two outcomes")
        chosen_values = self._chosen_values(header)
        is_justified = all(chosen_values) if committed else False in chosen_values
        require(
            is_justified, f"C2: {name} is said to be committed: {committed}, but chosen are {chosen_values}"
        )
        if committed and header.request_id is not None:
            self._require_at_most_once(header.request_id, header.txid)

    def _chosen_values(self, header: TxnHeader) -> list[bool | None]:
        return [self._chosen_value(header, index) for index in range(len(header.voter_groups))]

    def _chosen_value(self, header: TxnHeader, index: int) -> bool | None:
        """Return whether the transaction is prepared in one voter group, or None if no value is chosen yet.

        A transaction that was not prepared before the group's voters were replaced never will be.
        """
        (keyspace, epoch), chosen = header.voter_groups[index], self._chosen.get((header.txid, index))
        return False if chosen is None and (keyspace, epoch + 1) in self._voters else chosen

    def _require_at_most_once(self, request: bytes, txid: TxnId) -> None:
        other = self._by_request.setdefault(identity_of(request), txid)
        require(
            other == txid,
            f"C7: a request was done twice, by {format_txid(other)} and {format_txid(txid)}",
        )

    def on_committed(
        self, began_s: float, now_s: float, outcome: TxnCommitted, request: bytes | None
    ) -> None:
        """Record and check a commit that was acknowledged to a client."""
        header = self._headers.get(outcome.txid)
        if header is not None:  # otherwise the transaction is new, and its coordinator is its only voter
            chosen_values = self._chosen_values(header)
            require(
                all(chosen_values), f"C4: {format_txid(outcome.txid)} was acknowledged with {chosen_values}"
            )
        if request is not None:
            self._require_at_most_once(request, outcome.txid)
        self._acknowledged[outcome.txid] = (began_s, now_s)

    def on_read(self, began_s: float, now_s: float, values: dict[FullKey, VersionedValue]) -> None:
        """Record a snapshot that was returned to a client."""
        self._values_read += values.items()
        timestamps = {full_key: value.timestamp for full_key, value in values.items()}
        self._snapshots.append(Event(f"read at {now_s:.3f}", began_s, now_s, timestamps, {}))

    def on_backup(self, began_s: float, now_s: float, values: dict[FullKey, VersionedValue]) -> None:
        """Record the keys of a backup, without the keyspaces that it has reported as left out."""
        self._values_read += values.items()
        timestamps = {full_key: value.timestamp for full_key, value in values.items()}
        self._backups.append(Event(f"backup at {now_s:.3f}", began_s, now_s, timestamps, {}))

    def on_rejected(self, request: bytes | None) -> None:
        """Record a final rejection: the request has not committed and must never commit."""
        if request is not None:
            self._rejected.add(request)

    def on_id_reused(self, request: bytes, outcome: object) -> None:
        """Check the response to a request that has the id of an earlier commit, and other values."""
        text = f"C7: other values under the id {request.decode()} were acknowledged"
        require(not isinstance(outcome, TxnCommitted), text)

    def count(self, done: bool, *, faults: bool) -> None:
        self.tried[faults] += 1
        self.done[faults] += done

    def count_error(self, outcome: object) -> None:
        kind = outcome.code if isinstance(outcome, RequestError) else "unknown"
        self.errors[kind] = self.errors.get(kind, 0) + 1

    # Checks at the end of the run

    def check_final_state(self, peers: list[Peer]) -> None:
        for peer in peers:
            self._check_peer(peer, {peer.id for peer in peers if peer.lost_store})
        contents = {tuple(sorted(peer.disk.entries.items())) for peer in peers}
        require(len(contents) == 1, "C6: nodes hold different values")
        for request in sorted(self._rejected):
            if identity_of(request) in self._by_request:
                raise Violation(f"C7: {request.decode()} committed after its client was refused")
        for txid in self._acknowledged:
            require(self._outcomes.get(txid, True), f"C4: {format_txid(txid)} was acknowledged and aborted")
        self._check_values()
        self._check_reads()
        self._check_chains(peers)
        self._check_order()

    def _check_peer(self, peer: Peer, lost: set[NodeId]) -> None:
        commit, records = peer.commit, peer.commit.voter.records.values()
        if not peer.lost_store:
            in_doubt = [
                r.header
                for r in records
                if r.outcome is None and (r.has_voted or not self._has_lost_voter(r, lost))
            ]
            require(
                not in_doubt, f"C6: {peer} is in doubt about {[format_txid(h.txid) for h in in_doubt[:3]]}"
            )
            require(len(commit.voter.locks) == 0, f"C6: {peer} holds locks")
        require(
            not peer.voter_sets.pending_groups(),
            f"C10: {peer} has not caught up as a voter of {peer.voter_sets.pending_groups()}",
        )
        retained = [
            r.header.txid
            for r in records
            if r.outcome is not None and not (r.outcome and r.header.request_id)
        ]
        require(not retained, f"C6: {peer} has not forgotten {[format_txid(txid) for txid in retained[:3]]}")
        require(not commit.coordinator.attempts, f"C6: {peer} has undecided attempts")
        require(len(commit.recoveries) == 0, f"C6: {peer} has unfinished recoveries")
        require(len(commit.outcome_delivery) == 0, f"C6: {peer} still spreads outcomes")
        require(len(commit.reads) == 0, f"C6: {peer} has unanswered reads")

    def _has_lost_voter(self, record: TxnRecord, lost: set[NodeId]) -> bool:
        """Return whether one of the transaction's voters has lost its store.

        A promise without a vote may then remain undecided, because the lost voter's state cannot be recovered.
        """
        return any(
            not lost.isdisjoint(self.voters(voter_group)) for voter_group in record.header.voter_groups
        )

    def _commits(self) -> list[TxnId]:
        return sorted(txid for txid, committed in self._outcomes.items() if committed)

    def _ops_of(self, txid: TxnId) -> list[tuple[FullKey, Op]]:
        return keyed_ops(self._headers[txid], self._ops.get(txid, []))

    def _check_values(self) -> None:
        """Check C7 through values: each request writes a unique value, so no two commits may write the same one."""
        for txid in self._commits():
            if self._headers[txid].is_reconfig:
                continue  # the same voter set may be chosen again
            for value in sorted({op.value for _, op in self._ops_of(txid) if op.value is not None}):
                self._require_at_most_once(b"value " + value, txid)

    def _check_reads(self) -> None:
        """Check that every value read was written by a committed transaction."""
        ops = [(self._headers[txid].timestamp, *op) for txid in self._commits() for op in self._ops_of(txid)]
        written = {(full_key, timestamp): op.value for timestamp, full_key, op in ops if op.writes}
        for (keyspace, key), observed in self._values_read:
            expected = (
                written.get(((keyspace, key), observed.timestamp), b"nothing") if observed.timestamp else None
            )
            require(
                expected == observed.value,
                f"C5: {keyspace}/{key!r} was read as {observed}, but {expected!r} was there",
            )

    def _check_chains(self, peers: list[Peer]) -> None:
        held = peers[0].disk.entries
        for (keyspace, key), chain in sorted(self._chains().items()):
            key_text = f"{keyspace}/{key!r}"
            timestamps = [timestamp for timestamp, _, _ in chain]
            require(
                len(set(timestamps)) == len(timestamps),
                f"C3: two commits of {key_text} have the same timestamp",
            )
            for before, (timestamp, base, txid) in zip([0, *timestamps], chain, strict=False):
                # Writes batched into one transaction have versions between the previous commit and the last write
                # of the batch.
                is_shared = base is not None and before <= base and timestamp - base <= BATCHED_WRITES_MAX + 1
                is_next = base is None or base == before or is_shared
                require(
                    is_next,
                    f"C3: {format_txid(txid)} is based on {base} at {key_text}, but {before} was there",
                )
            newest = held.get((keyspace, key))
            is_held = newest is not None and newest.hlc == timestamps[-1]
            require(is_held, f"C4: the newest commit of {key_text} is on no node")

    def _chains(self) -> dict[FullKey, list[tuple[int, int | None, TxnId]]]:
        chains: dict[FullKey, list[tuple[int, int | None, TxnId]]] = {}
        for txid in self._commits():
            for full_key, op in self._ops_of(txid):
                if op.writes:
                    chains.setdefault(full_key, []).append((self._headers[txid].timestamp, op.base, txid))
        return {full_key: sorted(chain, key=lambda link: link[0]) for full_key, chain in chains.items()}

    def _check_order(self) -> None:
        """Check C5: the order given by versions, combined with real-time order, must have no cycle."""
        events = [*self._snapshots]
        for txid in self._commits():
            ops, timestamp = self._ops_of(txid), self._headers[txid].timestamp
            began_s, ended_s = self._acknowledged.get(txid, (0.0, float("inf")))
            reads = {full_key: op.base for full_key, op in ops if op.base is not None}
            writes = {full_key: timestamp for full_key, op in ops if op.writes}
            events.append(Event(format_txid(txid), began_s, ended_s, reads, writes))
        cycle = find_cycle(events)
        require(cycle is None, f"C5: no order fits {' before '.join(event.name for event in cycle or [])}")
        cycle = find_cycle([*events, *self._backups]) if self._backups else None
        require(cycle is None, f"B1: no order fits {' before '.join(event.name for event in cycle or [])}")
