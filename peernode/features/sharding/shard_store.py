"""This node's replica of a shard, as the API and the frontends use it."""

from collections.abc import Callable

import msgspec

from peernode.protocol.core.turn import Turn
from peernode.protocol.errors import Outcome
from peernode.protocol.features.sharding.forwarding.scan import bytes_per_shard
from peernode.protocol.features.sharding.replicas.local_replicas import NOT_HERE
from peernode.protocol.features.sharding.replicas.replica import ShardReplica
from peernode.protocol.inputs import Barrier, Input, ShardInput, WaitForReplicas, WaitUntilDurable
from peernode.protocol.outcomes import CountResult
from peernode.protocol.savepoint import Savepoint

from ...runtime.local_store import LocalStore

NODE_INPUTS = frozenset((Barrier, WaitUntilDurable))
"""The inputs that concern the node's commits, which all of its replicas share."""


class ShardStore(LocalStore):
    """The local store of the shard replica `replica`.

    It may be used only while the runtime has an `InputBatch` open.
    """

    is_shard = True
    _outcome_if_absent = NOT_HERE

    def __init__(self, root: LocalStore, replica: ShardReplica) -> None:
        super().__init__(root._owner, root._core, root.reader.shard(replica.row.number))
        self.replica, self._components = replica, replica.components
        self.queries = self._core.queries.store_of(replica)
        self.page_bytes = bytes_per_shard(replica.placement.shards)

    def dispatch(self, input_: Input) -> None:
        if type(input_) not in NODE_INPUTS:
            request = _without_rejection(input_) if isinstance(input_, WaitForReplicas) else input_
            input_ = ShardInput(self.replica.shard, request)
        self._owner.dispatch(input_)

    @property
    def staged_rows(self) -> int:
        return len(self._open_turn().rows)

    def savepoint(self) -> Callable[[], object]:
        turn = self._open_turn()
        self.admit_at_once()
        return Savepoint(turn, self._components.replica).roll_back

    def _open_turn(self) -> Turn:
        assert self._owner.is_batching
        return self._core.components.sharding.replicas.turn_of(self._owner.open_turn(), self.replica)


def _without_rejection(wait: WaitForReplicas) -> WaitForReplicas:
    """Return a copy of the request `wait` that reports zero acknowledgements if this node no longer has the shard.

    The original would fail with `NOT_HERE`, and that error would cause the preceding write to be executed again on
    another replica.
    """

    def on_outcome(outcome: Outcome) -> None:
        assert callable(wait.ref)
        wait.ref(CountResult(0) if outcome is NOT_HERE else outcome)

    return msgspec.structs.replace(wait, ref=on_outcome)
