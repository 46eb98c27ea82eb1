"""A sync that is slow or breaks off shows clients no false conflict, and its mark ends (half_syncs.py)."""

from functools import partial
from types import SimpleNamespace

import pytest

from peernode.protocol.antientropy.half_syncs import HalfSyncs
from peernode.protocol.antientropy.push import EntryPusher
from peernode.protocol.antientropy.snapshot.transfer import SnapshotReceiver
from peernode.protocol.antientropy.write_readiness import Readiness
from peernode.protocol.core.completeness import Completeness
from peernode.protocol.inputs import Put, SkipFirstSync
from peernode.protocol.keyspaces.definitions import SIBLINGS_KEYSPACE
from peernode.protocol.kv.conflicts import withheld
from peernode.protocol.kv.conflicts.withheld import WithheldVersions
from peernode.protocol.lifecycle.drain import Leave
from peernode.protocol.replica.entry import to_rows
from peernode.protocol.replica.messages import Batch
from peernode.protocol.replica.replica import Replica

from ..mutation import after_init, caught_by, despite, mutants_of, noop, planted, scripts_of, wrap
from ..snapshots.simulation import SnapshotSwarm
from .checks import require
from .hosts import Host
from .scripted import pull_session
from .sibling_purge_runs import NAME, values_of
from .sibling_scripts import KEY, Script
from .tombstone_runs import ignore
from .workloads.sibling_watch import WatchClient

BACKLOG = 100
GIVE_UP_S = 15.0


class Catchup(Script):
    """`away` has a value of `KEY`, and is cut off. Its clients get, list and watch the key."""

    def __init__(self, *, is_deleted: bool = True, **changes: int) -> None:
        super().__init__(**changes)
        self.source, self.away, self.other = self.nodes
        self._watch = WatchClient()
        self.write(self.source)
        self.old = self.shown()
        self.isolate(self.away)
        if is_deleted:
            self.remove(self.source)
            self.await_purge(self.source)

    def shown(self) -> frozenset[bytes]:
        store, now = self.away.node.queries.root_store, self.instant(self.away)
        values = values_of(self.clients.read(self.away, KEY))
        self._watch.read(self.away, self.clients.keyspace)
        (listed,) = store.scan(NAME, b"", None, 10, now).items
        require(
            values_of(listed) == values_of(self._watch.known[KEY]) == values, "watch: it differs from a read"
        )
        conflicts = store.scan_unresolved(store.resolve(NAME), b"", None, 10, now).items
        assert bool(conflicts) == (len(values) > 1)
        return values

    def require_old(self) -> None:
        require(self.shown() == self.old, f"conflict: clients see {sorted(self.shown())}")

    def is_half_synced(self, host: Host) -> bool:
        return host.node.queries.is_half_synced(self.clients.keyspace)

    def versions_on(self, host: Host) -> int:
        return sum(it.keyspace == SIBLINGS_KEYSPACE and bool(it.value) for it in self.clients.rows(host, KEY))

    def break_off(self) -> frozenset[bytes]:
        """Write the key again, and end the catch-up of `away` once it has stored that. Return the new value."""
        self.write(self.source)
        self.fill(self.source, BACKLOG)
        self.advance(1)
        before = self.versions_on(self.away)
        self.link(self.source, self.away)
        self.step_until(lambda: self.versions_on(self.away) > before)
        assert pull_session(self.away) is not None
        self.isolate(self.away)
        self.advance(0.5)
        return values_of(self.clients.read(self.source, KEY))


def broken_catch_up() -> None:
    """The node restarts and stays alone for long, and another peer then supplies the cut."""
    cluster = Catchup()
    new = cluster.break_off()
    cluster.require_old()
    cluster.crash(cluster.source)
    cluster.crash(cluster.away)
    cluster.boot(cluster.away)
    cluster.advance(GIVE_UP_S)
    cluster.require_old()
    require(cluster.is_half_synced(cluster.away), "mark: it has ended too early")
    assert "peernode sync skip" in str(cluster.away.node.queries.claims.own_problems())
    cluster.heal()
    assert (cluster.shown(), cluster.is_half_synced(cluster.away)) == (new, False)


