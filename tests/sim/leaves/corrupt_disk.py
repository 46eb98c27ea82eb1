"""A simulated disk with rows that fail their checksums in every kind of read."""

from collections.abc import Iterable, Iterator

from peernode.protocol.core.rows import Entry
from peernode.protocol.replica.store import CorruptRow, Origin
from peernode.protocol.types import FullKey

from ..cluster.fakes import Disk


def corrupt(disk: Disk, *full_keys: FullKey) -> None:
    """Corrupt rows of a disk, until they are replaced."""
    assert all(it in disk.entries for it in full_keys)
    disk.__class__, disk.is_damaged = CorruptDisk, True
    disk.unreadable = {*getattr(disk, "unreadable", ()), *full_keys}


class CorruptDisk(Disk):
    unreadable: set[FullKey]

    def _remove(self, full_key: FullKey) -> None:
        super()._remove(full_key)
        self.unreadable.discard(full_key)
        self.corrupt_keys.discard(full_key)

    def get(self, keyspace: int, key: bytes) -> Entry | None:
        return next(self._verified(filter(None, [super().get(keyspace, key)]), None), None)

    def scan(
        self, keyspace: int, prefix: bytes, after: bytes | None, corrupt: list[bytes] | None = None
    ) -> Iterator[Entry]:
        return self._verified(super().scan(keyspace, prefix, after), corrupt)

    def member_rows(
        self, groups, after, up_to, time_ms, corrupt=None, *, descending=False
    ) -> Iterator[Entry]:
        intact = Disk.__new__(Disk)
        vars(intact).update(vars(self))
        return self._verified(
            intact.member_rows(groups, after, up_to, time_ms, descending=descending), corrupt
        )

    def entries_after(self, full_key: FullKey) -> Iterator[Entry]:
        return self._verified(super().entries_after(full_key), [])

    def by_origin(
        self, origin: Origin, after_seq: int, corrupt: list[bytes] | None = None
    ) -> Iterator[Entry]:
        return self._verified(super().by_origin(origin, after_seq), corrupt)

    def seqs(self, origin: Origin, after_seq: int, limit: int) -> list[int]:
        return [entry.seq for entry in super().by_origin(origin, after_seq)][:limit]

    def _verified(self, entries: Iterable[Entry], corrupt: list[bytes] | None) -> Iterator[Entry]:
        for entry in entries:
            if (full_key := (entry.keyspace, entry.key)) not in self.unreadable:
                yield entry
                continue
            self.corrupt_keys.add(full_key)
            if corrupt is None:
                raise CorruptRow(entry.key)
            corrupt.append(entry.key)
