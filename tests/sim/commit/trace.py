"""Formats protocol steps, rows and responses as trace lines, compact enough to read thousands of them."""

import re
from itertools import pairwise

import msgspec

from peernode.protocol.clock import COUNTER_BITS
from peernode.protocol.commit.messages import Step
from peernode.protocol.commit.reconfig.voter_sets import ACTIVE_VOTER_RECORD
from peernode.protocol.commit.request_ids import identity_of
from peernode.protocol.commit.request_types import (
    InDoubt,
    ReadSnapshot,
    TxnCommitted,
    TxnConflicted,
    VersionedValue,
)
from peernode.protocol.commit.transaction import Op, TxnHeader, TxnId, TxnRecord
from peernode.protocol.core.rows import Entry, RecordRow, StoreRow
from peernode.protocol.errors import RequestError
from peernode.protocol.keyspaces.definitions import SYSTEM_KEYSPACE
from peernode.protocol.keyspaces.epochs import parse_epoch_key
from peernode.protocol.types import FullKey

from .checks import format_txid


class TraceFilter:
    """Selects the trace lines about one transaction, plus node events. An empty `txid` selects all lines."""

    def __init__(self, txid: str) -> None:
        self._names = {txid} if txid else set[str]()

    def matches(self, line: str) -> bool:
        words = re.split(r"[ ,=\[\]]+", line)
        for name, timestamp in pairwise(words):
            if name in self._names and timestamp.startswith("@"):
                self._names.add(timestamp)  # the timestamp identifies the transaction's entries
        return not self._names or " * " in line or not self._names.isdisjoint(words)


def step_text(step: Step) -> str:
    """Format a protocol step with all its fields."""
    fields = {name: getattr(step, name) for name in step.__struct_fields__}
    return " ".join([type(step).__name__.upper(), *(_field_text(*field) for field in fields.items())])


def row_text(row: StoreRow) -> str:
    """Format a row that became durable."""
    if isinstance(row, Entry):
        if row.keyspace == SYSTEM_KEYSPACE:
            return f"successor of {parse_epoch_key(row.key)}"
        return f"entry {row.keyspace}/{row.key.decode(errors='replace')}={_text(row.value)} {timestamp_text(row.hlc)}"
    assert isinstance(row, RecordRow)
    if row.kind == ACTIVE_VOTER_RECORD:
        return f"that it votes on {msgspec.msgpack.decode(row.key)}"
    if row.value is None:
        return f"nothing more of {format_txid(msgspec.msgpack.decode(row.key, type=TxnId))}"
    record = msgspec.msgpack.decode(row.value, type=TxnRecord)
    instances = [f"vote={i.vote} promised={i.promised} accepted={i.accepted}" for i in record.instances]
    return f"record {format_txid(record.header.txid)} outcome={record.outcome} {'; '.join(instances)}"


def timestamp_text(timestamp: int) -> str:
    """Format a hybrid clock timestamp as milliseconds since the start of the run, and its counter."""
    return f"@{(timestamp >> COUNTER_BITS) % 1_000_000_000}.{timestamp & 0xFFFF}" if timestamp else "@0"


def _field_text(name: str, value: object) -> str:
    return f"{name}={value if name in ('read_id', 'query_id') else _text(value)}"


def _text(value: object) -> str:
    match value:
        case TxnId():
            return format_txid(value)
        case TxnHeader():
            request = f" for {identity_of(value.request_id)[-3:].hex()}" if value.request_id else ""
            return f"{format_txid(value.txid)} {timestamp_text(value.timestamp)}{request}"
        case Op():
            base = "any" if value.base is None else timestamp_text(value.base)
            return f"{value.key.decode(errors='replace')}:{base}" + (
                f"->{_text(value.value)}" if value.writes else ""
            )
        case VersionedValue():
            return f"{_text(value.value)} {timestamp_text(value.timestamp)}"
        case bytes():
            return value.decode(errors="replace")
        case list() | tuple():
            return "[" + ", ".join(map(_text, value)) + "]"
        case int() if value > 1 << 40:
            return timestamp_text(value)
        case _:
            return str(value)


def response_text(outcome: object) -> str:
    """Format the response to a client request. None stands for a timeout."""
    match outcome:
        case None:
            return "nothing"
        case ReadSnapshot():
            return ", ".join(
                f"{_full_key(full_key)}={_text(versioned)}" for full_key, versioned in outcome.values.items()
            )
        case TxnCommitted():
            return f"COMMITTED {format_txid(outcome.txid)} {timestamp_text(outcome.timestamp)}"
        case InDoubt():
            return f"UNDECIDED {format_txid(outcome.txid)}"
        case TxnConflicted():
            return (
                "CONFLICT "
                f"{', '.join(f'{_full_key(key)}={_text(versioned)}' for key, versioned in outcome.current)}"
            )
        case RequestError():
            return f"REFUSED {outcome.code}"
        case _:
            return str(outcome)


def _full_key(full_key: FullKey) -> str:
    return f"{full_key[0]}/{_key(full_key[1])}"


def _key(key: bytes) -> str:
    voter_group = parse_epoch_key(key)
    return key.decode() if voter_group is None else f"successor{voter_group}"
