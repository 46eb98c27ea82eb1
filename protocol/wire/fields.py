"""Field types that messages share, with their bounds."""

from typing import Annotated

import msgspec

from ..limits import KEY_BYTES_MAX, ORIGINS_MAX, VALUE_BYTES_MAX

COUNTER_MAX = (1 << 63) - 1
"""The largest value of an integer field.

Sums of peers' values must be capped too, because integers of more than 64 bits cannot be sent to clients.
"""
Counter = Annotated[int, msgspec.Meta(ge=0, le=COUNTER_MAX)]
Timestamp = Annotated[int, msgspec.Meta(ge=0, le=(1 << 62) - 1)]
"""A hybrid logical clock timestamp. The bound leaves headroom for timestamps after the largest accepted one."""
Id32 = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
KeyBytes = Annotated[bytes, msgspec.Meta(max_length=KEY_BYTES_MAX)]
ValueBytes = Annotated[bytes, msgspec.Meta(max_length=VALUE_BYTES_MAX)]
Head = tuple[Id32, Counter, Counter]
"""One element of a version vector: (node, lineage, head).

All writes of that node and lineage (writer id) up to the sequence number `head` are stored or superseded.
"""
Heads = Annotated[list[Head], msgspec.Meta(max_length=ORIGINS_MAX)]
"""A version vector: the highest contiguous sequence number of each writer (see replica/seq_ranges.py)."""
