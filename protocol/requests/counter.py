"""What a counter is: the entry of its key, and the hidden rows that belong to it (see counting.py)."""

from __future__ import annotations

from hashlib import blake2b

import msgspec

from ..effects import Entry
from ..keyspaces.names import COUNTERS
from ..life import GENERATION_BITS, counted, ending, generation_in
from ..replica.store import Store

ROWS_BYTES = 16
"""How much of the keys of its rows tells which counter they are for."""


def number_under(entry: Entry, store: Store) -> int:
    """What was counted under the key of this counter. Raises DamagedRow."""
    rows = store.scan(COUNTERS, rows_of(entry), None)
    return number_of(entry) + sum(map(number_of, rows))


def number_of(row: Entry) -> int:
    """What one run has counted, or the number that it began with. Behind it stands which counter it is for."""
    return number_in((row.value or b"").partition(b" ")[0]) or 0


def counter_of(row: Entry) -> Entry | None:
    """The counter that changes with a row, without its value; None: the row does not name it."""
    _, _, named = (row.value or b"").partition(b" ")
    if len(named) <= 16:
        return None
    keyspace, generation = (int.from_bytes(named[at : at + 8], "big") for at in (0, 8))
    return Entry(keyspace, named[16:], row.hlc, row.node, row.lineage, row.seq, None, generation)


def summed(entry: Entry, store: Store) -> Entry:
    """The entry as clients see it: a counter has the sum as its value. Raises DamagedRow."""
    if not entry.is_counter or entry.value is None:
        return entry
    return msgspec.structs.replace(entry, value=b"%d" % number_under(entry, store))


def generation_of(counter: Entry) -> int:
    """It is told in the place of an expiry. A counter that ends at a time has it in its value."""
    if not counter.is_timed:
        return counter.expires_ms
    _, _, generation = (counter.value or b"").partition(b" ")
    return counted(number_in(generation) or 0)


def number_in(value: bytes) -> int | None:
    text = value.strip()
    is_number = text.removeprefix(b"-").isdigit() and len(text) < 20
    return int(text) if is_number else None


def renewed(entry: Entry, ends_ms: int) -> tuple[bytes | None, int, int]:
    """The value, `expires_ms` and `renews` of an entry that lives until another time, 0: until it is deleted."""
    if entry.is_counter:
        return until(entry, ends_ms, number_of(entry), generation_of(entry))
    return entry.value, ends_ms, entry.renewed or entry.hlc


def until(entry: Entry, ends_ms: int, number: int, generation: int) -> tuple[bytes | None, int, int]:
    """The same for one that is a counter, and began with this number."""
    stamp = entry.rank[0]
    if ends_ms and entry.is_counter and not entry.is_timed:
        stamp += 1  # who begins the same counter later, and has not heard of this end, must not take it away
    if ends_ms:
        return b"%d %d" % (number, generation_in(generation)), ends_ms, ending(stamp)
    return b"%d" % number, generation, stamp


def generation_after(entry: Entry) -> int:
    """The generation that begins when this entry is replaced by a counter."""
    hashed = blake2b(msgspec.msgpack.encode(entry.version), digest_size=8, person=b"pn/count").digest()
    return int.from_bytes(hashed, "big") >> 64 - GENERATION_BITS


def rows_of(entry: Entry) -> bytes:
    """How the keys of the rows of a counter begin."""
    return blake2b(slot_bytes(entry), digest_size=ROWS_BYTES, person=b"pn/count").digest()


def slot_bytes(entry: Entry) -> bytes:
    """Tells one counter from all others, and one generation of it."""
    return entry.keyspace.to_bytes(8, "big") + generation_of(entry).to_bytes(8, "big") + entry.key
