"""An older write replaces no corrupt row, and no manifest erases the intact copy (replica/damaged_rows.py)."""

from functools import partial

import pytest

from peernode.protocol.antientropy.reconcile import Reconciler
from peernode.protocol.antientropy.sender import SyncSender
from peernode.protocol.errors import RequestError
from peernode.protocol.features.claims.overrides import AcknowledgeDamage
from peernode.protocol.keyspaces.definitions import COUNTERS_KEYSPACE
from peernode.protocol.replica.damaged_rows import DamagedRows
from peernode.protocol.replica.snapshot_scan import SnapshotScan

from ..leaves.corrupt_disk import corrupt
from ..mutation import caught_by, mutants_of, noop, scripts_of, wrap
from ..shards.damaged_disk import damage
from .checks import require
from .hosts import Host
from .scripted import KEY, KEYSPACE, ScriptedCluster
from .stranded_writes import started

FULL_KEY = KEYSPACE, KEY
REPAIR_S = 40.0


def read(cluster: ScriptedCluster, host: Host) -> bytes | None:
    """Return the value of `KEY` on a node, or b"error" if the read fails."""
    entry = host.node.queries.root_store.get("default", KEY, cluster.instant(host))
    return b"error" if isinstance(entry, RequestError) else entry and entry.value


def with_two_writes(*, is_traceable: bool = True, is_damaged_newer: bool = True) -> ScriptedCluster:
    """Return three isolated nodes: one with a write, one whose row of it is corrupt, and one with another write."""
    cluster = started(3)
    intact, damaged, writer = cluster.nodes
    cluster.isolate(writer)
    for host in (writer, intact) if is_damaged_newer else (intact, writer):
        cluster.put(host, value=b"old" if (host is writer) == is_damaged_newer else b"new", ttl_ms=None)
        cluster.advance(1)
    cluster.fill(intact, 1)
    cluster.advance(1)
    cluster.lose_batches(writer)  # gossip would replay an intact copy
    cluster.isolate(intact)
    for host in cluster.nodes:
        cluster.checks.altered(host, FULL_KEY)
    if is_traceable:
        corrupt(damaged.disk, FULL_KEY)
    else:
        damage(damaged.disk, FULL_KEY, is_traceable=False)
    return cluster


def require_repair(cluster: ScriptedCluster) -> None:
    cluster.heal()
    cluster.advance(REPAIR_S)
    values = {read(cluster, host) for host in cluster.nodes}
    require(values == {b"new"}, f"erased: the nodes read {values}")
    assert not any(host.node.components.replica.damaged.parked for host in cluster.nodes)


def older_write_meets_a_corrupt_row(*, restarts: bool = False) -> None:
    """The read keeps failing, the writer's later writes are covered, and the absent node misses a purge."""
    cluster = with_two_writes()
    _, damaged, writer = cluster.nodes
    cluster.link(damaged, writer)
    cluster.fill(writer, 1)
    cluster.advance(10)
    origin = writer.node.components.replica.origin
    heads = {host.node.components.replica.versions.vector[origin] for host in (damaged, writer)}
    require(len(heads) == 1, "stalled: the writer's head does not advance")
    if restarts:
        cluster.crash(damaged)
        cluster.boot(damaged)
        cluster.advance(10)
    require(read(cluster, damaged) == b"error", "replaced: a read goes back in time")
    cluster.delete_and_purge(damaged)
    require_repair(cluster)


def newer_write_cannot_prove_it(*, is_held_elsewhere: bool = False) -> None:
    """The parked write is the last one. Its author is lost, and only the damaged node can pass it on."""
    cluster = with_two_writes(is_damaged_newer=False)
    intact, damaged, writer = cluster.nodes
    cluster.link(damaged, writer)
    cluster.advance(10)
    parked = damaged.node.components.replica.damaged.parked[FULL_KEY]
    cluster.isolate(damaged)
    if is_held_elsewhere:
        cluster.link(intact, writer)
        cluster.advance(10)
    cluster.crash(writer)
    cluster.delete_and_purge(damaged)
    cluster.link(intact, damaged)
    for _ in range(100):
        cluster.advance(REPAIR_S / 100)
        is_covered = intact.node.components.replica.is_durable(parked)
        require(not is_covered or read(cluster, intact) != b"old", "erased: a sync omits the parked write")
        require(read(cluster, intact) is not None, "erased: a manifest omits the parked write")
        require(read(cluster, damaged) != b"old", "replaced: the repair hides the parked write")
    values = {read(cluster, host) for host in (intact, damaged)}
    require(values == {b"new"}, f"erased: the nodes read {values}")


