"""The names of version rows (see siblings.py).

A name starts with a hash of its writer's origin, and a row's counter is the sequence number of its write. Each item
of a causal context is therefore a dot, and a node can tell whether it has had that write (see purge.py).

No name is given out twice. A write that reused the name of a purged row would have an empty context. On a node that
has not purged the row, it would replace a delete, and the version that the delete had superseded would return.
"""

from collections.abc import Collection
from hashlib import blake2b

from ...replica.store import Origin

ROW_NAME_BYTES = 11
TAG_BYTES = 4
SERIAL_MODULUS = 1 << 8 * (ROW_NAME_BYTES - TAG_BYTES)


class RowNames:
    """Names the rows of one run (start) of a node. They are numbered from a point that `writer_id` determines."""

    def __init__(self, writer_id: bytes) -> None:
        self._first, self._count = int.from_bytes(writer_id, "big"), 0

    def fresh(self, origin: Origin) -> bytes:
        """Return a name that no row has had."""
        serial, self._count = (self._first + self._count) % SERIAL_MODULUS, self._count + 1
        return origin_tag(origin) + serial.to_bytes(ROW_NAME_BYTES - TAG_BYTES, "big")

    def is_own(self, name: bytes, origin: Origin) -> bool:
        """Return whether `fresh` has returned `name` for `origin`."""
        serial = (int.from_bytes(name[TAG_BYTES:], "big") - self._first) % SERIAL_MODULUS
        return serial < self._count and name.startswith(origin_tag(origin))


class RowAuthors:
    """Finds the origins that may have written a row."""

    def __init__(self) -> None:
        self._by_tag: dict[bytes, list[Origin]] = {}
        self._indexed = 0

    def of(self, name: bytes, origins: Collection[Origin]) -> list[Origin]:
        """Return those of `origins`, which may only grow, that match a name. None match a name without an author."""
        if len(origins) != self._indexed:
            self._by_tag, self._indexed = {}, len(origins)
            for origin in origins:
                self._by_tag.setdefault(origin_tag(origin), []).append(origin)
        return self._by_tag.get(name[:TAG_BYTES], [])


def origin_tag(origin: Origin) -> bytes:
    node, lineage = origin
    return blake2b(node + lineage.to_bytes(8, "big"), digest_size=TAG_BYTES, person=b"pn/row").digest()
