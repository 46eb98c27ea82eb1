"""A voter's durable transaction records (votes, promises and outcomes) and their retention.

A record exists from the first vote or promise until every node that could request the outcome has stored it. The
record of a committed transaction with a request id is kept for as long as the client may retry that request.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping
from math import inf

import msgspec

from ..clock import timestamp_ms
from ..config import Config
from ..core.rows import RecordRow
from ..core.turn import Turn
from ..hybrid_clock import HybridClock
from ..limits import (
    OUTCOME_TAKEOVER_S,
    REQUEST_ITEMS_KEPT_MAX,
    REQUESTS_KEPT_MS,
    STATE_KEYS_MAX,
    TXNS_FINISHED_KEPT_MS,
    TXNS_FINISHED_MAX,
    TXNS_FINISHED_MIN,
)
from ..types import FullKey
from .messages import TxnState
from .outbox import StepOutbox
from .recovery import FIRST_RECOVERY_BALLOT
from .request_ids import identity_of
from .transaction import TXN_RECORD, AcceptorState, TxnHeader, TxnId, TxnRecord


class TxnRecords(Mapping[TxnId, TxnRecord]):
    """A voter's persistent records, by transaction id.

    A record is durable before any message that depends on it is sent (see outbox.py).
    """

    def __init__(
        self,
        clock: HybridClock,
        outbox: StepOutbox,
        rank: Callable[[TxnHeader], int],
        config: Config,
    ) -> None:
        self._deletion_delay_s = config.record_deletion_delay_s
        self._retries_ms = min(REQUESTS_KEPT_MS, max(TXNS_FINISHED_KEPT_MS, 1000 * config.tombstone_age_s))
        """How long a commit is kept to detect retries. It is shortened together with the age of tombstones."""
        self._clock = clock
        self._outbox = outbox
        self._rank = rank
        self._records: dict[TxnId, TxnRecord] = {}
        self._in_doubt: dict[TxnId, TxnRecord] = {}
        """The records without an outcome. They are few, whereas a busy voter keeps many to detect retries."""
        self._txid_by_request: dict[bytes, TxnId] = {}
        """By the identity of each request id, the transaction that committed it, or that this voter voted YES on
        and that may still commit.
        """
        self._awaiting_forget: dict[TxnId, float] = {}
        """Decided transactions for which no `Forget` has arrived, with the time at which the wait began, oldest
        first.
        """
        self._kept_for_retries: OrderedDict[TxnId, None] = OrderedDict()
        """Committed transactions whose records are kept only to detect retries of their request id."""
        self._forgotten: OrderedDict[bytes, bytes] = OrderedDict()
        """Recently deleted records, used to report outcomes to delayed steps and clients.

        They are kept encoded to save memory. They need not survive a restart, because a restart closes all links.
        """
        self._undeleted: dict[bytes, float] = {}
        """The keys of forgotten records that are still on disk, each with the time since when.

        Their deletion shares the disk sync of the next record. After a crash, their outcomes are delivered again.
        """

    def __len__(self) -> int:
        return len(self._records)

    def __iter__(self) -> Iterator[TxnId]:
        return iter(self._records)

    def __getitem__(self, txid: TxnId) -> TxnRecord:
        return self._records[txid]

    def load(self, encoded: Iterable[bytes]) -> None:
        """Replace the in-memory records with the persisted ones in `encoded`."""
        records = [_decode(record) for record in encoded]
        self._records = {record.header.txid: record for record in records}
        self._in_doubt = {record.header.txid: record for record in records if record.outcome is None}
        self._undeleted.clear()
        self._txid_by_request.clear()
        self._kept_for_retries.clear()
        self._awaiting_forget = {record.header.txid: 0.0 for record in records if record.outcome is not None}
        for record in records:
            self._index_request_id(record)

    def start(self, turn: Turn) -> None:
        """Restart the `overdue` timeout of each decided transaction that still awaits `Forget`."""
        self._awaiting_forget = dict.fromkeys(self._awaiting_forget, turn.now.mono_s)

    def clear(self, turn: Turn) -> None:
        """Delete all records."""
        self._delete_forgotten(turn)
        for txid in self._records:
            turn.stage(RecordRow(TXN_RECORD, _key(txid), None))
        if self._records:  # otherwise nothing is staged, and steps would wait forever for a disk commit
            self._outbox.note_staged(turn)
        self.load([])

    def instance(self, header: TxnHeader, index: int) -> AcceptorState:
        """Return this voter's Paxos state for the voter group at `index` of a transaction."""
        record = self._records.get(header.txid)
        return record.instances[index] if record is not None else AcceptorState()

    def by_request_id(self, request_id: bytes | None) -> TxnRecord | None:
        """Return the record of the committed or locally prepared transaction with a request id, if any."""
        txid = self._txid_by_request.get(identity_of(request_id)) if request_id is not None else None
        return self._records[txid] if txid is not None else None

    def outcome_of(self, txid: TxnId) -> bool | None:
        """Return whether a transaction committed, or None if its outcome is not, or no longer, known."""
        record = self._records.get(txid) or self._find_forgotten(txid)
        return record.outcome if record is not None else None

    def in_doubt(self) -> list[TxnRecord]:
        return list(self._in_doubt.values())

    def is_prepared_on(self, full_key: FullKey) -> bool:
        """Return whether this voter has voted YES on a transaction that uses a key, and has yet to store its outcome.

        Unlike the key's lock, this lasts until the replica has the transaction's values (see early_outcomes.py).
        """
        return any(key == full_key for record in self._in_doubt.values() for key, _ in record.locked_ops)

    @property
    def unvoted(self) -> list[TxnHeader]:
        """The in-doubt transactions for which this voter has made a promise but cast no vote."""
        return [record.header for record in self.in_doubt() if not record.has_voted]

    def is_in_recovery(self, txid: TxnId) -> bool:
        """Return whether this voter has promised a recovery ballot for a transaction.

        A recovery can involve voters to which the coordinator never sent `Prepare`.
        """
        record = self._records.get(txid)
        return record is not None and any(
            instance.promised >= FIRST_RECOVERY_BALLOT for instance in record.instances
        )

    def overdue(self, turn: Turn) -> list[TxnRecord]:
        """Return the records of transactions that were decided long ago but have had no `Forget`.

        The node that was delivering their outcomes has presumably failed.
        """
        overdue: list[TxnRecord] = []
        for txid, since_s in self._awaiting_forget.items():
            waited_s = turn.now.mono_s - since_s
            if waited_s < OUTCOME_TAKEOVER_S:
                break
            record = self._records[txid]
            if waited_s >= OUTCOME_TAKEOVER_S * (1 + self._rank(record.header)):
                overdue.append(record)
        return overdue

    def states(self, txid: TxnId | None) -> Iterator[TxnState]:
        """Yield this voter's state of the transaction `txid`, or of all in-doubt transactions if None."""
        requested = self._records.get(txid) or self._find_forgotten(txid) if txid is not None else None
        for record in self.in_doubt() if txid is None else filter(None, [requested]):
            keys = [full_key for full_key, _ in record.locked_ops[:STATE_KEYS_MAX]]
            yield TxnState(record.header, record.instances, record.outcome, keys)

    def store(self, turn: Turn, record: TxnRecord) -> None:
        txid = record.header.txid
        self._records[txid] = record
        if record.outcome is None:
            self._in_doubt[txid] = record
        else:
            self._in_doubt.pop(txid, None)
            self._awaiting_forget.setdefault(txid, turn.now.mono_s)
        self._index_request_id(record)
        self._delete_forgotten(turn)
        row = RecordRow(TXN_RECORD, _key(txid), msgspec.msgpack.encode(record))
        if record.outcome is None:
            turn.stage(row)
        else:
            turn.stage_bookkeeping(row)
        self._outbox.note_staged(turn)

    def delete_old_forgotten(self, turn: Turn) -> None:
        """Delete the forgotten records from the disk if no further record has been stored for a while."""
        if turn.now.mono_s >= next(iter(self._undeleted.values()), inf) + self._deletion_delay_s:
            self._delete_forgotten(turn)

    def _delete_forgotten(self, turn: Turn) -> None:
        for key in self._undeleted:
            turn.stage_bookkeeping(RecordRow(TXN_RECORD, key, None))
        self._undeleted.clear()

    def forget(self, turn: Turn, txid: TxnId) -> None:
        """Delete the record of a decided transaction whose outcome no node will request again.

        A commit with a request id is kept for a limited time, to detect retries by its client.
        """
        record = self._records.get(txid)
        if record is None or record.outcome is None:
            return
        self._awaiting_forget.pop(txid, None)
        if record.outcome and record.header.request_id is not None:
            # Every node that decided the transaction sends its own `Forget`.
            self._kept_for_retries.setdefault(txid)
        else:
            self._drop(turn, record)
        while self._kept_for_retries and self._should_evict(
            turn, self._records[next(iter(self._kept_for_retries))].header
        ):
            self._drop(turn, self._records[self._kept_for_retries.popitem(last=False)[0]])

    def commits_of(self, keyspace: int) -> list[tuple[TxnHeader, bool]]:
        """Return the headers of a keyspace's recorded commits, each with a flag.

        The flag is true if all participants have acknowledged the commit, so that it is kept only to detect
        retries.
        """
        return [
            (record.header, txid not in self._awaiting_forget)
            for txid, record in self._records.items()
            if record.outcome and any(keyspace == k for k, _ in record.header.voter_groups)
        ]

    def import_commit(self, turn: Turn, header: TxnHeader, *, is_acknowledged: bool) -> None:
        """Record a commit that this node did not vote on and has received in a state transfer.

        The record prevents the client's request from being executed twice. Unless all participants have
        acknowledged the commit (`is_acknowledged`), it also serves nodes that request the outcome.
        """
        self.store(turn, TxnRecord(header, [], empty_record(header).instances, True))
        if is_acknowledged:
            self.forget(turn, header.txid)

    def drop_unvoted(self, turn: Turn, txid: TxnId) -> None:
        """Delete a transaction's record if it holds only promises, with no vote and no outcome.

        The caller must have established that no voter can still decide the transaction.
        """
        record = self._records.get(txid)
        if record is not None and record.outcome is None and not record.has_voted:
            self.drop_in_doubt(turn, txid)

    def drop_in_doubt(self, turn: Turn, txid: TxnId) -> None:
        """Delete the record of an in-doubt transaction, as if this node had never received it."""
        del self._in_doubt[txid]
        self._unindex_request_id(self._records.pop(txid).header)
        turn.stage(RecordRow(TXN_RECORD, _key(txid), None))
        self._outbox.note_staged(turn)

    def _should_evict(self, turn: Turn, header: TxnHeader) -> bool:
        return (
            self._age_ms(turn, header) > self._retries_ms
            or len(self._kept_for_retries) > REQUEST_ITEMS_KEPT_MAX
        )

    def _age_ms(self, turn: Turn, header: TxnHeader) -> int:
        return self._clock.time.time_ms(turn.now) - timestamp_ms(header.timestamp)

    def _drop(self, turn: Turn, record: TxnRecord) -> None:
        txid = record.header.txid
        assert record.outcome is not None
        del self._records[txid]
        self._unindex_request_id(record.header)
        self._undeleted[_key(txid)] = turn.now.mono_s
        self.delete_old_forgotten(turn)
        self._forgotten[_key(txid)] = msgspec.msgpack.encode(record)
        while len(self._forgotten) > TXNS_FINISHED_MIN and (
            len(self._forgotten) > TXNS_FINISHED_MAX
            or self._age_ms(turn, _decode(next(iter(self._forgotten.values()))).header)
            > TXNS_FINISHED_KEPT_MS
        ):
            self._forgotten.popitem(last=False)

    def _find_forgotten(self, txid: TxnId) -> TxnRecord | None:
        encoded = self._forgotten.get(_key(txid))
        return _decode(encoded) if encoded is not None else None

    def _index_request_id(self, record: TxnRecord) -> None:
        header = record.header
        if not header.request_id:
            return
        if record.outcome:
            self._txid_by_request[identity_of(header.request_id)] = header.txid
        elif record.is_prepared:
            self._txid_by_request.setdefault(identity_of(header.request_id), header.txid)
        elif record.outcome is False:
            self._unindex_request_id(header)

    def _unindex_request_id(self, header: TxnHeader) -> None:
        if (
            header.request_id
            and self._txid_by_request.get(identity := identity_of(header.request_id)) == header.txid
        ):
            del self._txid_by_request[identity]


def empty_record(header: TxnHeader) -> TxnRecord:
    """Return a new transaction record with no votes, promises or outcome."""
    return TxnRecord(header, [], [AcceptorState()] * len(header.voter_groups))


def _key(txid: TxnId) -> bytes:
    return msgspec.msgpack.encode(txid)


_decode = msgspec.msgpack.Decoder(TxnRecord).decode