def row_has_lost_its_writer(*, is_spread: bool) -> None:
    """Nothing shows which write the row held. The absent node gets a manifest from the damaged node or its peer."""
    cluster = with_two_writes(is_traceable=False)
    intact, damaged, writer = cluster.nodes
    assert read(cluster, damaged) == b"error"
    source = writer if is_spread else damaged
    if is_spread:
        cluster.link(damaged, writer)
        cluster.advance(10)
    cluster.delete_and_purge(source)
    cluster.link(intact, source)
    cluster.advance(10)
    require(read(cluster, intact) == b"new", "erased: a manifest removes the intact copy")
    require_repair(cluster)


def test_a_later_write_replaces_a_corrupt_row_at_once():
    """Writing the key again on another node needs no repair, and discards the parked write."""
    cluster = with_two_writes()
    _, damaged, writer = cluster.nodes
    cluster.link(damaged, writer)
    cluster.advance(10)
    cluster.put(writer, value=b"again")
    cluster.advance(1)
    assert (read(cluster, damaged), damaged.disk.records("parked")) == (b"again", {})


def with_missed_write(*other_keys: bytes) -> ScriptedCluster:
    """Return three nodes: an isolated one with a write, one whose row of it is corrupt, and one that has missed it.

    All nodes have the `other_keys`, whose rows are corrupt on the second node too.
    """
    cluster = started(3)
    intact, damaged, behind = cluster.nodes
    for key in (KEY, *other_keys):
        cluster.put(damaged, key, b"old", ttl_ms=None)
    cluster.advance(1)
    cluster.isolate(behind)
    cluster.put(damaged, value=b"new", ttl_ms=None)
    cluster.fill(damaged, 1)
    cluster.advance(1)
    cluster.lose_batches(behind)  # gossip would replay an intact copy
    cluster.isolate(intact)
    for key in (KEY, *other_keys):
        for host in cluster.nodes:
            cluster.checks.altered(host, (KEYSPACE, key))
        corrupt(damaged.disk, (KEYSPACE, key))
    damaged.node.on_damage()
    cluster.link(damaged, behind)
    cluster.advance(15)
    return cluster


@pytest.mark.parametrize("remedy", ["repair", "write", "acknowledge"])
def test_an_entry_older_than_a_lost_write_is_not_served(remedy):
    """Reads, listings and TTL refreshes fail until the remedy, even after a restart without peers."""
    cluster = with_missed_write()
    behind = cluster.nodes[2]
    cluster.isolate(behind)
    cluster.crash(behind)
    cluster.boot(behind)
    cluster.advance(10)
    cluster.touch(behind)
    cluster.advance(1)
    page = behind.node.components.key_reader.scan("default", KEY, None, 10, 0)
    assert (read(cluster, behind), page.items, page.corrupt) == (b"error", [], [KEY])
    assert not behind.disk.get(*FULL_KEY).expires_ms

    if remedy == "repair":
        require_repair(cluster)
    elif remedy == "write":
        cluster.put(behind, value=b"again")
    else:
        cluster.handle(behind, AcknowledgeDamage(lambda _: None))
    cluster.advance(5)
    assert read(cluster, behind) == {"repair": b"new", "write": b"again", "acknowledge": b"old"}[remedy]
    assert not behind.node.components.replica.lost_keys.keys