def written_during_the_catch_up() -> None:
    """The new value is gossiped while the node waits for the manifest."""
    cluster = Catchup()
    cluster.fill(cluster.source, BACKLOG)
    cluster.advance(1)
    cluster.link(cluster.source, cluster.away)
    cluster.step_until(lambda: cluster.is_half_synced(cluster.away))
    cluster.clients.put(cluster.source, KEY)
    while cluster.is_half_synced(cluster.away):
        require(len(cluster.shown()) == 1, "conflict: the gossiped version is a sibling of the deleted one")
        cluster.advance(0.01)
    cluster.finish()


def gossiped_before_the_first_chunk() -> None:
    """The new value is gossiped on a new link, while the node is too busy to pull."""
    cluster = Catchup()
    for host in (cluster.source, cluster.other):  # gossip would repeat the delete
        cluster.crash(host)
        cluster.boot(host)
    cluster.advance(5)
    cluster.hold_pulls(cluster.away, 40)
    cluster.link(cluster.source, cluster.away)
    cluster.step_until(lambda: cluster.away.node.components.sync_receiver.replica_peer_count)
    cluster.advance(0.5)
    cluster.write(cluster.source)
    cluster.require_old()
    cluster.advance(40)
    cluster.finish()


def too_many_to_list(schedule=broken_catch_up) -> None:
    """The list of withheld versions is full."""

    def lower_limits(patch):
        patch.setattr(withheld, "WITHHELD_VERSIONS_MAX", 0)
        patch.setattr(withheld, "WITHHELD_REPORTED_MAX", 1)

    with planted(lower_limits):
        schedule()


def too_many_to_list_and_skipped() -> None:
    too_many_to_list(operator_skips)


def too_many_to_list_and_passed_on() -> None:
    too_many_to_list(passed_on_to_a_second_absent_node)


def passed_on_to_a_second_absent_node() -> None:
    """The neighbor of the half synced node has missed the delete too, and fetches the new version from it."""
    cluster = Catchup(is_deleted=False)
    source, away, neighbor = cluster.nodes
    cluster.isolate(neighbor)
    cluster.remove(source)
    cluster.await_purge(source)
    cluster.break_off()
    cluster.link(away, neighbor)
    cluster.until(lambda: cluster.versions_on(neighbor) == 2, 30, "the version is not passed on")
    cluster.advance(2 * GIVE_UP_S)  # the two are a majority, and declare the source dead
    require(values_of(cluster.clients.read(neighbor, KEY)) == cluster.old, "conflict: on the neighbor")
    cluster.require_old()
    require(not any(map(cluster.is_half_synced, (away, neighbor))), "release: the mark outlives its sender")
    cluster.finish()


def relayed_to_a_third_site(*, has_gap: bool = True) -> None:
    """A hub relays the new version to a node that has compared with it. Both have missed the delete."""
    cluster = Catchup(is_deleted=False)
    source, site, hub = cluster.nodes
    cluster.isolate(site, hub)
    cluster.link(site, hub)
    cluster.remove(source)
    cluster.await_purge(source)
    author = source if has_gap else cluster.join(source)
    cluster.advance(1)
    cluster.write(author)
    (row,) = (it for it in cluster.clients.rows(author, KEY) if it.keyspace == SIBLINGS_KEYSPACE)
    components = site.node.components
    (link,) = (it for it in components.links.values() if it.peer == hub.keys.node_id)
    assert components.sync_receiver.peers.has_compared(link.id)
    batch = Batch(row.lineage, row.seq if has_gap else 1, row.seq, to_rows([row]))
    with cluster.turn(site) as turn:
        components.broadcast._on_batch(turn, link, SimpleNamespace(author=row.node), batch)
    cluster.advance(0.5)
    cluster.require_old()


def relayed_from_the_neighbor_of_the_deleter() -> None:
    """Another machine of the absent site has written the new version, so its writes show no gap."""
    relayed_to_a_third_site(has_gap=False)


class SnapshotCatchup(SnapshotSwarm, Catchup):
    """A new member is filled from a snapshot."""

    def __init__(self) -> None:
        super().__init__(snapshot_keys_min=2)


