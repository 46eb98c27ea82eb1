"""Watermarks, which give the clients of one node read-your-writes on a shard without session tokens.

A node remembers the version vector of the last response that each replica gave to its clients. Any other replica,
the node's own included, must reach that vector before it serves them.

The replica that gave the response need not wait. However, its member may since have dropped it and been filled again
from a peer that lags. So a request to the same member carries the vector's issuer head, which identifies the replica.
"""

from collections.abc import Iterable

from ....keyspaces.placement import ShardId
from ....kv.reads import ISSUER_RUN_OFFSET
from ....replica.messages import as_heads
from ....tokens.session import join_heads
from ....types import NodeId
from ....wire.fields import Head
from ..replicas.messages import ReplicaState
from ..replicas.replica import ShardReplica

Marks = dict[NodeId, list[Head]]
"""The version vector of the last response from each member."""


class Watermarks:
    """What the clients of this node may have seen of each shard."""

    def __init__(self, me: NodeId) -> None:
        self._me = me
        self._marks: dict[ShardId, Marks] = {}
        self._used: dict[ShardId, ShardReplica] = {}
        """Local replicas that have served clients directly. Their vectors are read only when they are needed."""

    def required_of(self, shard: ShardId, server: NodeId) -> Marks:
        """Return the vectors that the replica on `server` must reach, or must have issued itself."""
        if shard in self._used and (server != self._me or self._used[shard].state is ReplicaState.NONE):
            self._capture(shard)
        marks = dict(self._marks.get(shard, {}))
        if issuers := list(filter(_is_issuer, marks.get(server, ()))):
            marks[server] = issuers
        return marks

    def on_rejection(self, shard: ShardId, server: NodeId) -> None:
        """Require the whole vector of a member from now on, because the replica that issued it may be gone."""
        if server in (marks := self._marks.get(shard, {})):
            marks[server] = [head for head in marks[server] if not _is_issuer(head)]

    def on_response(self, shard: ShardId, server: NodeId, heads: list[Head], reached: Marks) -> None:
        """Record the vector of a response. It replaces the vectors that the server had to reach first."""
        marks = self._marks.setdefault(shard, {})
        for node, earlier in reached.items():
            if marks.get(node) is earlier:
                del marks[node]
        marks[server] = join_heads(marks.get(server, ()), heads) if server == self._me else heads

    def try_use(self, replica: ShardReplica) -> bool:
        """Return whether a local replica has reached the watermark, and if so, record that it serves a client."""
        if self._used.get(replica.shard, replica) is not replica:
            self._capture(replica.shard)
        if self._marks.get(replica.shard):
            heads = join_heads(*self.required_of(replica.shard, self._me).values())
            if is_for_predecessor(replica, heads) or not has_reached(replica, heads):
                return False
            del self._marks[replica.shard]
        self._used[replica.shard] = replica
        return True

    def release_dropped(self) -> None:
        """Keep only the vectors of local replicas that were dropped, so that their memory is freed."""
        for shard in [shard for shard, replica in self._used.items() if replica.state is ReplicaState.NONE]:
            self._capture(shard)

    def forget_server(self, server: NodeId) -> None:
        """Stop waiting for the writes of an unreachable member, which may be the only one that has them."""
        for marks in self._marks.values():
            marks.pop(server, None)

    def forget_shard(self, shard: ShardId) -> None:
        self._marks.pop(shard, None)

    def _capture(self, shard: ShardId) -> None:
        # Staged writes count, because a pipelined request must not overtake them at the next replica.
        components = self._used.pop(shard).components
        versions, origin = components.replica.versions, components.replica.origin
        staged = as_heads({origin: versions.staged_head(origin)})
        self._marks.setdefault(shard, {})[self._me] = join_heads(components.key_reader.token_heads, staged)


def has_reached(replica: ShardReplica, heads: Iterable[Head]) -> bool:
    """Return whether all writes up to `heads` are durable in `replica`."""
    head_of = replica.components.replica.stand_ins.reached_head
    return all(not head or head_of((NodeId(node), lineage)) >= head for node, lineage, head in heads)


def is_for_predecessor(replica: ShardReplica, heads: Iterable[Head]) -> bool:
    """Return whether a watermark was issued by an earlier replica of the shard on the same member."""
    me, issuer = replica.components.replica.origin[0], ISSUER_RUN_OFFSET + replica.components.identity.run
    return any(_is_issuer(head) and head[0] == me and head[1] != issuer for head in heads)


def _is_issuer(head: Head) -> bool:
    return head[1] >= ISSUER_RUN_OFFSET