def test_a_counter_with_a_corrupt_or_lost_row_has_no_sum():
    """Neither a read nor a watcher sums the other rows, until the counter is set."""
    cluster = started(2)
    damaged, behind = cluster.nodes
    cluster.increment(behind, 1)
    cluster.advance(1)
    cluster.isolate(behind)
    cluster.increment(damaged, 50)
    cluster.fill(damaged, 1)
    cluster.advance(1)
    cluster.lose_batches(behind)  # gossip would replay an intact copy
    (row,) = (it for it in damaged.disk.scan(COUNTERS_KEYSPACE, b"", None) if it.value.startswith(b"50"))
    for host in cluster.nodes:
        cluster.checks.altered(host, (COUNTERS_KEYSPACE, row.key))
    corrupt(damaged.disk, (COUNTERS_KEYSPACE, row.key))
    damaged.node.on_damage()
    cluster.link(damaged, behind)
    cluster.advance(15)

    for host in cluster.nodes:
        watcher = host.node.queries.root_store.watcher(KEYSPACE, KEY, None, list_existing=False)
        cluster.touch(behind)
        cluster.advance(1)
        assert read(cluster, host) == b"error"
        assert [(kind, entry.value, entry.is_corrupt) for kind, entry in watcher.peek().changes] == [
            ("put", None, True)
        ]
    assert behind.node.components.key_reader.scan("default", KEY, None, 10, 0).corrupt == [KEY]

    cluster.put(behind, value=b"7")
    cluster.advance(1)
    assert read(cluster, behind) == b"7"


def test_an_entry_as_new_as_a_corrupt_row_is_served():
    """The sender names all its corrupt keys, but only the one whose write the receiver lacks is lost."""
    cluster = with_missed_write(b"shared")
    behind = cluster.nodes[2]
    assert behind.node.components.replica.lost_keys.keys == {FULL_KEY}
    assert cluster.value(behind, b"shared") == b"old"


def test_a_row_that_no_peer_can_repair_delays_no_other_repair():
    """The version vectors of the two nodes stay apart, so they never compare their digests."""
    cluster = with_missed_write(b"shared")
    damaged = cluster.nodes[1]
    assert damaged.disk.corrupt_keys == {FULL_KEY}
    assert (cluster.value(damaged, b"shared"), read(cluster, damaged)) == (b"old", b"error")


def test_a_row_is_repaired_from_a_peer_with_a_row_that_cannot_be_repaired():
    """The node that is behind has a corrupt row too."""
    cluster = with_missed_write()
    _, damaged, behind = cluster.nodes
    cluster.put(behind, b"shared", b"intact", ttl_ms=None)
    cluster.advance(1)
    cluster.checks.altered(behind, (KEYSPACE, b"shared"))
    corrupt(behind.disk, (KEYSPACE, b"shared"))
    behind.node.on_damage()
    cluster.advance(15)
    assert not behind.disk.unreadable
    assert (cluster.value(behind, b"shared"), read(cluster, damaged)) == (b"intact", b"error")


@caught_by(older_write_meets_a_corrupt_row, "replaced")
@caught_by(partial(older_write_meets_a_corrupt_row, restarts=True), "replaced")
def corrupt_row_counts_as_absent(patch):
    """Any write replaces a corrupt row."""
    patch.setattr(DamagedRows, "try_park", noop)


@caught_by(newer_write_cannot_prove_it, "erased")
def parked_write_is_not_sent(patch):
    """A sync session covers a parked write, but leaves it out."""
    patch.setattr(SnapshotScan, "add_parked", noop)


@caught_by(partial(newer_write_cannot_prove_it, is_held_elsewhere=True), "erased")
def parked_write_is_not_listed(patch):
    """A manifest omits a parked write."""

    def unparked(original, self):
        parked = self._replica.damaged.parked
        return (it for it in original(self) if (it.keyspace, it.key) not in parked)

    wrap(patch, SyncSender, "_entries_in_flux", unparked)
    patch.setattr(SyncSender, "_lost_keys", lambda *_: ())  # a redundant safeguard


@caught_by(partial(row_has_lost_its_writer, is_spread=False), "erased")
@caught_by(partial(row_has_lost_its_writer, is_spread=True), "erased")
def manifest_of_a_damaged_store_is_trusted(patch):
    """An entry is removed although the sender names its key as lost, or lists an older write of it."""
    patch.setattr(Reconciler, "_is_lost_at_sender", noop)


MUTANTS = mutants_of(__name__)


@pytest.mark.parametrize("script", scripts_of(MUTANTS))
def test_schedule_passes(script):
    """Each schedule that catches a mutant passes without it."""
    script()


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant violates the invariant that is meant to catch it."""
    mutant.assert_caught()
