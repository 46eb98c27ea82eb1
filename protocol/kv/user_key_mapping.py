"""Maps an internal row of a counter, a key with siblings or a collection to the user key that it belongs to."""

from collections.abc import Iterable

from ..collections.layout import PREFIX_BYTES, CollectionKind, is_ttl_command, owner_of, row_kind
from ..collections.reader import CollectionReader
from ..core.rows import Entry
from ..keyspaces.definitions import COUNTERS_KEYSPACE, MEMBERS_KEYSPACE, SIBLINGS_KEYSPACE
from ..types import FullKey
from .conflicts.siblings import user_entry_of_version
from .counters.layout import counter_of


class MemberChange(Entry, frozen=True):
    """A change of a collection's row: the collection's keyspace and key, with the row's version and no value.

    `kind` is None for the TTL row. A field that has expired is a removal, and has `expires_ms` set.
    """

    kind: CollectionKind | None = None
    is_removal: bool = False


def user_entry_of(entry: Entry) -> Entry:
    """Map a counter row or version row to an entry of its user key, without a value.

    Any other entry is returned unchanged.
    """
    if entry.keyspace == COUNTERS_KEYSPACE:
        return counter_of(entry) or entry
    return (user_entry_of_version(entry) or entry) if entry.keyspace == SIBLINGS_KEYSPACE else entry


class RowOwners:
    """Finds the collections that a batch of rows belongs to, and caches them for the duration of that batch.

    A row's tombstone does not contain its collection's key. The key is taken from the `replaced` rows, or from
    another stored row with the same prefix. If there is no such row, the collection is empty, and the change is
    reported through its header.
    """

    def __init__(self, reader: CollectionReader, time_ms: int, replaced: Iterable[Entry] = ()) -> None:
        self._reader, self._time_ms = reader, time_ms
        self._replaced = {row.key[:PREFIX_BYTES]: row for row in replaced if row.keyspace == MEMBERS_KEYSPACE}
        self._owners: dict[bytes, FullKey | None] = {}

    def user_entry_of(self, entry: Entry) -> Entry:
        """Map a counter row, version row or collection row to an entry of its user key, without a value.

        A collection row becomes a `MemberChange`. Other entries, and rows that change no user key, are returned
        unchanged.
        """
        if entry.keyspace != MEMBERS_KEYSPACE:
            return user_entry_of(entry)
        is_swept = entry.value is None and entry.refreshes and not (entry.expires_ms or entry.is_lifted)
        if (is_swept and not is_ttl_command(entry)) or (full_key := self._owner_of(entry)) is None:
            return entry
        is_removal = not entry.is_live_at(self._time_ms)
        expired_ms = entry.expires_ms if is_removal else 0
        (keyspace, key), kind = full_key, row_kind(entry.key)
        return MemberChange(keyspace, key, *entry.version, None, expired_ms, kind=kind, is_removal=is_removal)

    def user_changes(self, entries: list[Entry]) -> list[Entry]:
        """Map the entries of one commit to changes of user keys.

        Collection rows are coalesced: each key and kind gets at most one `MemberChange` for writes and one for
        removals. Rows converted from a packed value are omitted if their header is in the same commit.
        """
        if all(entry.keyspace != MEMBERS_KEYSPACE for entry in entries):
            return list(map(user_entry_of, entries))
        converted_at = {(entry.keyspace, entry.key): entry.write_hlc + 1 for entry in entries}
        changes: dict[object, Entry] = {}
        for position, entry in enumerate(entries):
            user_entry = self.user_entry_of(entry)
            if not isinstance(user_entry, MemberChange):
                changes[position] = user_entry
            elif (
                user_entry.is_removal
                or is_ttl_command(entry)
                or not (
                    entry.refreshes
                    and entry.write_hlc == converted_at.get((user_entry.keyspace, user_entry.key))
                )
            ):
                changes[user_entry.keyspace, user_entry.key, user_entry.kind, user_entry.is_removal] = (
                    user_entry
                )
        return list(changes.values())

    def _owner_of(self, row: Entry) -> FullKey | None:
        prefix = row.key[:PREFIX_BYTES]
        if prefix not in self._owners:
            row_with_key = row if row.value is not None else self._replaced.get(prefix)
            row_with_key = row_with_key or next(self._reader.rows_up_to(prefix), None)
            self._owners[prefix] = None if row_with_key is None else owner_of(row_with_key)
        return self._owners[prefix]
