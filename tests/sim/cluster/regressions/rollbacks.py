"""Scripted schedules in which a whole machine is rolled back while tombstones are purged."""

from __future__ import annotations

from peernode.protocol.inputs import Put, WaitForHeads
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE

from ..checks import require
from ..scripted import (
    CALM_S,
    ScriptedCluster,
)
from ..tombstone_runs import ignore
from .tombstones import expect


def rolled_back_while_the_only_holder_is_down(*, in_memory: bool = False, restarts: bool = False) -> None:
    """A node is rolled back to before a write that one absent peer holds, and then purges other deletes.

    With `in_memory`, the snapshot has a reservation, so the node would skip the write's number instead of reusing it.
    """
    cluster = ScriptedCluster()
    a, b, c = cluster.nodes
    cluster.handle(a, Put(ignore, DEFAULT_KEYSPACE, b"early", b"v", in_memory=in_memory))
    cluster.advance(1)
    snapshot = a.disk.copy()
    cluster.crash(c)
    cluster.put(a)
    cluster.advance(1)
    token = tuple(a.node.components.key_reader.token_heads)
    cluster.crash(b)
    cluster.restore(a, snapshot, is_noticed=False)
    cluster.boot(c)
    cluster.heal()
    cluster.delete_and_purge(a)
    if restarts:
        cluster.crash(a)
        cluster.boot(a)
        cluster.heal()
        cluster.delete_and_purge(a)
    outcomes = []
    for host in (a, c):
        cluster.handle(host, WaitForHeads(outcomes.append, token))
    cluster.advance(1)
    require(not outcomes, "token: a node satisfies the token of a write that it lacks")
    cluster.boot(b)
    cluster.heal()
    cluster.advance(CALM_S)
    expect(cluster.visible_values(), {b"v"})
    cluster.check_outcome()
