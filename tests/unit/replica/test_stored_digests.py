"""Tests that a replica knows its digests after a start, and that the scrub still verifies them."""

from random import Random

import pytest

from peernode.protocol.core.effects import StoreAltered
from peernode.protocol.core.rows import MetaRow
from peernode.protocol.gc import digest_scrub
from peernode.protocol.keyspaces.definitions import SYSTEM_KEYSPACE
from peernode.protocol.limits import KEYSPACES_MAX, ROW_BUCKETS, ROW_GROUPS, SCRUB_PAUSE_S
from peernode.protocol.replica import digests
from peernode.protocol.replica.digests import KEY_COUNTS_META_KEY, bucket_of, require_recount
from peernode.protocol.replica.gc_horizon import gc_flag_key
from peernode.protocol.replica.replica import DIGESTS_META_KEY
from peernode.protocol.types import Instant

from ...sim.cluster.stored_digests import check_stored_digests
from ..fixtures.replica import KEYSPACE, ReplicaRig

KEYS = 20


@pytest.fixture
def rig(monkeypatch: pytest.MonkeyPatch) -> ReplicaRig:
    """A replica with enough keys that a scrub takes several steps."""
    monkeypatch.setattr(digests, "SCRUB_ROWS_MAX", 3)
    rig = ReplicaRig()
    for key in range(KEYS):
        rig.put(b"%d" % key)
    rig.put(b"deleted", None)
    rig.commit()
    return rig


def restart(rig: ReplicaRig) -> ReplicaRig:
    return ReplicaRig(disk=rig.disk.copy())


def scrub(rig: ReplicaRig, step_s: float = 0.0) -> list[StoreAltered]:
    """Offer the scrub enough steps to complete, `step_s` apart. Return its findings."""
    effects = []
    for step in range(KEYS):
        with rig.turn(Instant(step * step_s, 1)) as turn:
            rig.scrubber.scrub_step(turn)
        effects += turn.effects
    rig.commit()
    return [it for it in effects if isinstance(it, StoreAltered)]


def test_digests_are_known_before_the_scrub_completes(rig: ReplicaRig) -> None:
    """A restarted replica has its totals and key counts at once."""
    loaded = restart(rig).replica.digests
    assert (loaded.scrub.is_complete, loaded.has_row_digest) == (False, True)
    assert (loaded.durable, loaded.key_counts) == (rig.recount(), {(KEYSPACE, False): KEYS})


def test_stored_digests_survive_failures_and_restarts(rig: ReplicaRig, monkeypatch) -> None:
    """The stored values equal a recount after any mix of writes, failed commits, scrub steps and restarts."""
    monkeypatch.setattr(digests, "CHANGED_KEY_COUNTS_MAX", 2)
    rng = Random(1)
    for time_ms in range(1, 300):
        value, expires_ms = rng.choice(((None, 0), (b"v", 0), (b"v", time_ms + 9)))
        with rig.turn() as turn:
            rig.replica.put(turn, (rng.randrange(100, 106), rng.choice((b"a", b"b"))), value, expires_ms)
            rig.scrubber.scrub_step(turn)
        rig.scrubber.sweep(time_ms)
        rng.choices((rig.commit, rig.fail, lambda: None), (4, 1, 4))[0]()
        if rng.random() < 0.05:
            rig = ReplicaRig(disk=rig.disk)
        assert rig.replica.digests.has_row_digest
        check_stored_digests("the replica", rig.disk)
    assert rig.disk.get_meta(KEY_COUNTS_META_KEY)


def test_a_commit_does_not_grow_with_the_number_of_keyspaces(rig: ReplicaRig) -> None:
    """A write stores the count of its own keyspace only."""
    with rig.turn() as turn:
        for keyspace in range(100, 100 + KEYSPACES_MAX):
            rig.replica.put(turn, (keyspace, b"k"), b"", 0)
    rig.put(b"new")
    assert sum(len(it.value) for it in rig.staged[-1] if isinstance(it, MetaRow)) < 250


@pytest.mark.parametrize(("key", "findings"), [(b"9", [StoreAltered(-1)]), (b"deleted", [])])
def test_scrub_corrects_the_stored_digests(rig: ReplicaRig, key: bytes, findings: list[StoreAltered]) -> None:
    """A lost key or tombstone changes the digests that peers compare, also for the next run."""
    rig.disk.lose((KEYSPACE, key))
    rig = restart(rig)
    assert scrub(rig) == findings
    assert restart(rig).replica.digests.durable == rig.recount()


@pytest.mark.parametrize("cause", ["migration", "tombstone GC"])
def test_unknown_row_digest_is_computed_once(rig: ReplicaRig, cause: str) -> None:
    """The scrub stores a row digest that was missing or outdated, without waiting for a write."""
    with rig.turn() as turn:
        if cause == "migration":
            turn.stage(MetaRow(DIGESTS_META_KEY, require_recount(rig.replica.digests.encode())))
        else:
            rig.replica.put(turn, (SYSTEM_KEYSPACE, gc_flag_key(KEYSPACE)), b"", 0)
    rig.commit()
    rig = restart(rig)
    assert not rig.replica.digests.has_row_digest
    assert (scrub(rig), restart(rig).replica.digests.has_row_digest) == ([], True)
    check_stored_digests("the replica", rig.disk)


def test_a_large_store_is_scrubbed_slowly_unless_hurried(rig: ReplicaRig, monkeypatch) -> None:
    """The scrub of a large store pauses between its steps, until there is a sign of damage."""
    monkeypatch.setattr(digest_scrub, "SCRUB_FULL_PACE_ENTRIES_MAX", KEYS)
    rig.disk.lose((KEYSPACE, b"9"))
    slow, hurried = restart(rig), restart(rig)
    hurried.replica.digests.hurry_scrub()
    assert scrub(slow) == []
    assert scrub(slow, SCRUB_PAUSE_S) == scrub(hurried) == [StoreAltered(-1)]


def test_a_repair_compares_groups_while_either_scrub_runs(rig: ReplicaRig) -> None:
    """Replicas that differ in one key find the group of its bucket, whichever of them lacks its buckets."""
    loaded = restart(rig).replica.digests
    rig.put(b"new")
    scrubbed, group = rig.replica.digests, set(range(bucket_of(b"new") % ROW_GROUPS, ROW_BUCKETS, ROW_GROUPS))
    assert loaded.differing_buckets(scrubbed.repair_hashes()) == group
    assert scrubbed.differing_buckets(loaded.repair_hashes()) == group
