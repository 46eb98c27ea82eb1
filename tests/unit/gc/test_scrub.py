"""Checks a node's incrementally maintained digests against a recount of its disk.

For a longer run, pass `--scrub-writes 100000`.
"""

from itertools import count
from random import Random

import pytest

from peernode.protocol.clock import COUNTER_BITS
from peernode.protocol.core.effects import StoreAltered
from peernode.protocol.inputs import Delete, Increment, Put, Touch
from peernode.protocol.keyspaces.definitions import define
from peernode.protocol.replica import digests
from peernode.protocol.replica.digests import StoreDigests, is_internal
from peernode.protocol.replica.entry import DIGEST_MODULUS, WireEntry
from peernode.protocol.replica.messages import Batch

from ..fixtures.node import Peer, Rig, effects_of
from ..fixtures.replica import item_hash

WRITES_PER_ROUND = 25


def write(rig: Rig, peer: Peer, rng: Random, first: int) -> None:
    """Apply `WRITES_PER_ROUND` random local writes and the same number from `peer`."""
    keys = [b"%d" % key for key in rng.sample(range(400), WRITES_PER_ROUND)]
    for key in keys:
        ttl_ms = rng.randrange(1, 3000)
        puts = [Put(None, "default", key, b"%d" % ttl_ms, it) for it in (None, ttl_ms)]
        others = (
            Delete(None, "default", key),
            Touch(None, "default", key, ttl_ms),
            Increment(None, "default", key),
        )
        rig.handle(rng.choice((*puts, *others)))
    now_ms, keyspace = rig.now.wall_ms, define("default").id
    rows = [
        WireEntry(seq, keyspace, key, now_ms + rng.randrange(-500, 50) << COUNTER_BITS, *value)
        for seq, key in enumerate(keys, first)
        for value in [rng.choice(((None,), (b"",), (b"7",), (b"v", now_ms + rng.randrange(3000))))]
    ]
    rig.receive(peer, peer.envelope(Batch(1, first, first + WRITES_PER_ROUND - 1, rows)))


def test_incremental_digests_counts_and_buckets_match_a_recount(
    request: pytest.FixtureRequest, monkeypatch
) -> None:
    """The digests stay correct while keys expire, tombstones are purged and, in the second half, a scrub runs."""
    monkeypatch.setattr(digests, "SCRUB_ROWS_MAX", 100)
    rig, peer, rng = Rig(tombstones_kept=20, tombstone_age_s=2).start(), Peer("b"), Random(1)
    rig.join(peer)
    rig.finish_first_sync(peer)
    rounds, firsts = (
        request.config.getoption("--scrub-writes") // (2 * WRITES_PER_ROUND),
        count(1, WRITES_PER_ROUND),
    )
    replica = rig.node.components.replica
    for number in range(rounds):
        rig.sample_clock(peer)
        write(rig, peer, rng, next(firsts))
        if number == rounds // 2:
            replica.digests.restart_scrub()
        assert not effects_of(rig.wait(0.1), StoreAltered)

    incremental, recounted = replica.digests, StoreDigests(None, replica.horizons.gc_keyspaces)
    recounted.swept_ms, recounted.as_of_ms = incremental.swept_ms, incremental.as_of_ms
    rig.commit()
    while recounted.scrub_step(rig.disk, (), ()) is None:
        pass
    live = [
        it for it in rig.disk.entries.values() if it.is_live_at(incremental.swept_ms) and not is_internal(it)
    ]
    assert (incremental.durable.content_digest, incremental.durable.keys) == (
        sum(map(item_hash, live)) % DIGEST_MODULUS,
        len(live),
    )
    assert (incremental.durable, +incremental.key_counts, incremental.scrub.bucket_hashes()) == (
        recounted.durable,
        +recounted.key_counts,
        recounted.scrub.bucket_hashes(),
    )
    assert (replica.versions.vector[peer.node_id, 1], bool(replica.versions.purged_seqs())) == (
        rounds * WRITES_PER_ROUND,
        True,
    ), "it proved nothing"
