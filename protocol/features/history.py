"""Makes, trims and erases records of the history of keys. No record makes a write fail."""

from collections import Counter
from collections.abc import Iterable, Mapping
from functools import partial
from itertools import islice

import msgspec

from ..clock import timestamp_ms
from ..collections.layout import is_header
from ..core.component import Component, InputHandler
from ..core.effects import Reply
from ..core.rows import Entry
from ..core.turn import Turn
from ..errors import RequestError, try_decode
from ..inputs import Delete, Put, PutMany, Resolve, WriteKeys
from ..keyspaces.definitions import CONFLICT_LOG_KEYSPACE, SYSTEM_KEYSPACE
from ..keyspaces.retention import rule_key
from ..kv.history.inputs import (
    Author,
    Erased,
    EraseHistory,
    KeepValues,
    Kept,
    LocalWrite,
    RecordedWrite,
    Replacement,
    SetRetention,
)
from ..kv.history.own_rows import NewRecord, OwnRows
from ..kv.history.records import Record, is_keepable, stem_of
from ..limits import (
    HISTORY_COMMIT_BYTES_MAX,
    HISTORY_KEEP_MS,
    SCAN_ITEMS_MAX,
)
from ..outcomes import Done
from ..replica.entry import version_text
from ..store_wiring import StoreComponents


