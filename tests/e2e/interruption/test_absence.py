"""The absence of a key overrules an intact row only where a purged delete explains it."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest

from peernode.client import PeernodeError

from ...soak.store_growth import tombstone_gc_prefix
from ...soak.voted_purge import cycle
from ...waiting import wait_until

KEPT = 8
PREFIX = tombstone_gc_prefix(KEPT, 1.0)


def start(daemons):
    first = daemons("a").start(prefix=PREFIX)
    others = [daemons(it).start("--seed", first.address, prefix=PREFIX) for it in "bc"]
    daemons.await_links()
    return first, *others


def purge_other_deletes(keyspace, *members):
    with members[0].connect() as node:
        for number in range(2 * KEPT):
            cycle(node, keyspace, b"passing%d" % number)
    for member in members:
        with member.connect() as node:
            wait_until(lambda: node.status()["markers"] <= KEPT, what="the purge")


@pytest.mark.sampled(0)
@pytest.mark.parametrize("policy", ["coordinated", "primary"])
def test_flipped_bit_on_one_voter_hides_no_value(daemons, policy):
    """After a purge, a bit of a key flips on one voter. The value is still read, and is not replaced as absent."""
    a, b, c = start(daemons)
    with a.connect() as node:
        node.create_keyspace(policy, policy)
        node.put("precious", "kept", keyspace=policy)
    purge_other_deletes(policy, a, b, c)
    c.terminate()
    with closing(sqlite3.connect(c.directory / "store.sqlite")) as store, store:
        flip = "UPDATE entry SET key = ? WHERE key = ?"
        assert store.execute(flip, (b"preciouS", b"precious")).rowcount == 1
    c.start(prefix=PREFIX)
    daemons.await_links()
    for member in (c, a, b):
        with member.connect() as node:
            item = node.get("precious", keyspace=policy, level="quorum")
            assert item is not None and item.value == b"kept"
            with pytest.raises(PeernodeError) as refused:
                node.put("precious", "usurper", keyspace=policy, if_absent=True)
            assert refused.value.code == "exists"
    with c.connect() as node:
        wait_until(lambda: node.get("precious", keyspace=policy), what="the repair")
