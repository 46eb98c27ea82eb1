"""A simulated disk with a row that fails its checksum."""

from collections.abc import Iterator

from peernode.protocol.core.rows import Entry
from peernode.protocol.replica.store import CorruptRow, Origin
from peernode.protocol.types import FullKey, NodeId

from ..cluster.fakes import Disk


def damage(disk: Disk, full_key: FullKey, *, is_traceable: bool = True) -> None:
    """Corrupt a row of a disk that is in use. Unless `is_traceable`, the row also loses its origin."""
    disk.__class__ = DamagedDisk
    assert isinstance(disk, DamagedDisk)
    disk.corrupt_key, disk.is_traceable = full_key, is_traceable
    disk.is_damaged = True


class DamagedDisk(Disk):
    """Lookups, scrubs and sync sessions cannot read the row of `corrupt_key` until it is replaced."""

    corrupt_key: FullKey | None
    is_traceable: bool

    def _remove(self, full_key: FullKey) -> None:
        super()._remove(full_key)
        if full_key == self.corrupt_key:
            self.corrupt_key = None
            self.corrupt_keys.clear()

    def get(self, keyspace: int, key: bytes) -> Entry | None:
        if (keyspace, key) == self.corrupt_key:
            self.corrupt_keys.add((keyspace, key))
            raise CorruptRow(key)
        return super().get(keyspace, key)

    def entries_after(self, full_key: FullKey) -> Iterator[Entry]:
        return (it for it in super().entries_after(full_key) if (it.keyspace, it.key) != self.corrupt_key)

    def by_origin(
        self, origin: Origin, after_seq: int, corrupt: list[bytes] | None = None
    ) -> Iterator[Entry]:
        for entry in super().by_origin(origin, after_seq):
            if (entry.keyspace, entry.key) != self.corrupt_key:
                yield entry
            elif self.is_traceable:
                self.corrupt_keys.add((entry.keyspace, entry.key))
                if corrupt is None:
                    raise CorruptRow(entry.key)
                corrupt.append(entry.key)

    def seqs(self, origin: Origin, after_seq: int, limit: int) -> list[int]:
        entries = (
            super().by_origin(origin, after_seq) if self.is_traceable else self.by_origin(origin, after_seq)
        )
        return [entry.seq for entry in entries][:limit]

    def version_of(self, keyspace: int, key: bytes) -> tuple[int, NodeId, int, int] | None:
        is_known = self.is_traceable or (keyspace, key) != self.corrupt_key
        return super().version_of(keyspace, key) if is_known else None

    def has_untraceable_rows(self) -> bool:
        return self.corrupt_key is not None and not self.is_traceable