class HistoryKeeper(Component):
    """Handles the inputs of kv/history/inputs.py, each once the node is writable."""

    def __init__(self, root: StoreComponents) -> None:
        self._root, self._replica = root, root.replica
        self._own: OwnRows | None = None
        writer = root.key_writer
        self._handlers: dict[type, InputHandler] = {
            WriteKeys: writer.write_keys,
            Resolve: root.sibling_writes.resolve,
        }
        self._handlers |= dict.fromkeys((Put, PutMany, Delete), writer.write)

    def input_handlers(self) -> Mapping[type, InputHandler]:
        admit = self._root.startup_queue.admit
        return {
            RecordedWrite: lambda turn, request: admit(partial(self._write, request), turn, request.write),
            KeepValues: partial(admit, self._keep_values),
            EraseHistory: partial(admit, self._erase),
            SetRetention: partial(admit, self._set_retention),
        }

    def on_commit_failed(self, turn: Turn, error: RequestError) -> None:
        self._own = None

    def keep_ms(self, keyspace: str, key: bytes, *, has_asked: bool) -> int:
        """Return for how long a replaced value of a key is kept, which is 0 if it gets no record."""
        rule = self._root.keyspaces.retention.find(keyspace, key)
        return HISTORY_KEEP_MS * has_asked if rule is None else rule

    def _write(self, request: RecordedWrite, turn: Turn, write: LocalWrite) -> None:
        replica, keyspace = self._replica, self._root.keyspaces.resolve(write.keyspace)
        if isinstance(keyspace, RequestError):
            self._handlers[type(write)](turn, write)
            return
        olds, unread = [], 0
        first_seq, room = replica.versions.next_seq, HISTORY_COMMIT_BYTES_MAX
        for old in replica.newest_many(keyspace.id, list(dict.fromkeys(keys_written_by(write)))):
            if old is not None and old.value is not None and (room := room - len(old.value)) >= 0:
                olds.append(old)
            elif old is not None and old.value is not None:
                unread += 1
        self._handlers[type(write)](turn, write)
        replacements = []
        news = replica.newest_many(keyspace.id, [old.key for old in olds])
        for old, new in zip(olds, news, strict=True):
            if new is not None and new.seq >= first_seq and new.origin == replica.origin:
                successor = None if new.value is None else version_text(new)
                is_unchanged = new.value == old.value
                replacements.append(
                    Replacement(keyspace.name, old, version_text(old), successor, is_unchanged)
                )
        kept = self._keep(turn, replacements, request.author)
        turn.emit(Reply(request.ref, msgspec.structs.replace(kept, missed=kept.missed + unread)))

    def _keep_values(self, turn: Turn, request: KeepValues) -> None:
        turn.reply_after_commit(request.ref, self._keep(turn, request.replacements, request.author))

    def _keep(self, turn: Turn, replacements: Iterable[Replacement], author: Author) -> Kept:
        """Stage a record for each replaced value that was visible, and then trim this node's records."""
        time_ms, counts = self._root.time.time_ms(turn.now), Counter[str]()
        has_room = not self._root.disk.state.unwritable_reason
        if self._own is None:
            self._own = OwnRows(self._replica, self._root.store)
        records = []
        for replacement in replacements:
            old = replacement.old
            keep_ms = self.keep_ms(replacement.keyspace, old.key, has_asked=author.has_asked)
            if not keep_ms or not self._replica.is_visible(old, time_ms) or old.is_ephemeral:
                continue
            if not has_room or old.is_counter or is_header(old):
                counts["missed"] += 1
                continue
            stem = stem_of((old.keyspace, old.key))
            record = self._record_of(replacement, stem, author, time_ms)
            until_ms = min(time_ms + keep_ms, old.expires_ms) if old.has_expiry else time_ms + keep_ms
            records.append(NewRecord(stem, record, until_ms))
            if not record.is_unchanged:
                counts["kept" if record.value is not None else "missed"] += 1
        self._own.put_many(turn, records)
        return Kept(counts["kept"], counts["missed"], self._own.trim(turn, time_ms))

    def _record_of(self, replacement: Replacement, stem: bytes, author: Author, time_ms: int) -> Record:
        assert self._own is not None
        _, old, version, successor, is_unchanged = replacement
        size, link = len(old.value or b""), self._own.last_unchanged(stem)
        is_kept = not is_unchanged and is_keepable(old)
        return Record(
            key=old.key,
            value=old.value if is_kept else None,
            size=size,
            version=version,
            timestamp=old.value_hlc,
            since_ms=link.since_ms if link and link.successor == version else timestamp_ms(old.write_hlc),
            at_ms=time_ms,
            successor=successor,
            user=author.user,
            expires_ms=old.expires_ms if old.has_expiry else 0,
            is_asked=author.has_asked and not is_unchanged,
            is_unchanged=is_unchanged,
        )

    def _erase(self, turn: Turn, request: EraseHistory) -> None:
        keys, corrupt = request.keys, list[bytes]()
        scan = self._root.store.scan(CONFLICT_LOG_KEYSPACE, keys.row_prefix, request.after, corrupt)
        rows = [(row.key, self._record_in(row)) for row in islice(scan, SCAN_ITEMS_MAX)]
        erased = {row_key: found[1] for row_key, found in rows if found and keys.includes(found[0])}
        logged = [] if request.after else self._root.conflict_log.row_keys(keys.keyspace, keys.includes)
        for row_key in (*erased, *corrupt, *logged):
            self._replica.put(turn, (CONFLICT_LOG_KEYSPACE, row_key), None, 0)
            if self._own is not None:
                self._own.forget(row_key)
        after = rows[-1][0] if len(rows) == SCAN_ITEMS_MAX else None
        turn.reply_after_commit(request.ref, Erased(sum(erased.values()) + len(logged), after))

    def _record_in(self, row: Entry) -> tuple[bytes, bool] | None:
        """Return the key of a row's record and whether it lists a value, without holding on to that value."""
        record = try_decode(row.value, Record)
        return None if record is None else (record.key, not record.is_unchanged)

    def _set_retention(self, turn: Turn, request: SetRetention) -> None:
        value = None if request.keep_ms is None else msgspec.msgpack.encode(request.keep_ms)
        entry = self._replica.put(
            turn, (SYSTEM_KEYSPACE, rule_key(request.keyspace, request.prefix)), value, 0
        )
        self._root.key_writer.reply_when_replicated(turn, request.ref, Done(), entry)


def keys_written_by(write: LocalWrite) -> list[bytes]:
    if isinstance(write, PutMany):
        return [key for key, _, _ in write.items]
    return list(write.keys) if isinstance(write, WriteKeys) else [write.key]
