"""Real daemons purge the tombstones of keyspaces with voters and of shards, and delete idle locks."""

import pytest

from ...soak.store_growth import tombstone_gc_prefix
from ...soak.voted_purge import cycle, keys_of
from ...waiting import wait_until

KEPT = 8
PREFIX = tombstone_gc_prefix(KEPT, 1.0)
LACKS_MAJORITY = """
from peernode.protocol.queries import NodeQueries
NodeQueries.is_known_to_every_majority = lambda *_: False
"""


def start(daemons, *names):
    first = daemons(names[0]).start(prefix=PREFIX)
    others = [daemons(it).start("--seed", first.address, prefix=PREFIX) for it in names[1:]]
    daemons.await_links()
    return first, *others


def tombstones(node):
    return node.status()["markers"]


@pytest.mark.long(except_for=["coordinated"])
@pytest.mark.parametrize("policy", ["coordinated", "primary"])
def test_absent_voter_brings_nothing_back(daemons, policy):
    """Deletes are purged while a voter is away. It drops the old value, and a watch that missed it gets `resync`."""
    first, _, away = start(daemons, "a", "b", "c")
    with first.connect() as node:
        node.create_keyspace(policy, policy)
        for key in ("live", "doomed"):
            node.put(key, "v", keyspace=policy)
        with away.connect() as other, node.watch(keyspace=policy) as changes:
            wait_until(lambda: keys_of(other, policy) == {"live", "doomed"})
            token = next(iter(changes)).token
        away.kill()
        node.delete("doomed", keyspace=policy)
        for number in range(KEPT):
            cycle(node, policy, b"passing%d" % number)
        wait_until(lambda: tombstones(node) <= KEPT // 4, what="the purge")
        with node.watch(keyspace=policy, resume=token) as changes:
            assert next(iter(changes)).type == "resync"
        with away.start("--seed", first.address, prefix=PREFIX).connect() as other:
            wait_until(lambda: keys_of(other, policy) == {"live"})
            other.put("doomed", "again", keyspace=policy, if_absent=True)


def test_idle_locks_are_deleted_and_their_tokens_keep_growing(daemons):
    """Free and expired locks go. A held lock and a client's own key stay."""
    first, *_ = start(daemons, "a", "b", "c")
    with first.connect() as node:
        node.call("lock.acquire", name=b"held", ttl_ms=600_000)
        expired = node.call("lock.acquire", name=b"expired", ttl_ms=100)["fence"]
        node.put("note", '{"fence": 1, "mine": true}', keyspace="locks")
        for number in range(KEPT):
            cycle(node, "lock", b"passing%d" % number)
        wait_until(lambda: keys_of(node, "locks") == {"held", "note"} and tombstones(node) <= KEPT // 4)
        assert node.call("lock.acquire", name=b"expired")["fence"] > expired


def test_a_deleted_lock_still_shows_that_the_keyspace_is_established(daemons):
    """Only the very first lock waits for half of the members, even after a restart and with no lock left."""
    first, *_ = start(daemons, "a", "b", "c", "d")
    with first.connect() as node:
        cycle(node, "lock", b"only")
        wait_until(lambda: not keys_of(node, "locks"), what="the deletion of the lock")
    first.terminate()
    with first.start(prefix=tombstone_gc_prefix(KEPT, 1.0, LACKS_MAJORITY)).connect() as node:
        daemons.await_links()
        cycle(node, "lock", b"next")
