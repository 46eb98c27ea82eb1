"""Routes each committed row to the leaves that are granted the key to which it belongs, and to no others."""

from collections import defaultdict
from itertools import islice

from ....core.rows import Entry
from ....kv.counters.layout import generation_of
from ....kv.counters.torn import is_torn
from ....prefix_index import PrefixIndex
from ....replica.observers import MergeObserver
from ....replica.replica import Replica
from ....replica.store import CorruptRow, Store
from ....types import FullKey
from ..messages import KEY_ROWS_MAX, Row
from ..pages import Pages
from ..ranges import is_local_key
from ..rows import HIDDEN_KEYSPACES, for_leaf, has_hidden_rows, hidden_rows, owner_of, stored_row
from .session import Session


class Subscription:
    """The connected leaves that are granted one key prefix, and the cached digests of its pages."""

    def __init__(self, pages: Pages) -> None:
        self.pages = pages
        self.sessions: dict[Session, None] = {}


class Subscriptions(MergeObserver):
    """Forwards committed rows to the connected leaves that are granted them.

    It observes the replica only while there are any.
    """

    def __init__(self, replica: Replica, store: Store) -> None:
        self._replica, self._store = replica, store
        self.by_span: dict[FullKey, Subscription] = {}
        self._index: defaultdict[int, PrefixIndex[Subscription]] = defaultdict(PrefixIndex)
        self._owners: dict[FullKey, FullKey] = {}
        """Maps each internal row that a pending commit deletes to its user key, which the tombstone lacks."""
        self._continued: set[FullKey] = set()
        """The user keys whose entry in a pending commit keeps the internal rows of the entry that it replaces.

        Those rows need not be sent to the leaves again.
        """
        self._withheld: set[FullKey] = set()
        """The torn counters whose rows the leaves were not sent."""

    def add(self, session: Session) -> None:
        for span in session.ranges.spans:
            if not self.by_span:
                self._replica.observers.add(self)
            if span not in self.by_span:
                self.by_span[span] = Subscription(Pages(self._store, span, self._withholds))
                self._index[span[0]].add(span[1], self.by_span[span])
            self.by_span[span].sessions[session] = None

    def remove(self, session: Session) -> None:
        for span in session.ranges.spans:
            del self.by_span[span].sessions[session]
            if not self.by_span[span].sessions:
                self._index[span[0]].discard(span[1], self.by_span.pop(span))
            if not self.by_span:
                self._replica.observers.discard(self)

    def on_displaced(self, old: Entry, new: Entry | None) -> None:
        if old.keyspace in HIDDEN_KEYSPACES and (owner := owner_of(old)) and self._matching(owner):
            self._owners[old.keyspace, old.key] = owner

    def on_compared(self, entry: Entry, current: Entry) -> None:
        full_key = entry.keyspace, entry.key
        if (
            has_hidden_rows(entry)
            and self._matching(full_key)
            and generation_of(entry) == generation_of(current)
        ):
            self._continued.add(full_key)

    def route(self) -> dict[Session, None]:
        """Queue the rows of the last durable commit for the leaves that are granted them. Return their sessions."""
        changes: defaultdict[FullKey, dict[FullKey, Entry]] = defaultdict(dict)
        for entry in self._replica.committed_entries:
            full_key = entry.keyspace, entry.key
            owner = owner_of(entry) or self._owners.get(full_key)
            if owner is not None and owner[0] in self._index:
                changes[owner][full_key] = entry
        concerned: dict[Session, None] = {}
        for owner, entries in changes.items():
            if subscriptions := self._matching(owner):
                rows = self._rows_of(owner, entries)
                for subscription in subscriptions:
                    subscription.pages.invalidate(owner[1])
                    concerned |= subscription.sessions
                    for session in subscription.sessions:
                        session.queue(rows)
        self._forget_notes(changes)
        return concerned

    def release_counters(self) -> bool:
        """Return whether counters were withheld and the syncs that tore them have ended, and forget them if so."""
        if self._replica.has_torn_counters or not self._withheld:
            return False
        self._withheld.clear()
        return True

    def _withholds(self, owner: FullKey) -> bool:
        if is_withheld := is_torn(self._replica, self._store, owner):
            self._withheld.add(owner)
        return is_withheld

    def _matching(self, owner: FullKey) -> list[Subscription]:
        index = self._index.get(owner[0])
        return index.matching(owner[1]) if index is not None and not is_local_key(owner) else []

    def _rows_of(self, owner: FullKey, entries: dict[FullKey, Entry]) -> list[Row] | None:
        """Return the rows to send to the leaves for one key's changes, or None if they must compare their keys again.

        Leaves hold a key's internal rows only together with the key's main entry. Changed internal rows are therefore
        sent with the main entry, and a new main entry is sent with the internal rows that have arrived before it.
        """
        was_withheld = owner in self._withheld
        if self._withholds(owner):
            return [] if was_withheld else None
        if was_withheld:
            self._withheld.remove(owner)
            return None
        try:
            rows = {
                full_key: stored_row(self._store, owner, full_key)  # a dropped entry appears as a delete
                if entry.value is None
                else Row.of(owner, for_leaf(entry))
                for full_key, entry in entries.items()
            }
            if owner not in rows:
                anchor = stored_row(self._store, owner, owner)
                return [anchor, *rows.values()] if anchor.seq else []
            if has_hidden_rows(entries[owner]) and owner not in self._continued:
                earlier = list(islice(hidden_rows(self._store, entries[owner]), KEY_ROWS_MAX))
                if len(earlier) == KEY_ROWS_MAX:
                    return None
                rows = {(entry.keyspace, entry.key): Row.of(owner, entry) for entry in earlier} | rows
        except CorruptRow:
            return [] if owner in self._store.corrupt_keys else None  # a round reports the key as damaged
        return list(rows.values())

    def _forget_notes(self, changes: dict[FullKey, dict[FullKey, Entry]]) -> None:
        if not self._replica.in_flight:
            self._owners.clear()
            self._continued.clear()
            return
        for owner, entries in changes.items():
            self._continued.discard(owner)
            for full_key in entries:
                if not self._replica.is_staged(full_key):
                    self._owners.pop(full_key, None)
