"""One store of this node, as the API and the frontends use it: the root store, or a replica of a shard.

Access is synchronous, so that a request can read its own writes and be rolled back.
"""

from collections.abc import Callable
from typing import Protocol

from peernode.protocol.core.effects import Reply
from peernode.protocol.core.turn import Turn
from peernode.protocol.errors import Outcome
from peernode.protocol.inputs import Input
from peernode.protocol.limits import SCAN_BYTES_MAX
from peernode.protocol.node import Node
from peernode.protocol.store_wiring import StoreComponents

from ..store.reads.table_reader import TableReader


class StoreOwner(Protocol):
    """What a store needs from the `Runtime`."""

    @property
    def turn(self) -> Turn | None: ...
    @property
    def is_batching(self) -> bool: ...
    def open_turn(self) -> Turn: ...
    def dispatch(self, input_: Input) -> None: ...


class LocalStore:
    """The node's root store, which has all unsharded keyspaces. The subclass `ShardStore` is a shard's replica."""

    is_shard = False
    _outcome_if_absent: Outcome | None = None
    """The response to a request that this store cannot serve. The root store serves every request."""

    def __init__(self, owner: StoreOwner, core: Node, reader: TableReader) -> None:
        self._owner = owner
        self._core = core
        self.reader = reader
        self._components: StoreComponents = core.components
        self.queries = core.queries.root_store
        self.page_bytes = SCAN_BYTES_MAX
        """The size limit of one page of a scan."""
        self._is_writable = False

    def dispatch(self, input_: Input) -> None:
        """Pass a request to this store."""
        self._owner.dispatch(input_)

    def execute(self, request: Input) -> Outcome:
        """Handle a write within the open batch, and return its response instead of sending it after the commit.

        The caller must wait for the commit before it reveals the response.
        """
        turn = self._open_turn()
        self._components.startup_queue.bypass_for_turn(turn)
        reply_count = len(turn.after_commit)
        self.dispatch(request)
        if self._outcome_if_absent is not None and len(turn.after_commit) == reply_count:
            return self._outcome_if_absent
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
        turn = self._owner.turn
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
        if not self._is_writable or components.replica.retractions.rewriting:
            self._is_writable = components.startup_queue.try_open(self._open_turn())
        return self._is_writable and (
            components.keyspaces.completeness.outdated_error is None
            or self._open_turn().now.mono_s >= components.first_sync.wait_until_s
        )

    def admit_at_once(self) -> None:
        """Prevent the writes of the current batch from being deferred, because the caller reads them back at once."""
        self._components.startup_queue.bypass_for_turn(self._open_turn())

    def savepoint(self) -> Callable[[], object]:
        """Return a function that undoes the store's writes from now on. It is valid until the batch ends."""
        assert self._owner.is_batching
        return self._core.savepoint(self._open_turn()).roll_back

    def _open_turn(self) -> Turn:
        return self._owner.open_turn()
