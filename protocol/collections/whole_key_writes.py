"""Conditional writes, deletes and TTL refreshes of keys that may hold a collection.

These operations consult the member rows, because a collection's header does not change with its members, and can
lag behind rows from other nodes.
"""

from msgspec.structs import replace

from ..core.rows import Entry
from ..core.turn import Turn
from ..errors import Outcome, RequestError
from ..expiry_encoding import EARLIEST_HLC
from ..inputs import Delete, ExpireCollection, Put, PutMany, Touch
from ..outcomes import KeyAbsent, Written
from ..replica.replica import Replica
from ..replica.store import CorruptRow
from ..types import FullKey
from .layout import is_header
from .packed_view import PackedRenderer, collection_too_large
from .queries import CollectionQueries
from .writer import CollectionWriter, corrupt_collection_error


class CollectionKeys:
    """Handles collections for `KeyWriter`, which cannot determine their state from the key's entry alone."""

    def __init__(
        self,
        collections: CollectionQueries,
        renderer: PackedRenderer,
        writer: CollectionWriter,
        replica: Replica,
    ) -> None:
        self._collections = collections
        self._renderer = renderer
        self._writer = writer
        self._replica = replica

    def has_rows(self, full_key: FullKey, time_ms: int) -> bool:
        """Return whether a key has a live collection header or visible member rows."""
        if not self._collections.has_rows:
            return False
        entry = self._replica.newest(full_key)
        if self._replica.is_visible(entry, time_ms) and is_header(entry):
            return True
        state = self._collections.state(full_key, time_ms)
        return state is not None and not isinstance(state, RequestError) and not state.is_packed

    def entry_for_conditions(
        self, full_key: FullKey, write: Put | PutMany | Delete, time_ms: int
    ) -> Entry | RequestError | None:
        """Return the entry against which a write's conditions are checked, for a key that holds a collection.

        The entry has the version that a read would return. None means that the collection is empty. An
        unconditional delete needs no version, so it can also remove a corrupt collection.
        """
        if_version = None if isinstance(write, PutMany) else write.if_version
        if isinstance(write, Delete) and if_version is None:
            is_empty = self._collections.state(full_key, time_ms) is None
            return None if is_empty else replace(self._entry(full_key), value=b"", expires_ms=0)
        rendered = self._render(full_key, time_ms)
        if isinstance(rendered, Entry) and rendered.value is None:
            return replace(rendered, value=b"") if if_version is None else collection_too_large(full_key[1])
        return rendered

    def touch(self, turn: Turn, full_key: FullKey, touch: Touch, time_ms: int) -> Outcome:
        """Set the TTL of a collection by writing its TTL row.

        Changing only the header would not last, because background repair derives the header from the rows.
        """
        if self._collections.state(full_key, time_ms) is None:
            return KeyAbsent()
        expire = ExpireCollection(touch.ref, touch.keyspace, touch.key, time_ms + touch.ttl_ms)
        if isinstance(outcome := self._writer.write(turn, expire), RequestError):
            return outcome
        rendered = self._render(full_key, time_ms)
        return Written((rendered if isinstance(rendered, Entry) else self._entry(full_key),))

    def _render(self, full_key: FullKey, time_ms: int) -> Entry | RequestError | None:
        try:
            return self._replica.completeness.filling_error or self._renderer.render_staged(
                self._entry(full_key), time_ms
            )
        except CorruptRow:
            return corrupt_collection_error(full_key[1])

    def _entry(self, full_key: FullKey) -> Entry:
        """Return the newest entry of a key.

        If member rows have arrived before their header, return a placeholder whose timestamp precedes all rows.
        """
        return self._replica.newest(full_key) or Entry(
            *full_key, EARLIEST_HLC, *self._replica.origin, 0, None
        )
