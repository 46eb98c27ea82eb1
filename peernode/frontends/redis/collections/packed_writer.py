"""Writes collections in the packed format while any node in the cluster is too old to read member rows.

A packed collection is a single value in which each field carries the time of its last write. When two nodes write
the key concurrently, the last write wins, as for any key. The losing node then merges in the fields that the winner
lacked. To do so, each node remembers its writes until no concurrent write can still arrive, or until the key is
deleted, is replaced or expires. A deleted field is kept as a tombstone for a while.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import NamedTuple

import msgspec
import trio

from peernode.protocol.collections.layout import CollectionKind
from peernode.protocol.collections.packed import MalformedValue, PackedField, decode, encode, packed_kind
from peernode.protocol.collections.writer import corrupt_collection_error
from peernode.protocol.core.rows import Entry
from peernode.protocol.limits import VALUE_BYTES_MAX
from peernode.protocol.types import NodeId
from peernode.protocol.versions import SETS_SINCE

from ..context import RequestContext
from ..database import MemberUpdate, RedisDatabase, to_command_error, type_name
from ..resp.encoder import CommandError

RECENT_WRITES_MAX = 1000
"""The maximum number of keys for which this node remembers the fields it wrote."""
TOMBSTONE_TTL_MS = 10 * 60 * 1000
"""How long the tombstone of a field is kept. After a longer partition, a deleted field can return."""
TOMBSTONES_MAX = 500
"""The maximum number of field tombstones in one packed value.

