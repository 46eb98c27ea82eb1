"""Hashes that show whether and where two member tables differ: one for the whole table, and one per bucket.

Every heartbeat carries the table's hash, even while thousands of members publish changes at once. Only the buckets
that have changed are therefore rebuilt.
"""

from collections.abc import Callable
from hashlib import blake2b

from ..types import NodeId
from .ring_messages import BUCKET_HASH_BYTES, BUCKETS


class TableHasher:
    """Hashes the member table incrementally.

    `line(node)` returns the bytes to hash for a member, starting with its id, or None if it is not in the table.
    """

    def __init__(self, line: Callable[[NodeId], bytes | None]) -> None:
        self._line = line
        self._lines: list[dict[NodeId, bytes]] = [{} for _ in range(BUCKETS)]
        self._bucket_bytes = [b""] * BUCKETS
        self._hashes = [_hash(b"", BUCKET_HASH_BYTES)] * BUCKETS
        self._changed: dict[NodeId, None] = {}
        """The members whose hash input may have changed since the hashes were last computed."""
        self._table_hash: bytes | None = None

    def note_change(self, *nodes: NodeId) -> None:
        self._changed.update(dict.fromkeys(nodes))

    def table_hash(self) -> bytes:
        """Return the hash of the whole member table. Two nodes get equal hashes only for equal tables."""
        self._rehash_changed()
        if self._table_hash is None:
            self._table_hash = _hash(b"".join(self._bucket_bytes), 16)
        return self._table_hash

    def bucket_hashes(self) -> bytes:
        """Return the concatenated hashes of all buckets. A member's bucket is the first byte of its id."""
        self._rehash_changed()
        return b"".join(self._hashes)

    def _rehash_changed(self) -> None:
        stale = set()
        for node in self._changed:
            line, lines = self._line(node), self._lines[node[0]]
            if line == lines.get(node):
                continue
            if line is None:
                del lines[node]
            else:
                lines[node] = line
            stale.add(node[0])
        self._changed.clear()
        for bucket in stale:
            text = self._bucket_bytes[bucket] = b"".join(sorted(self._lines[bucket].values()))
            self._hashes[bucket] = _hash(text, BUCKET_HASH_BYTES)
            self._table_hash = None


def _hash(text: bytes, size: int) -> bytes:
    return blake2b(text, digest_size=size, person=b"pn/members").digest()