def new_member_joins(make_cluster: type[Catchup] = Catchup) -> None:
    """A new member copies both versions from the half synced node."""
    cluster = make_cluster()
    new = cluster.break_off()
    joiner = cluster.join(cluster.away)
    cluster.advance(GIVE_UP_S)
    assert cluster.versions_on(joiner) == 2
    require(values_of(cluster.clients.read(joiner, KEY)) == cluster.old, "conflict: on the new member")
    cluster.heal()
    assert values_of(cluster.clients.read(joiner, KEY)) == new


def new_member_gets_a_snapshot() -> None:
    new_member_joins(SnapshotCatchup)


def new_member_gets_the_rival_last() -> None:
    """The origin of the new version precedes that of the deleted one, and each chunk has one row."""
    cluster = Catchup(is_deleted=False, sync_rows_max=1)
    cluster.heal()
    source, other = sorted((cluster.source, cluster.other), key=lambda it: it.keys.node_id)
    cluster.source = source
    cluster.write(other)
    cluster.old = cluster.shown()
    cluster.isolate(cluster.away)
    cluster.remove(source)
    cluster.await_purge(source)
    cluster.break_off()
    joiner = cluster.join(cluster.away)
    cluster.advance(GIVE_UP_S)
    require(values_of(cluster.clients.read(joiner, KEY)) == cluster.old, "conflict: on the new member")


def real_conflict(end: str) -> None:
    """The source has two concurrent values, of which the broken upload has brought the second."""
    cluster = Catchup(is_deleted=False)
    source, away, other = cluster.nodes
    backup = source.disk.copy()
    cluster.isolate(source)
    cluster.link(away, other)
    cluster.clients.put = partial(put_concurrently, cluster)
    both = cluster.break_off()
    assert len(both) == 2
    cluster.require_old()
    if end == "skip":
        cluster.handle(away, SkipFirstSync(ignore))
        cluster.advance(0.5)
    elif end == "restore":
        cluster.restore(source, backup)
        cluster.heal()
        cluster.advance(GIVE_UP_S)
    else:
        cluster.heal()
    require(cluster.shown() == both and not cluster.is_half_synced(away), "release: the version stays hidden")
    assert away.node.queries.root_store.completeness is Completeness.CURRENT


def put_concurrently(cluster: Catchup, host: Host, key: bytes, _: object) -> None:
    value, answer = cluster.clients._begin(host, key, None)
    cluster.handle(host, Put(answer, NAME, key, value, context=""))


def sender_returns() -> None:
    real_conflict("return")


def sender_loses_the_rest() -> None:
    real_conflict("restore")


def operator_skips() -> None:
    real_conflict("skip")


def test_mark_ends_when_all_other_members_have_left():
    """A node without links waits only for members that are expected back. Withheld versions stay hidden."""
    cluster = Catchup()
    cluster.break_off()
    cluster.hold_pulls(cluster.away, 60)
    cluster.heal()
    assert cluster.is_half_synced(cluster.away)
    for host in (cluster.other, cluster.source):
        cluster.handle(host, Leave(0.0, 1.0, departs=True))
    cluster.advance(GIVE_UP_S)
    assert not cluster.is_half_synced(cluster.away)
    cluster.require_old()


@pytest.mark.parametrize("is_delete", [False, True])
def test_a_local_write_goes_on_and_spares_the_version_that_its_client_was_not_shown(is_delete):
    """The write has no context, so it supersedes what a read would have returned."""
    cluster = Catchup()
    new = cluster.break_off()
    (cluster.remove if is_delete else cluster.write)(cluster.away)
    assert cluster.shown() >= new and not cluster.shown() & cluster.old
    assert len(cluster.shown()) == (1 if is_delete else 2)
    cluster.finish()


@caught_by(broken_catch_up, "conflict")
@caught_by(passed_on_to_a_second_absent_node, "conflict")
def versions_are_visible_at_once(patch):
    """A new version is a sibling of a deleted one until the manifest arrives."""
    patch.setattr(WithheldVersions, "withhold", noop)


@caught_by(broken_catch_up, "conflict")
def marks_are_not_stored(patch):
    """A restart forgets that a sync has not finished."""
    patch.setattr(HalfSyncs, "end_turn", noop)


