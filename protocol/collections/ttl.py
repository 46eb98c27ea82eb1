"""Writes the TTL row of a collection, so that a TTL applies only to the collection that its author saw.

A change of a string's TTL (a *refresh*) ranks at the timestamp of that string, and loses against every later write of
the key. Likewise the TTL row is a *refresh of the newest member* on its author's node:

- The row has the `written` timestamp of that member. A delete, replacement or expiry that removes the member also
  removes the TTL, even if the `EXPIRE` was issued later on a node that had not received the removal.
- The row ranks by that timestamp, so a stale `EXPIRE` or `PERSIST` does not displace the TTL of a later collection.
  Of two commands that saw the same newest member, the later one wins.
- The row has that member as its source, which decides whether the row is kept if it arrives from before the GC
  horizon (see gc_protection.py).

The floor (the timestamp of the key's last delete or overwrite) could not serve instead of the member. A node that
has purged the key's tombstone, or has not received it yet, sees a lower floor than the others, and the TTL of a
collection that it creates would be lost.

Removing the last member does not raise the floor. So the next addition deletes the TTL row, with a tombstone that
ranks at the time when the collection became empty.

A stale command does reach a later collection in two cases. If its node has also added a member since the old
collection ended, it applies to both. A collection's first TTL can also displace that of a newer collection which its
node has not seen for ten minutes.
"""

from ..clock import COUNTER_BITS
from ..core.rows import Entry
from ..core.turn import Turn
from ..hybrid_clock import HybridClock
from ..keyspaces.definitions import MEMBERS_KEYSPACE
from ..replica.replica import Replica
from ..replica.write_provenance import pack_source, source_of
from .cache import CachedView, CollectionCache
from .layout import command_timestamp_of, deadline_of, encode_ttl, is_header, ttl_key, written_of


class TtlWriter:
    """Stages the TTL rows of collections. `CollectionWriter` validates commands and updates headers."""

    def __init__(self, replica: Replica, clock: HybridClock, cache: CollectionCache) -> None:
        self._replica = replica
        self._clock = clock
        self._cache = cache

    def set(self, turn: Turn, key: bytes, view: CachedView, deadline_ms: int, above: int) -> None:
        """Set the expiry time of a non-empty collection, or remove its TTL if `deadline_ms` is 0.

        The row ranks above the timestamp `above`, even if the newest member is older.
        """
        member = self._cache.latest_member(view, self._clock.time.time_ms(turn.now))
        if member is not None:
            # Neither a retracted member nor `above` may take this row into the future.
            limit = self._clock.max_acceptable(turn.now)
            is_void = written_of(member) > limit and self._replica.retractions.is_retracted(member)
            written = self._clock.tick(turn.now) if is_void else written_of(member)
            source = source_of(member) or pack_source(member.origin, member.seq)
            self._stage(turn, key, view, deadline_ms, written, source, above if above <= limit else 0)

    def rewrite(self, turn: Turn, key: bytes, view: CachedView) -> None:
        """Rewrite the TTL row with a new command timestamp and the same deadline.

        The expiry then also removes members whose timestamps have run ahead of the deadline.
        """
        if (row := view.ttl_row) is not None:
            self._stage(turn, key, view, deadline_of(row), written_of(row), source_of(row))

    def move(self, turn: Turn, key: bytes, row: Entry, newest: int, deadline_ms: int) -> None:
        """Change the deadline of a TTL row, so that it loses against later commands for the same members.

        `newest` is the timestamp of the newest member, which has to expire too.
        """
        commanded = max(command_timestamp_of(row) + 1, newest if newest > deadline_ms << COUNTER_BITS else 0)
        self._clock.try_observe(commanded, turn.now)
        value = encode_ttl(written_of(row), key, deadline_ms, commanded)
        self._replica.refresh_in_place(turn, row, value, 0, row.value_hlc)

    def clear(self, turn: Turn, view: CachedView) -> None:
        """Cancel every TTL that any node set on the former members of a collection that is now empty."""
        emptied_at, entry = 0, view.entry
        if entry is not None and not self._replica.retractions.is_retracted(entry):
            if entry.value is None and entry.refreshes:
                emptied_at = entry.hlc
            elif is_header(entry):  # the last field has just expired, or another node has removed it
                emptied_at = max(entry.hlc, self._clock.last)
        current = self._current(view)
        rank = 0 if current is None else current.value_hlc
        if view.ttl_row is not None or emptied_at > max(rank, view.floor):
            full_key, rank = (MEMBERS_KEYSPACE, ttl_key(view.prefix)), max(rank, emptied_at, view.floor)
            self._replica.put_over(turn, full_key, current, None, 0, rank)

    def _stage(
        self,
        turn: Turn,
        key: bytes,
        view: CachedView,
        deadline_ms: int,
        written: int,
        source: bytes,
        above: int = 0,
    ) -> None:
        current = self._current(view)
        rank = max(written, above + 1, self._lowest_rank(view, current))
        full_key = MEMBERS_KEYSPACE, ttl_key(view.prefix)
        # The expiry removes the members up to this timestamp, which may be in the future.
        owner = int.from_bytes(view.prefix[:8]), key
        above = max(rank, self._replica.timestamp_to_exceed(MEMBERS_KEYSPACE, current, turn.now))
        timestamp = self._replica.timestamp_for(owner, view.entry, turn.now, above)
        value = encode_ttl(written, key, deadline_ms, timestamp) if deadline_ms else None
        row = Entry(
            *full_key,
            timestamp,
            *self._replica.origin,
            0,
            value,
            0,
            rank,
            source,
        )
        self._replica.rewrite(turn, row)

    def _lowest_rank(self, view: CachedView, current: Entry | None) -> int:
        """Return the rank that a new TTL row needs to win against tombstones that peers may hold or write."""
        if current is None:  # this node may have purged a tombstone
            horizon = self._replica.horizons.by_keyspace.get(MEMBERS_KEYSPACE)
            return 0 if horizon is None else horizon.timestamp + 1
        may_be_swept = current.value is not None and view.ttl_row is None
        return current.value_hlc + may_be_swept

    def _current(self, view: CachedView) -> Entry | None:
        """Return the newest TTL row or its tombstone, even if it no longer applies to the collection.

        A retracted entry loses against any other, so it is treated as absent.
        """
        row = self._replica.newest((MEMBERS_KEYSPACE, ttl_key(view.prefix)))
        return None if row is None or self._replica.retractions.is_retracted(row) else row
