"""Synchronous access to a shard replica's store, for requests that read their own writes and can be rolled back."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from peernode.protocol.core.turn import Turn
from peernode.protocol.inputs import Input
from peernode.protocol.queries import Queries
from peernode.protocol.replica.store import Origin
from peernode.protocol.savepoint import Savepoint
from peernode.protocol.shards.local_replicas import ShardInput
from peernode.protocol.shards.replica import ShardReplica

from ..store.reads.table_reader import TableReader
from .runtime import Runtime


class LocalStore(Protocol):
    """One store of this node. `Runtime` implements it for the root store, and `ReplicaStore` for a shard replica."""

    node: Queries

    @property
    def reader(self) -> TableReader: ...
    @property
    def staged_rows(self) -> int: ...
    @property
    def turn_bytes(self) -> int: ...
    def dispatch(self, input_: Input) -> None: ...
    def admit_at_once(self) -> None: ...
    def savepoint(self) -> Callable[[], None]: ...
    def count_keys(self, keyspace: int, time_ms: int, excluded: list[bytes]) -> tuple[int, int]: ...


class ReplicaStore:
    """The `LocalStore` of a shard replica. Its methods need an open input batch, and use the replica's own turn."""

    def __init__(self, runtime: Runtime, replica: ShardReplica) -> None:
        self._runtime, self.replica = runtime, replica
        self.node = runtime.node.of_shard(replica.components)
        self.reader = runtime.shard_reader(replica.row.number)
        self.count_keys = self.reader.count
        self._is_writable = False

    @property
    def origin(self) -> Origin:
        """The writer id under which this replica writes."""
        return self.replica.components.replica.origin

    @property
    def staged_rows(self) -> int:
        return len(self._turn().rows)

    @property
    def turn_bytes(self) -> int:
        commit = self.replica.components.replica.commits.open
        return commit.size if commit is not None else 0

    def may_write_at_once(self) -> bool:
        """Return whether the replica's startup wait has ended. Until then, writes would be queued.

        A replica that has been alone since it was opened waits once more, for the sync with its first peer.
        """
        components = self.replica.components
        self._is_writable = self._is_writable or components.startup_queue.try_open(self._turn())
        return self._is_writable and (
            components.keyspaces.unsynced_error is None
            or self._turn().now.mono_s >= components.first_sync.wait_until_s
        )

    def dispatch(self, input_: Input) -> None:
        self._runtime.dispatch(ShardInput(self.replica.shard, input_))

    def admit_at_once(self) -> None:
        self.replica.components.startup_queue.bypass_for_turn(self._turn())

    def savepoint(self) -> Callable[[], None]:
        """Return a function that undoes the replica's writes from now on. It is valid until the batch ends."""
        self.admit_at_once()
        savepoint = Savepoint(self._turn(), self.replica.components.replica)
        return lambda: self.replica.on_rollback(savepoint.turn, savepoint.roll_back())

    def _turn(self) -> Turn:
        return self._runtime.turn_of(self.replica)
