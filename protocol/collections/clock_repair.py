"""Corrects the timestamps of collections that were written while the clock was ahead (see
recovery/clock_repair.py).

A collection depends on timestamps other than those of its entries: a row has the write timestamp `written` in its
value, and a header carries the floor, the timestamp up to which rows are deleted. If only the entries' own
timestamps were corrected, the rows would stay in the future, where no delete reaches them, and a header would
become a delete of the rows that precede it. So the entries are rewritten in the order of these embedded timestamps,
and the embedded timestamps are replaced too.
"""

from bisect import bisect_left, insort
from collections.abc import Callable

from msgspec.structs import replace

from ..clock import COUNTER_BITS, timestamp_ms
from ..core.rows import Entry
from ..keyspaces.definitions import MEMBERS_KEYSPACE
from .layout import (
    TIMESTAMP_BYTES,
    MalformedRow,
    command_timestamp_of,
    deadline_of,
    decode_member,
    encode_member,
    encode_ttl,
    is_header,
    order_of,
    owner_of,
    position_of,
    row_kind,
    written_of,
)


class TimestampRewriter:
    """Replaces the future timestamps embedded in collection rows, after it has been shown all of them.

    Timestamps after `cutoff` are replaced. `time_ms` is the correct time, and `latest_ms` is the latest time that the
    wrong clock has shown.
    """

    def __init__(self, cutoff: int, time_ms: int, latest_ms: int) -> None:
        self._cutoff = cutoff
        self._time_ms, self._latest_ms = time_ms, latest_ms
        self._future_orders: list[bytes] = []

    def note(self, entry: Entry) -> None:
        """Note the insertion order of an entry that will be rewritten, if it is a collection row."""
        order = position_of(entry)[TIMESTAMP_BYTES:]
        if entry.keyspace == MEMBERS_KEYSPACE and order > order_of(self._cutoff, 0):
            insort(self._future_orders, order)  # entries come in the order of writing, so most are appended

    def sort_key(self, entry: Entry) -> tuple[int, bool]:
        """Return the key by which entries are sorted for rewriting.

        A collection row sorts before a header or tombstone with the same timestamp.
        """
        if entry.keyspace == MEMBERS_KEYSPACE and entry.value is not None:
            has_expired = row_kind(entry.key) is None and deadline_of(entry) <= self._latest_ms
            return max(
                command_timestamp_of(entry), deadline_of(entry) << COUNTER_BITS if has_expired else 0
            ), False
        is_floor = is_header(entry) or (entry.value is None and not entry.is_counter)
        return entry.write_hlc if is_floor else entry.hlc, True

    def rewritten_value(
        self, entry: Entry, new_timestamp: Callable[[], int], *, has_right_expiry: bool
    ) -> bytes | None:
        """Return the entry's value with any embedded future timestamps replaced.

        A collection's TTL keeps its duration, unless it had already expired according to the wrong clock.
        """
        full_key = owner_of(entry) if entry.keyspace == MEMBERS_KEYSPACE else None
        if full_key is None or command_timestamp_of(entry) <= self._cutoff:
            return entry.value
        if row_kind(entry.key) is None:
            deadline_ms, now_ms = deadline_of(entry), self._time_ms
            ttl_ms = (
                deadline_ms - max(now_ms, timestamp_ms(entry.hlc)) if deadline_ms > self._latest_ms else 0
            )
            written = written_of(entry) if written_of(entry) <= self._cutoff else new_timestamp()
            deadline_ms = deadline_ms if has_right_expiry else now_ms + max(ttl_ms, 0)
            return encode_ttl(written, full_key[1], deadline_ms, new_timestamp())
        try:
            member = decode_member(entry)
        except MalformedRow:
            return entry.value
        if member.order > order_of(self._cutoff, 0):
            rank = bisect_left(self._future_orders, member.order)
            member = replace(member, order=order_of(self._cutoff + (rank >> 16), rank & 0xFFFF))
        return encode_member(new_timestamp(), full_key[1], member)
