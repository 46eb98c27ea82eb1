"""Simulate very many nodes that join a cluster of three, write and leave in turn: `python -m tests.sim.churn`.

Afterwards a new node must receive all their writes. Its own write must reach every member, and so must the first
write of an old member.
"""

import argparse
import time

from peernode.protocol.inputs import Put
from peernode.protocol.outcomes import Written

from .simulation import ChurnCluster


def play(writers: int) -> int:
    """Run the churn scenario and return the length of the longest session token (version vector).

    Raises AssertionError if the nodes do not converge or close a link.
    """
    cluster = ChurnCluster()
    rigs = [cluster.start("a"), cluster.start("b"), cluster.start("c")]
    for number in range(writers):
        cluster.visit(rigs[number % 2])
        cluster.advance(0.05)
    cluster.advance(10.0)
    last = cluster.start("last")
    for rig in (last, rigs[2]):
        key = rig.name.encode()
        assert isinstance(
            cluster.request(rig, lambda ref, key=key: Put(ref, "default", key, b"", acks=3)), Written
        )
        assert all(cluster.has(other, key) for other in cluster.rigs.values())
    cluster.advance(10.0)
    assert {
        (rig.node.queries.root_store.content.keys, rig.node.queries.root_store.content.content_digest)
        for rig in cluster.rigs.values()
    } == {(writers + 2, last.node.queries.root_store.content.content_digest)}
    assert cluster.close_reasons == []
    return max(len(rig.node.queries.root_store.token_heads) for rig in cluster.rigs.values())


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m tests.sim.churn", description=__doc__)
    parser.add_argument("--writers", type=int, default=20_000)
    count = parser.parse_args().writers
    heads = play(count)
    print(
        f"{count} writers: all hold the same; a token has {heads} heads ({time.process_time():.0f} s of CPU)"
    )