A limit is needed because a rate limiter deletes as many members as it adds.
"""
PRUNE_INTERVAL_S = 0.1
"""How often to check, from the peers' heartbeats, which remembered writes can no longer conflict and can be
forgotten.
"""

Fields = dict[bytes, PackedField]


class RecentWrite(NamedTuple):
    """The fields that this node recently wrote to a packed collection, and the key's last known expiry.

    `value` is the packed value that this node wrote last. `entry` is the entry of that write, or the key's previous
    entry while the write is still queued.
    """

    kind: CollectionKind
    fields: Fields
    value: bytes
    entry: Entry
    expires_ms: int

    def is_obsoleted_by(self, current: Entry | None, now_ms: int, own_id: NodeId) -> bool:
        """Return whether the remembered fields must no longer be restored, given the key's `current` entry.

        That is the case once the key is deleted, expires, changes its type or is replaced on this node.
        """
        if current is None or not current.is_live_at(now_ms) or packed_kind(current.value) is not self.kind:
            return True
        if current.value == self.value:
            return False
        is_replaced = current.node == own_id and not current.refreshes and current.hlc > self.entry.hlc
        return is_replaced or 0 < self.expires_ms <= now_ms


class PackedWriter:
    """Writes collections as single packed values, and restores own fields that a concurrent write drops."""

    def __init__(
        self, context: RequestContext, nursery: trio.Nursery, on_recent_writes_changed: Callable[[], None]
    ) -> None:
        self._context, self._nursery = context, nursery
        self._on_recent_writes_changed = on_recent_writes_changed
        self._own_id, self._is_pruning = context.api.node.node_id, False
        self._recent_writes: OrderedDict[tuple[int, bytes], RecentWrite] = OrderedDict()

    def write(
        self, database: RedisDatabase, key: bytes, kind: CollectionKind, changes: list[MemberUpdate]
    ) -> None:
        """Set and delete fields of a packed collection. The key must be missing or have the type `kind`.

        Raises `CommandError` if the write is rejected.
        """
        before, now_ms = self._read(database, key), self._context.time_ms
        fields = dict(before)
        for name, value, expires_ms in changes:
            old = fields.get(name)
            if old is not None and None in (old.value, value):
                del fields[name]  # a field that is added again moves to the end, and so does a tombstone
            fields[name] = PackedField(max(now_ms, old.written_ms + 1) if old else now_ms, value, expires_ms)
        self._store(database, key, kind, before, fields)

    def replace(
        self, database: RedisDatabase, key: bytes, kind: CollectionKind, members: list[MemberUpdate]
    ) -> None:
        """Replace a key of any type with a packed set or sorted set of `members`. May raise `CommandError`."""
        self._context.budget.restore_on_stop(self._recent_writes, (database.id, key))
        fields = {name: PackedField(self._context.time_ms, value) for name, value, _ in members}
        database.put(key, encode_checked(fields, kind), min_protocol=SETS_SINCE)

    def forget_writes(self, keyspace: int, keys: Iterable[bytes]) -> None:
        """Forget the fields written to some keys, so that they are never restored.

        Called when a client of this node deletes or overwrites the keys.
        """
        if self._recent_writes:
            for key in keys:
                self._recent_writes.pop((keyspace, key), None)

    def _read(self, database: RedisDatabase, key: bytes) -> Fields:
        current = database.find(key)
        try:
            return (
                {} if current is None else expire_fields(self._context.time_ms, decode(current.value or b""))
            )
        except MalformedValue:
            raise to_command_error(corrupt_collection_error(key)) from None

    def _store(
        self, database: RedisDatabase, key: bytes, kind: CollectionKind, before: Fields, fields: Fields
    ) -> None:
        full_key = database.id, key
        self._context.budget.restore_on_stop(self._recent_writes, full_key)
        if not (live := live_fields(fields)):
            database.delete(key)
            return
        current, now_ms = database.find(key), self._context.time_ms
        recent = self._recent_writes.get(full_key)
        # The value that was read may come from a concurrent write that `on_change` has not processed yet.
        own_fields = (
            dict(fields)
            if recent is None or recent.is_obsoleted_by(current, now_ms, self._own_id)
            else merge_fields(recent.fields, fields)
        )
        for field_map in (fields, own_fields):
            drop_tombstones(field_map, kind, now_ms)
        value = encode_checked(fields, kind)
        expires_ms = current.expires_ms if current is not None and current.has_expiry else 0
        if expires_ms in (
            0,
            last_deadline_ms(before),
        ):
            # A key without a TTL of its own expires with its last field.
            expires_ms = last_deadline_ms(fields)
        is_plain_hash = kind is CollectionKind.HASH and not any(
            deadline_ms for _, deadline_ms in live.values()
        )
        database.put(key, value, expires_ms, min_protocol=1 if is_plain_hash else SETS_SINCE)
        if (entry := self._context.api.store.queries.newest(*full_key)) is not None:
            self._recent_writes[full_key] = RecentWrite(kind, own_fields, value, entry, expires_ms)
        if len(self._recent_writes) > RECENT_WRITES_MAX:
            self._recent_writes.popitem(last=False)
        self._on_recent_writes_changed()
        if not self._is_pruning:
            self._is_pruning = True
            self._nursery.start_soon(self._prune_stable_writes)

    async def _prune_stable_writes(self) -> None:
        """Forget each remembered write once all writes concurrent with it have arrived.

        Any write that arrives later was made with knowledge of the remembered one, so it needs no merge.
        """
        while self._recent_writes:
            await trio.sleep(PRUNE_INTERVAL_S)
            for full_key, recent in list(self._recent_writes.items()):
                if recent.entry.value == recent.value and self._context.api.store.queries.is_stable(
                    recent.entry
                ):
                    del self._recent_writes[full_key]
                elif recent.entry.value == recent.value:
                    break  # the later writes are not stable either
        self._is_pruning = False
        self._on_recent_writes_changed()

    @property
    def has_recent_writes(self) -> bool:
        """Whether a concurrent write may still replace fields that this node has written."""
        return bool(self._recent_writes)

    def on_change(self, database: RedisDatabase, entry: Entry) -> None:
        """Handle a changed key: write back any fields of this node that the author of `entry` had not seen."""
        full_key = entry.keyspace, entry.key
        recent, now_ms = self._recent_writes.get(full_key), self._context.time_ms
        if recent is None:
            return
        if (
            self._context.api.store.queries.collections.has_rows
        ):  # a packed value would now remove concurrent rows
            del self._recent_writes[full_key]
            return
        if entry.rank >= recent.entry.rank:
            if recent.is_obsoleted_by(entry, now_ms, self._own_id):
                del self._recent_writes[full_key]
                return
            self._recent_writes[full_key] = recent = recent._replace(
                entry=entry if entry.value == recent.value else recent.entry,
                expires_ms=entry.expires_ms if entry.has_expiry else 0,
            )
        try:
            kind = recent.kind
            # Obsoleted by a staged write.
            if recent.is_obsoleted_by(database.find(entry.key), now_ms, self._own_id):
                del self._recent_writes[full_key]
                return
            if (stored_fields := self._read(database, entry.key)) == recent.fields:
                return
            own_fields = expire_fields(now_ms, recent.fields)
            combined = merge_fields(stored_fields, own_fields)
            # Tombstones alone are no reason to write: the other node may have dropped them to make room.
            if live_fields(combined) != live_fields(stored_fields):
                self._store(database, entry.key, kind, stored_fields, combined)
            else:  # a field that the other node has replaced must not return after it drops the tombstone
                self._recent_writes[full_key] = recent._replace(
                    fields={name: field for name, field in own_fields.items() if combined[name] == field}
                )
        except CommandError as exc:  # the merged value is too large, or writes are refused
            self._context.log.repeated("redis.hash_not_merged", why=str(exc))


def drop_tombstones(fields: Fields, kind: CollectionKind, now_ms: int) -> None:
    """Remove field tombstones from `fields`, oldest first, until the age, count and size limits are met."""
    tombstones = sorted((field.written_ms, name) for name, field in fields.items() if field.value is None)
    excess_bytes = len(encode(kind, fields)) - VALUE_BYTES_MAX if tombstones else 0
    for index, (written_ms, name) in enumerate(tombstones):
        if (
            excess_bytes <= 0
            and written_ms > now_ms - TOMBSTONE_TTL_MS
            and len(tombstones) - index <= TOMBSTONES_MAX
        ):
            break
        excess_bytes -= len(msgspec.msgpack.encode({name: (written_ms, None)})) - 1
        del fields[name]


def encode_checked(fields: Fields, kind: CollectionKind) -> bytes:
    """Encode `fields` as a packed value. Raises `CommandError` if the value is too large."""
    if len(value := encode(kind, fields)) > VALUE_BYTES_MAX:
        text = (
            f"a {type_name(kind)} can have at most {VALUE_BYTES_MAX} bytes until all members run version 0.3"
        )
        raise CommandError(f"ERR {text}; upgrade the older nodes, or spread the data over several keys")
    return value


def live_fields(fields: Fields) -> dict[bytes, tuple[bytes, int]]:
    """Return the value and deadline of each field that is not a tombstone."""
    return {
        name: (field.value, field.expires_ms) for name, field in fields.items() if field.value is not None
    }


def last_deadline_ms(fields: Fields) -> int:
    """Return the time at which the last live field expires, or 0 if any live field has no TTL."""
    deadlines = [field.expires_ms for field in fields.values() if field.value is not None]
    return max(deadlines, default=0) if all(deadlines) else 0


def expire_fields(time_ms: int, fields: Fields) -> Fields:
    """Return a copy of `fields` in which the fields that have expired by `time_ms` are tombstones."""
    return fields | {
        name: PackedField(field.written_ms, None)
        for name, field in fields.items()
        if 0 < field.expires_ms <= time_ms
    }


def merge_fields(one: Fields, other: Fields) -> Fields:
    """Merge two field maps, keeping the later version of each field (last write wins)."""
    combined = dict(one)
    for name, field in other.items():
        if (existing := combined.get(name)) != field and (existing is None or field.rank > existing.rank):
            combined[name] = field
    return combined
