"""A client's request succeeds although a message is lost between two nodes that stay linked.

When two nodes dial each other at once, the second link may replace the first, with all that is in flight on it.
"""

from functools import partial

import pytest

from peernode.protocol.core.effects import Dial
from peernode.protocol.errors import RequestError
from peernode.protocol.features.events.bus import Publish
from peernode.protocol.inputs import Put, ReadFresh

from .scenarios import read, write
from .simulation import DATA, FloorSwarm


def submit(swarm, host, kind, *arguments, **options):
    outcomes = []
    swarm.handle(host, kind(outcomes.append, *arguments, **options))
    swarm.until(lambda: outcomes, 10.0, "there is no response")
    assert not isinstance(outcomes[0], RequestError), outcomes


REQUESTS = {
    "forwarded write": ("primary", lambda *on: write(*on, b"k", b"v")),
    "bounded read": ("primary", lambda *on: submit(*on, ReadFresh, DATA, b"k", 0, 4000)),
    "transaction": ("coordinated", lambda *on: write(*on, b"k", b"v")),
    "quorum read": ("coordinated", lambda *on: read(*on, b"k")),
    "acknowledged write": ("coordinated", lambda *on: submit(*on, Put, "default", b"k", b"v", acks=3)),
    "event": ("coordinated", lambda *on: submit(*on, Publish, "topic", b"")),
}


def replace_links(swarm, host):
    before = set(host.pipes)
    for other in swarm.hosts.values():
        if other is not host:
            low, high = sorted((host, other), key=lambda it: it.keys.node_id)
            swarm._connect(low, high, Dial(high.address, high.keys.node_id, 1.0))
    assert before.isdisjoint(host.pipes)


@pytest.mark.long(except_for=["forwarded write"])
@pytest.mark.parametrize("name", REQUESTS)
def test_links_are_replaced_during_a_request(name):
    """Each kind of request succeeds, at whichever step its node's links are replaced."""
    policy, request = REQUESTS[name]
    swarm = FloorSwarm(0, "v v v n", faults_s=0).form(policy)
    client = swarm.hosts["n4"]
    write(swarm, client, b"k", b"first")
    for delay_ms in range(0, 100, 10):
        swarm.advance(2.0)
        swarm.at(delay_ms / 1000, partial(replace_links, swarm, client))
        request(swarm, client)
    swarm.settle()


def test_a_write_reaches_a_restarted_primary_before_it_may_write():
    """The only voter waits for an absent member, and then becomes the primary again."""
    swarm = FloorSwarm(0, "v n n", faults_s=0).form("primary")
    primary, client, absent = swarm.hosts.values()
    write(swarm, client, b"k", b"before")
    swarm.crash(absent)
    swarm.crash(primary, power=False)
    swarm.boot(primary)
    swarm.until(lambda: primary.pipes, 2.0, "the primary does not return")
    write(swarm, client, b"k", b"after")
    swarm.settle()
