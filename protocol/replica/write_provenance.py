"""Identifies the original client write behind a TTL refresh or a lifted (re-ranked) entry.

A refresh replaces the entry that it refreshes, and has a new dot (origin, seq). Its `source` keeps the dot of the
original write in a short form. A node that covers that dot and holds no entry for the key has had the write, and
has seen it deleted or expire. The test uses only the node's own version vector, so it does not matter how either
node got its data.

A rewritten orphan (see gc/orphan_entry_rewrite.py) has a second dot in its source, that of the rewrite. Some nodes
may cover only the original write, and others only the rewrite.
"""

from collections.abc import Collection
from hashlib import blake2b

from ..core.rows import Entry
from ..expiry_encoding import with_counter_flag
from .store import Origin

TAG_BYTES = 8
DOT_BYTES_MAX = TAG_BYTES + 8
SOURCE_BYTES_MAX = 2 * DOT_BYTES_MAX


def is_zero_based_counter(entry: Entry) -> bool:
    """Return whether the entry is a counter that starts from zero, and so consists of increments only."""
    return entry.is_counter and (entry.value or b"0").startswith(b"0")


def is_copy(entry: Entry) -> bool:
    """Return whether a node, and not a client, has written this entry, by lifting it or rewriting it as an orphan."""
    return entry.is_lifted or len(entry.source) > DOT_BYTES_MAX


def pack_source(origin: Origin, seq: int) -> bytes:
    """Return the short form of a dot: a hash of the origin, then the sequence number."""
    return _origin_tag(origin) + seq.to_bytes((seq.bit_length() + 7) // 8, "big")


def source_of(entry: Entry) -> bytes:
    """Return the packed dot of the write that produced this entry's value, or b"" if it is unknown.

    A lifted (re-ranked) value without a source stands in for the original write, because its timestamp does not
    show which nodes have had it. So does a counter that starts from zero, until it is lifted or rewritten.
    """
    if is_zero_based_counter(entry) and not is_copy(entry):
        return pack_source(entry.origin, entry.seq)
    is_original = not entry.refreshed_hlc or (entry.is_lifted and not entry.source and not entry.is_counter)
    return pack_source(entry.origin, entry.seq) if is_original else entry.source


def original_dot(entry: Entry) -> bytes:
    """Return the packed dot of the client's write whose value `entry` carries, or b"" if it is unknown.

    The dot is padded, so that all entries that carry the same value yield the same bytes.
    """
    first = source_of(entry)[:DOT_BYTES_MAX]
    return first and first[:TAG_BYTES] + first[TAG_BYTES:].rjust(8, b"\0")


def orphan_source(entry: Entry, origin: Origin, seq: int) -> bytes:
    """Return the `source` for an orphaned entry that is rewritten under the dot (`origin`, `seq`).

    It consists of the original write's dot, padded to full length, and the new dot. It is empty if the original
    write is unknown.
    """
    first = original_dot(entry)
    return first and first + pack_source(origin, seq)


def refresh_source(current: Entry | None, value: bytes | None, refreshes: int) -> bytes:
    """Return the `source` for a write that replaces `current`.

    That is the packed dot of the original write if the new write only refreshes the TTL of `current`, and otherwise
    empty.
    """
    if current is None or current.value is None or value is None or is_zero_based_counter(current):
        return b""
    return (
        source_of(current) if refreshes in (current.value_hlc, with_counter_flag(current.value_hlc)) else b""
    )


class SourceIndex:
    """Decodes `Entry.source` into dots (origin, seq), using an index from origin hashes to origins."""

    def __init__(self) -> None:
        self._origins: dict[bytes, Origin] = {}
        self._indexed: Collection[Origin] = ()

    def unpack(self, source: bytes, origins: Collection[Origin]) -> list[tuple[Origin, int]]:
        """Return the dots packed in `source` whose origin is in `origins`.

        The index of `origins` is cached, so that collection may grow between calls but must not shrink.
        """
        if origins is not self._indexed or len(origins) != len(self._origins):
            self._indexed, self._origins = origins, {_origin_tag(origin): origin for origin in origins}
        return [
            (origin, int.from_bytes(dot[TAG_BYTES:], "big"))
            for dot in (source[:DOT_BYTES_MAX], source[DOT_BYTES_MAX:])
            if (origin := self._origins.get(dot[:TAG_BYTES])) is not None
        ]


def _origin_tag(origin: Origin) -> bytes:
    node, lineage = origin
    return blake2b(node + lineage.to_bytes(8, "big"), digest_size=TAG_BYTES, person=b"pn/source").digest()
