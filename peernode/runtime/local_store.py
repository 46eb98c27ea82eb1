"""One store of this node, as the API and the frontends use it: the root store, or a replica of a shard.

Access is synchronous, so that a request can read its own writes and be rolled back.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Protocol

import msgspec

from peernode.protocol.core.effects import Reply
from peernode.protocol.core.turn import Turn
from peernode.protocol.errors import Outcome
from peernode.protocol.features.sharding.forwarding.scan import bytes_per_shard
from peernode.protocol.features.sharding.replicas.local_replicas import NOT_HERE, ShardInput
from peernode.protocol.features.sharding.replicas.replica import ShardReplica
from peernode.protocol.inputs import Barrier, Input, WaitForReplicas, WaitUntilDurable
from peernode.protocol.limits import SCAN_BYTES_MAX
from peernode.protocol.node import Node
from peernode.protocol.outcomes import CountResult
from peernode.protocol.savepoint import Savepoint
from peernode.protocol.store_wiring import StoreComponents

from ..store.reads.table_reader import TableReader

NODE_INPUTS = frozenset((Barrier, WaitUntilDurable))
"""The inputs that concern the node's commits, which all of its replicas share."""


class StoreOwner(Protocol):
    """What a store needs from the `Runtime`."""

    @property
    def turn(self) -> Turn | None: ...
    @property
    def is_batching(self) -> bool: ...
    def open_turn(self) -> Turn: ...
    def dispatch(self, input_: Input) -> None: ...


class LocalStore:
    """The root store, or with `replica`, this node's replica of a shard.

    A replica has its own part of the node's turn, which can only be used within an open input batch.
    """

    def __init__(
        self, owner: StoreOwner, core: Node, root_reader: TableReader, replica: ShardReplica | None = None
    ) -> None:
        self._owner, self._core, self._replica = owner, core, replica
        self._components: StoreComponents = core.components if replica is None else replica.components
        self.is_shard = replica is not None
        self.queries = core.queries.root_store if replica is None else core.queries.store_of(replica)
        self.reader = root_reader if replica is None else root_reader.shard(replica.row.number)
        self.page_bytes = SCAN_BYTES_MAX if replica is None else bytes_per_shard(replica.placement.shards)
        """The size limit of one page of a scan."""
        self._is_writable = False

    @property
    def replica(self) -> ShardReplica:
        """The shard replica that this store belongs to. Only for a store that `is_shard`."""
        assert self._replica is not None, "the root store is not a shard replica"
        return self._replica

    def dispatch(self, input_: Input) -> None:
        """Pass a request to this store."""
        if self._replica is not None and type(input_) not in NODE_INPUTS:
            request = _without_rejection(input_) if isinstance(input_, WaitForReplicas) else input_
            input_ = ShardInput(self._replica.shard, request)
        self._owner.dispatch(input_)

    def execute(self, request: Input) -> Outcome:
        """Handle a write within the open batch, and return its response instead of sending it after the commit.

        The caller must wait for the commit before it reveals the response.
        """
        turn = self._open_turn()
        self._components.startup_queue.bypass_for_turn(turn)
        reply_count = len(turn.after_commit)
        self.dispatch(request)
        if self.is_shard and len(turn.after_commit) == reply_count:
            return NOT_HERE
        (reply,) = turn.after_commit[reply_count:]
        del turn.after_commit[-1]
        assert isinstance(reply, Reply)
        return reply.outcome

    def count_keys(self, keyspace: int, time_ms: int, excluded: list[bytes]) -> tuple[int, int]:
        """Return (keys live at `time_ms`, those of them with an expiry) for a keyspace, ignoring `excluded`."""
        return self.reader.count(keyspace, time_ms, excluded)

    # The current turn

    @property
    def staged_rows(self) -> int:
        """How many rows the current turn has staged."""
        turn = self._open_turn() if self.is_shard else self._owner.turn
        return len(turn.rows) if turn is not None else 0

    @property
    def turn_bytes(self) -> int:
        """The size of the rows that the current turn has staged."""
        commit = self._components.replica.commits.open
        return commit.size if commit is not None else 0

    def may_write_at_once(self) -> bool:
        """Return whether the store's startup wait has ended. Until then, writes would be queued.

        A replica that has been alone since it was opened waits once more, for the sync with its first peer.
        """
        components = self._components
        self._is_writable = self._is_writable or components.startup_queue.try_open(self._open_turn())
        return self._is_writable and (
            components.keyspaces.completeness.outdated_error is None
            or self._open_turn().now.mono_s >= components.first_sync.wait_until_s
        )

    def admit_at_once(self) -> None:
        """Prevent the writes of the current batch from being deferred, because the caller reads them back at once."""
        self._components.startup_queue.bypass_for_turn(self._open_turn())

    def savepoint(self) -> Callable[[], None]:
        """Return a function that undoes the store's writes from now on. It is valid until the batch ends."""
        assert self._owner.is_batching
        turn, replica = self._open_turn(), self._replica
        if replica is None:
            return partial(self._core.roll_back, self._core.savepoint(turn))
        self.admit_at_once()
        savepoint = Savepoint(turn, self._components.replica)
        return lambda: replica.on_rollback(turn, savepoint.roll_back())

    def _open_turn(self) -> Turn:
        if self._replica is None:
            return self._owner.open_turn()
        assert self._owner.is_batching
        return self._core.components.sharding.replicas.turn_of(self._owner.open_turn(), self._replica)


def _without_rejection(wait: WaitForReplicas) -> WaitForReplicas:
    """Report no acknowledgements instead of `NOT_HERE`, which would have the preceding write executed again."""

    def on_outcome(outcome: Outcome) -> None:
        assert callable(wait.ref)
        wait.ref(CountResult(0) if outcome is NOT_HERE else outcome)

    return msgspec.structs.replace(wait, ref=on_outcome)
