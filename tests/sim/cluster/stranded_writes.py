"""Starts a cluster, and strands a write on one of its nodes."""

from .hosts import Host
from .scripted import KEY, KEYSPACE, ScriptedCluster, pull_session

HOP_S = 6.0
"""The time in which such entries cross one link."""


def strand(cluster: ScriptedCluster, author: Host, holder: Host) -> None:
    """Crash `author` when only `holder` has its write of `KEY`, from a sync session that has not finished."""
    cluster.isolate(author)
    cluster.put(author)
    cluster.fill(author, 200)
    cluster.advance(1)
    cluster.link(author, holder)
    cluster.step_until(lambda: holder.disk.get(KEYSPACE, KEY))
    assert pull_session(holder) is not None
    cluster.isolate(author)
    cluster.crash(author)


def started(nodes: int) -> ScriptedCluster:
    cluster = ScriptedCluster(nodes)
    cluster.write_everywhere()
    return cluster