@caught_by(broken_catch_up, "mark")
def lonely_node_gives_up(patch):
    """A node without links concludes that no member has the rest."""
    patch.setattr(Readiness, "may_be_supplied", noop)


@caught_by(gossiped_before_the_first_chunk, "conflict")
def gossip_precedes_the_session(patch):
    """Gossiped versions are merged until a chunk has announced a manifest."""
    patch.setattr(WithheldVersions, "has_rival", noop)


@caught_by(despite(gossip_precedes_the_session, written_during_the_catch_up), "conflict")
def gossip_overtakes_the_manifest(patch):
    """Gossiped versions are merged while a manifest is awaited."""

    def merge_batch(original, self, *rest):
        self.awaits_manifest = False
        return original(self, *rest)

    wrap(patch, Replica, "merge_batch", merge_batch)


@caught_by(relayed_to_a_third_site, "conflict")
@caught_by(relayed_from_the_neighbor_of_the_deleter, "conflict")
def relay_vouches_for_a_batch(patch):
    """A version is merged if the link that brings it has had a session."""
    patch.setattr(
        EntryPusher,
        "_may_show_false_conflict",
        lambda self, link, *_: not self._sync.peers.has_compared(link.id),
    )


@caught_by(new_member_joins, "conflict")
@caught_by(new_member_gets_a_snapshot, "conflict")
def filling_store_withholds_nothing(patch):
    """A first sync is taken to bring a state that its sender shows."""
    patch.setattr(WithheldVersions, "rows_of_key", rows_unless_filling)


def rows_unless_filling(self, row, rows_of_key=WithheldVersions.rows_of_key):
    return [] if self._replica.completeness.filling_error else rows_of_key(self, row)


@caught_by(new_member_gets_a_snapshot, "conflict")
def snapshot_withholds_nothing(patch):
    """Only chunks are checked for versions beyond the cut."""
    idle = SimpleNamespace(withhold_versions=noop)
    after_init(patch, SnapshotReceiver, lambda receiver: patch.setattr(receiver, "_half_syncs", idle))


@caught_by(new_member_gets_the_rival_last, "conflict")
def only_arriving_versions_are_withheld(patch):
    """A version that has arrived before its rival stays visible."""

    def hide_other_rows(half_syncs):
        withholding = half_syncs._withholding
        half_syncs._withholding = lambda: SimpleNamespace(
            withhold=withholding().withhold, rows_of_key=lambda row: [row]
        )

    after_init(patch, HalfSyncs, hide_other_rows)


@caught_by(passed_on_to_a_second_absent_node, "conflict")
def survivors_show_what_they_withheld(patch):
    """The withheld versions appear when their sender is declared dead."""
    patch.setattr(HalfSyncs, "_give_up", lambda self, turn, _: self.skip(turn))


@caught_by(passed_on_to_a_second_absent_node, "release")
@caught_by(sender_loses_the_rest, "release")
def mark_outlives_its_sender(patch):
    """A mark ends only when its cut is reached."""
    patch.setattr(HalfSyncs, "_give_up", noop)


@caught_by(sender_returns, "watch")
@caught_by(operator_skips, "watch")
def watchers_miss_the_release(patch):
    """A version that appears is no change."""
    patch.setattr(WithheldVersions, "on_durable", lambda self, *_: self._release())


@caught_by(too_many_to_list, "conflict")
@caught_by(too_many_to_list_and_passed_on, "conflict")
def unlisted_versions_are_visible(patch):
    """The versions beyond the limit are not withheld."""
    patch.setattr(WithheldVersions, "find_unlisted", noop)


@caught_by(too_many_to_list_and_skipped, "watch")
def watchers_miss_unlisted_versions(patch):
    """No watcher is told when they appear."""
    patch.setattr(WithheldVersions, "_report_released", noop)


MUTANTS = mutants_of(__name__)


@pytest.mark.parametrize("schedule", scripts_of(MUTANTS))
def test_schedule_passes_without_mutants(schedule):
    """Clients see what each schedule expects."""
    schedule()


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant makes its schedule violate its invariant."""
    mutant.assert_caught()
