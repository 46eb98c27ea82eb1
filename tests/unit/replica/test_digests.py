"""Tests that the incrementally maintained content digest and live key count always match the disk."""

import tracemalloc
from types import SimpleNamespace

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from peernode.protocol.core.rows import Entry
from peernode.protocol.gc.digest_scrub import CLOCK_NOISE_MS
from peernode.protocol.limits import DEFERRED_HASH_BYTES_MAX, SCRUB_BYTES_MAX
from peernode.protocol.replica import digests
from peernode.protocol.replica.digests import StoreDigests

from ..fixtures.histories import histories
from ..fixtures.replica import ME, ReplicaRig, totals_of

keys = st.sampled_from([b"a", b"b", b"c"])
steps = st.lists(
    st.one_of(
        st.tuples(st.just("put"), keys, st.integers(1, 9)),
        st.tuples(st.just("put"), keys, st.just(0)),
        st.tuples(st.just("delete"), keys, st.just(0)),
        st.tuples(st.just("sweep"), st.just(b""), st.integers(0, 10)),
        st.tuples(st.sampled_from(["commit", "fail", "restart"]), st.just(b""), st.just(0)),
    ),
    max_size=25,
)


PUT = [("put", b"a", 3), ("commit", b"", 0)]


@given(steps)
@example([("sweep", b"", 1), *PUT, ("sweep", b"", 5)])
@example([*PUT, ("sweep", b"", 5), ("sweep", b"", 1), ("sweep", b"", 5)])
def test_digests_match_the_disk(plan: list[tuple[str, bytes, int]]) -> None:
    """The digests stay correct through any mix of writes, expiry, clock corrections, failures and restarts."""
    rig = ReplicaRig()
    for step, key, number in [*plan, ("commit", b"", 0)]:
        match step:
            case "put" | "delete":
                rig.put(key, b"v" if step == "put" else None, expires_ms=number * CLOCK_NOISE_MS)
            case "sweep":
                rig.scrubber.sweep(number * CLOCK_NOISE_MS)
            case "commit":
                rig.commit()
            case "fail":
                rig.fail()
            case "restart":
                rig = ReplicaRig(ME, rig.disk)
        if not rig.staged:
            assert rig.replica.digests.durable == rig.replica.digests.staged == rig.recount()


@given(histories())
def test_stored_digests_match_stored_rows(history: list) -> None:  # type: ignore[type-arg]
    """The digests stored with a commit describe the store after that commit."""
    rig = ReplicaRig()
    rig.merge(history)
    rig.commit()
    stored = StoreDigests(rig.disk.get_meta("tally")).durable
    assert (stored.keys, stored.content_digest) == (rig.recount().keys, rig.recount().content_digest)


def test_expired_entry_is_not_counted() -> None:
    """An entry leaves the content digest and key count with the first sweep at or after its expiry."""
    rig = ReplicaRig()
    permanent, expiring = rig.put(b"kept"), rig.put(b"dated", expires_ms=5)
    rig.commit()
    both = totals_of(permanent) + totals_of(expiring)
    rig.scrubber.sweep(4)
    assert rig.replica.digests.durable == both
    rig.scrubber.sweep(5)
    assert rig.replica.digests.durable == totals_of(permanent) + totals_of(expiring, is_live=False)


def test_mass_expiry_is_swept_incrementally(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each sweep handles a limited number of expired keys, in whole milliseconds, until none remain."""
    monkeypatch.setattr(digests, "SWEPT_MAX", 4)
    rig = ReplicaRig()
    for number in range(9):
        rig.put(b"%d" % number, expires_ms=1 + number // 3)
    rig.commit()
    left = []
    for _ in range(3):
        rig.scrubber.sweep(9)
        assert rig.replica.digests.durable == rig.recount()
        left.append(rig.replica.digests.durable.keys)
    assert left == [3, 0, 0]


def test_expiring_large_values_uses_bounded_memory() -> None:
    """Large values that expire together, as after a bulk write with a TTL, are not all loaded at once."""
    expiring = (Entry(1, b"%d" % it, 1, ME[0], 1, it, bytes(1 << 19), 5) for it in range(60))
    store, store_digests = (
        SimpleNamespace(expiring=lambda *_: expiring, next_expiry=lambda _: None),
        StoreDigests(None),
    )
    tracemalloc.start()
    try:
        store_digests.expire(store, 5)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert (store_digests.expired_count, peak < 3 * SCRUB_BYTES_MAX) == (60, True)


def test_a_turn_does_not_hold_the_large_values_that_it_replaces() -> None:
    """A replaced large value is released at once. Otherwise many small requests could exhaust memory."""
    rig = ReplicaRig()
    large = rig.put(b"k", bytes(DEFERRED_HASH_BYTES_MAX + 1))
    rig.commit()
    with rig.turn() as turn:
        rig.replica.put(turn, (large.keyspace, large.key), None, 0)
        assert rig.replica.digests.removed == []
    rig.commit()
    assert rig.replica.digests.durable == rig.recount()
