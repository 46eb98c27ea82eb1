"""A batch of local writes, or of a peer's entries, has the same result as the same entries one by one."""

import tracemalloc
from random import Random

import pytest
from msgspec.structs import replace

from peernode.protocol.clock import AHEAD_MAX_MS, COUNTER_BITS
from peernode.protocol.collections.layout import HEADERS
from peernode.protocol.core.rows import Entry
from peernode.protocol.keyspaces.definitions import COUNTERS_KEYSPACE
from peernode.protocol.limits import DEFERRED_HASH_BYTES_MAX, LOOKUP_KEYS_MAX
from peernode.protocol.replica.digests import ZERO_TOTALS
from peernode.protocol.replica.observers import MergeObserver
from peernode.protocol.replica.replica import DIGESTS_META_KEY
from peernode.protocol.replica.store import CorruptRow
from peernode.protocol.types import NodeId

from ..fixtures.replica import KEYSPACE, ReplicaRig

PEER = (NodeId(b"p" * 32), 1)
HEADER = next(iter(HEADERS.values()))
VALUES = (None, b"", b"one", b"two", HEADER, bytes(DEFERRED_HASH_BYTES_MAX + 1))
KEYSPACES = (KEYSPACE, KEYSPACE + 1, COUNTERS_KEYSPACE)
EXPIRIES_MS = (0, 0, 5_000, 9_000)


class ObservedRig(ReplicaRig, MergeObserver):
    """A replica that records what its observers are told."""

    def __init__(self) -> None:
        super().__init__()
        self.events: list[object] = []
        self.replica.observers.add(self)

    def on_displaced(self, old: Entry, new: Entry | None) -> None:
        self.events.append(("displaced", old, new))

    def on_replaced(self, entry: Entry, current: Entry) -> None:
        self.events.append(("replaced", entry, current))

    def on_outranked(self, entry: Entry, current: Entry) -> None:
        self.events.append(("outranked", entry, current))

    def state(self) -> tuple[object, ...]:
        replica, digests = self.replica, self.replica.digests
        # The encoded digests list the key counts in the order of hashing, so compare their values instead.
        rows = [it for rows in self.staged for it in rows if getattr(it, "name", "") != DIGESTS_META_KEY]
        totals = digests.staged, digests.key_counts, digests.repair_hashes()
        staged = replica.staging.by_full_key, replica.in_flight, replica.backlog
        return rows, *totals, *staged, self.events, replica.new_writes.take_oldest_hlc()


def write(rng: Random, keys: list[bytes], batched: ObservedRig, single: ObservedRig) -> None:
    keyspace = rng.choice(KEYSPACES)
    columns = keys, rng.choices(VALUES, k=len(keys)), rng.choices(EXPIRIES_MS, k=len(keys))
    with batched.turn() as turn, single.turn() as other:
        assert batched.replica.put_many(turn, keyspace, *columns) == [
            single.replica.put(other, (keyspace, key), *rest) for key, *rest in zip(*columns, strict=True)
        ]


def merge(rng: Random, keys: list[bytes], batched: ObservedRig, single: ObservedRig) -> None:
    """Merge earlier and later writes, some of them refreshed, lifted or covered, and last one from the future."""
    hlc = max(it.hlc for it in (batched.put(b"clock"), single.put(b"clock")))
    head, entries, keyspace = single.replica.versions.staged_head(PEER), [], KEYSPACE
    for seq, key in enumerate([*keys, b"future"], start=head):
        keyspace = rng.choice(KEYSPACES) if rng.random() < 0.05 else keyspace
        fields = rng.choice(VALUES), rng.choice(EXPIRIES_MS), rng.choice((0, 0, 0, hlc // 2, hlc + 500))
        entries.append(Entry(keyspace, key, max(1, hlc + rng.randint(-200, 200)), *PEER, seq, *fields))
    entries[-1] = replace(entries[-1], hlc=2 * AHEAD_MAX_MS << COUNTER_BITS)
    for rig, batches in ((batched, [entries]), (single, [[it] for it in entries])):
        with rig.turn() as turn:
            merged, set_aside = 0, []
            for batch in batches:
                merged += rig.replica.merge(turn, PEER, batch)
                set_aside += rig.replica.set_aside
            rig.replica.versions.advance(turn, PEER, entries[-1].seq)
            rig.events.append((merged, set_aside, set(turn.effects)))


def drop(rng: Random, keys: list[bytes], *rigs: ObservedRig) -> None:
    for rig in rigs:
        with rig.turn() as turn:
            for entry in filter(None, (rig.replica.newest((KEYSPACE, key)) for key in keys[:5])):
                rig.replica.drop(turn, entry)


@pytest.mark.parametrize("seed", range(6))
def test_a_batch_equals_its_entries_one_by_one(seed: int) -> None:
    """Both stage the same rows and tell observers the same, with repeated keys, TTLs, deletes and failed commits."""
    rng, batched, single = Random(seed), ObservedRig(), ObservedRig()
    for _ in range(40):
        keys = [b"%d" % rng.randrange(60) for _ in range(rng.choice((0, 1, 2, 20, 2 * LOOKUP_KEYS_MAX + 1)))]
        rng.choice((write, write, merge, merge, drop))(rng, keys, batched, single)
        assert batched.state() == single.state()
        if end := rng.choice((None, None, ReplicaRig.commit, ReplicaRig.commit, ReplicaRig.fail)):
            assert end(batched) == end(single)
    batched.commit()
    batched.replica.digests.restart_scrub()
    discrepancy = batched.replica.digests.scrub_step(batched.disk, (), ())
    assert (discrepancy, batched.replica.has_staged) == (ZERO_TOTALS, False)


def test_overwriting_a_header_displaces_it() -> None:
    """Observers learn of a value that replaces a collection, but are spared an ordinary overwrite."""
    rig = ObservedRig()
    with rig.turn() as turn:
        header, value, _ = rig.replica.put_many(turn, KEYSPACE, [b"k"] * 3, [HEADER, b"1", b"2"], [0] * 3)
    assert rig.events == [("displaced", header, value)]


def test_a_corrupt_row_does_not_hide_the_others_of_a_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the corrupt key counts as absent."""
    rig = ReplicaRig()
    intact = rig.put(b"intact")
    rig.commit()

    def get(keyspace: int, key: bytes) -> Entry:
        if key != intact.key:
            raise CorruptRow
        return intact

    monkeypatch.setattr(rig.disk, "get", get)
    assert [*rig.replica.newest_many(KEYSPACE, [b"corrupt", b"intact"])] == [None, intact]


def test_a_batch_does_not_hold_all_the_values_that_it_replaces(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a small request that deletes many large values could exhaust memory."""
    rig, size, count = ReplicaRig(), 20_000, 10 * LOOKUP_KEYS_MAX
    monkeypatch.setattr(rig.disk, "get", lambda *full_key: Entry(*full_key, 1, *PEER, 1, bytes(size)))
    tracemalloc.start()
    try:
        with rig.turn() as turn:
            rig.replica.put_many(
                turn, KEYSPACE, [b"%d" % it for it in range(count)], [None] * count, [0] * count
            )
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 3 * LOOKUP_KEYS_MAX * size
