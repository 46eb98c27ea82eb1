"""Stores the reasons to keep chunks that must outlast even the loss of the database.

Each is an empty file in `chunks/holds/`: a promise to a writer is named `KEYSPACE-HASH-SIZE-WRITER`, and `all`
suspends collection. All methods block, and raise `OSError`.
"""

from pathlib import Path
from typing import NamedTuple

from peernode.protocol.core.blob_format import BlobRef
from peernode.protocol.types import NodeId

from ...system.atomic_files import sync_directory
from .chunk_files import names_in

HOLD_ALL = "all"


class Promise(NamedTuple):
    """This node's promise to keep a blob for a write of another member."""

    keyspace: int
    ref: BlobRef
    writer: NodeId

    @property
    def name(self) -> str:
        return f"{self.keyspace}-{self.ref.hash.hex()}-{self.ref.size:016x}-{self.writer.hex()}"


class ChunkHolds:
    """The holds in one directory of chunks."""

    def __init__(self, chunks: Path) -> None:
        self._directory = chunks / "holds"

    def promises(self) -> list[Promise]:
        names = sorted(names_in(self._directory, "[0-9]+-[0-9a-f]{64}-[0-9a-f]{16}-[0-9a-f]{64}"))
        return [
            Promise(
                int(keyspace), BlobRef(bytes.fromhex(digest), int(size, 16)), NodeId(bytes.fromhex(writer))
            )
            for keyspace, digest, size, writer in (name.split("-") for name in names)
        ]

    def exists(self, name: str) -> bool:
        return (self._directory / name).exists()

    def add(self, name: str) -> None:
        """Create a hold durably."""
        chunks = self._directory.parent
        for directory in (chunks, self._directory):
            directory.mkdir(0o700, exist_ok=True)
        (self._directory / name).touch(0o600)
        for directory in (self._directory, chunks, chunks.parent):
            sync_directory(directory)

    def remove(self, *names: str) -> None:
        """Remove holds without a sync. One that reappears after a power loss is released again."""
        for name in names:
            (self._directory / name).unlink(missing_ok=True)
