"""The format of the journal. Each group commit is one record, and all integers are big-endian.

    8 bytes   the journal id, a random number that is stored in the database at each start
    8 bytes   the commit number, which is one more than that of the previous commit
    4 bytes   the length of the payload
    payload   the changes, in MessagePack (see `Payload`)
    4 bytes   the CRC-32 of all preceding bytes of the record
    1 byte    0x0A, so that the zeros which follow the last record can never complete a partial one

The id ties a record to its database. It also lets recovery find the records after a corrupt one: clients do not
know the id, so no value can pass for a record.
"""

from collections.abc import Iterator
from itertools import starmap
from struct import Struct
from typing import NamedTuple
from zlib import crc32

import msgspec
from msgspec.structs import astuple

from peernode.protocol.core.rows import Entry, HeadRow, PurgeReplica, ReplicaRow
from peernode.protocol.types import NodeId

from ..changes import Changes, StoreChanges

ID_BYTES = 8
HEADER = Struct(f">{ID_BYTES}sQI")
TRAILER = Struct(">IB")
END_BYTE = 0x0A


class StorePayload(msgspec.Struct, array_like=True, gc=False):
    """The changes to one store. Each tuple has the fields of the corresponding row type of the core, in order."""

    replica: int
    entries: list[tuple[int, bytes, int, NodeId, int, int, bytes | None, int, int, bytes]]
    dropped: list[tuple[int, bytes]]
    heads: list[tuple[NodeId, int, int, tuple[tuple[int, int], ...], int]]
    metadata: dict[str, bytes]
    records: dict[str, dict[bytes, bytes | None]]
    replicas: list[tuple[int, int, int, bool]]


class Payload(msgspec.Struct, array_like=True, gc=False):
    stores: list[StorePayload]
    purges: list[tuple[int, int]]


class Record(NamedTuple):
    """A record with a valid checksum. `end` is the offset of the first byte after it."""

    journal_id: bytes
    number: int
    payload: memoryview
    end: int


def encode_record(journal_id: bytes, number: int, changes: Changes) -> bytes:
    assert not changes.blocks, "snapshot blocks bypass the journal"
    stores = [*starmap(_store_payload, changes.stores.items())]
    payload = msgspec.msgpack.encode(Payload(stores, [*map(astuple, changes.purges)]))
    header = HEADER.pack(journal_id, number, len(payload))
    return b"".join((header, payload, TRAILER.pack(crc32(payload, crc32(header)), END_BYTE)))


def _store_payload(replica: int, store: StoreChanges) -> StorePayload:
    heads, replicas = [*map(astuple, store.heads.values())], [*map(astuple, store.replicas.values())]
    payload = StorePayload(replica, [], [], heads, store.metadata, store.records, replicas)
    for keyspace, changed in store.entries.items():
        payload.entries += map(astuple, filter(None, changed.values()))
        if not all(changed.values()):
            payload.dropped += [(keyspace, key) for key, entry in changed.items() if entry is None]
    return payload


def decode_into(changes: Changes, record: Record) -> None:
    """Add the content of `record` to `changes`."""
    payload = msgspec.msgpack.decode(record.payload, type=Payload)
    for part in payload.stores:
        changes.add((*starmap(Entry, part.entries), *starmap(HeadRow, part.heads)), part.replica)
        changes.add((*starmap(ReplicaRow, part.replicas),), part.replica)
        store = changes.stores[part.replica]
        store.metadata |= part.metadata
        for keyspace, key in part.dropped:
            store.entries[keyspace][key] = None
        for kind, records in part.records.items():
            store.records[kind] |= records
    changes.add((*starmap(PurgeReplica, payload.purges),))


def find_records(content: bytes, journal_id: bytes | None) -> Iterator[Record]:
    """Yield all valid records of a journal file, including those that follow invalid bytes.

    The records have the id of the first one. If that record is invalid, they are searched by `journal_id`.
    """
    first = _record_at(content, 0)
    journal_id, offset = first.journal_id if first else journal_id, 0
    while journal_id and (offset := content.find(journal_id, offset)) >= 0:
        if record := _record_at(content, offset):
            yield record
        offset = record.end if record else offset + 1


def _record_at(content: bytes, offset: int) -> Record | None:
    if offset + HEADER.size > len(content):
        return None
    journal_id, number, length = HEADER.unpack_from(content, offset)
    view, end = memoryview(content), offset + HEADER.size + length
    if view[end : end + TRAILER.size] != TRAILER.pack(crc32(view[offset:end]), END_BYTE):
        return None
    return Record(journal_id, number, view[offset + HEADER.size : end], end + TRAILER.size)
