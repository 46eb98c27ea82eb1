"""Starts a node in a data directory."""

from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from random import Random

from peernode.protocol.core.effects import Stage
from peernode.protocol.recovery.write_gate import next_identity
from peernode.protocol.types import CommitNumber
from peernode.runtime.data_dir import DataDir
from peernode.store.reader import StoreReader
from peernode.store.writer import StoreWriter


def start(directory: Path, meanwhile: Callable[[], object] = lambda: None) -> bool:
    """Simulate a node start with two commits. Return whether the data directory is detected as a copy."""
    with closing(DataDir(directory)) as opened, closing(StoreWriter(opened.database)) as writer:
        reader = StoreReader(opened.database)
        identity, rows = next_identity(
            reader, 1, Random(), opened.location_id(), is_rolled_back=writer.is_rolled_back
        )
        reader.close()
        writer.apply([Stage(CommitNumber(0), rows)])
        meanwhile()
        writer.apply([Stage(CommitNumber(0), rows)])
    return identity.is_copy
