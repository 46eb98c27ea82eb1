"""Random schedules in which the claims of the nodes are judged, and scripted ones that they rarely reach."""

import pytest

from peernode.protocol.features.sharding.placement.planner import Rebalance
from peernode.protocol.features.sharding.replicas.messages import ShardStatus
from peernode.protocol.inputs import Put
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE

from .claim_runs import ClaimRun
from .claim_scenarios import (
    given_away,
    holder_is_forgotten,
    old_copy_of_moved_shard,
    require_unavailable,
    started,
    write,
)
from .claims import NEWS_S
from .simulation import ignore
from .truth import ROOT


@pytest.mark.seeds(150, sample=4, fast=1, pinned=(38, 39))
def test_all_claims_are_true_in_a_random_schedule(seed):
    """Replay a failure with `python -m tests.sim.shards --only claims --first SEED --trace`."""
    ClaimRun(seed).play()


def test_a_seed_always_gives_the_same_claims():
    """A failure can be replayed."""
    first, second = ClaimRun(2), ClaimRun(2)
    assert first.play() == second.play()
    assert repr(first.cluster.trace) == repr(second.cluster.trace)


def test_a_lost_key_stays_in_listings_until_its_row_is_durable():
    """The key is written again, but the commit is slow and then fails."""
    cluster, a, b = started("a", 1, joiners="b")
    (key,) = write(cluster, a, ROOT)
    cluster.corrupt(a, ROOT, key)
    cluster.join()
    cluster.until(lambda: not b.node.components.claims.unready_reasons())
    b.disk_stalled_until_s = cluster.now_s + 3
    cluster.fill_disk(b)
    cluster.handle(b, Put(ignore, DEFAULT_KEYSPACE, key[1], b"again"))
    cluster.advance(5)
    cluster.settle_claims()


def test_a_copy_is_not_completed_by_sessions_whose_commits_failed():
    """It has compared with every member, but its disk was full."""
    cluster, a, b = started("ab", 2)
    backup = b.disk.copy()
    write(cluster, a, ROOT, 0)
    cluster.restore(b, backup)
    cluster.boot(b)
    cluster.drain()
    cluster.fill_disk(b)
    cluster.advance(2)
    cluster.settle_claims()


def test_a_member_that_relays_a_write_is_not_taken_to_hold_the_earlier_ones():
    """The earlier write is lost with its author, so a node that waited for it would be behind for ever."""
    cluster, a, b, c = started("abc", 2)
    cluster.cut(a, c)
    cluster.slow_down(b, a)
    cluster.write(a, ROOT)
    cluster.drain()
    cluster.shed(b)
    cluster.slow_links.clear()
    cluster.write(a, ROOT)
    while not (b.inbox or b.staged):
        cluster.run_round()
    cluster.restore(a, None)
    cluster.advance(NEWS_S)
    assert c.node.components.claims.own_problems() == []


def test_an_old_replica_is_not_current_because_its_old_directory_names_no_other():
    """The node cannot tell that it was rolled back to a time before it gave the shard away."""
    cluster, a, b = started("ab", 1)
    backup = a.disk.copy()
    cluster.assign(a, [[b]])
    cluster.until(lambda: not cluster.replica(a))
    write(cluster, b, 0)
    cluster.restore(a, backup, is_recognizable=False)
    cluster.boot(a)
    cluster.settle_claims()


def test_old_copies_of_all_replicas_do_not_vouch_for_each_other():
    """Both replicas of a shard have moved, and both of its first holders start from copies."""
    old_copy_of_moved_shard("abcdx", 2)


def test_a_forced_rebalance_releases_an_old_copy():
    """The copy serves its keys from then on, and the later ones arrive if their holder returns after all."""
    cluster, keys = given_away("abx", 1, is_recognizable=True)
    a, _, x = cluster.machines
    require_unavailable(cluster, keys)
    cluster.truth.settled[0] -= {*keys}  # the operator declares them lost
    cluster.handle(x, Rebalance(ignore, cluster.definition, force=True))
    cluster.until(lambda: cluster.primary(x) is a and cluster.ready(a))
    cluster.settle_claims()
    assert all({*keys} <= it.entries.keys() for it in cluster.truth.copies(0).values())


def test_a_forced_rebalance_releases_a_copy_whose_successor_is_forgotten():
    """The shard has the keys of the copy from then on."""
    cluster, keys = holder_is_forgotten()
    a, _, x = cluster.machines
    kept = {*cluster.truth.disk_of(a, 0).entries}
    cluster.truth.settled[0] -= {*keys}  # the operator declares them lost
    cluster.handle(x, Rebalance(ignore, cluster.definition, force=True))
    cluster.until(lambda: cluster.primary(x))
    cluster.advance(10)
    assert kept <= cluster.truth.disk_of(cluster.primary(x), 0).entries.keys()


def test_an_old_copy_serves_no_peer_before_it_has_the_shard_directory():
    """It has started alone, and its first sync is slow."""
    cluster, keys = given_away("abx", 1, is_recognizable=True)
    a, _, x = cluster.machines
    cluster.cut(a, x)
    cluster.advance(3)
    cluster.slow_down(a, x)
    cluster.cuts.clear()
    cluster.until(lambda: cluster.primary(x) is a)
    assert not cluster.ready(a)
    cluster.slow_links.clear()
    require_unavailable(cluster, keys)


def test_a_first_sync_is_still_awaited_after_its_record_could_not_be_stored():
    """The disk is full when the node starts, has room again later, and the node restarts before it has synced."""
    cluster, a, b = started("ab", 2)
    write(cluster, a, ROOT)
    cluster.restore(b, None)
    cluster.cut(a, b)
    cluster.fill_disk(b)
    cluster.boot(b)
    cluster.advance(1)
    cluster.heal()
    cluster.cut(a, b)
    cluster.advance(3)
    write(cluster, b, ROOT)
    cluster.crash(b)
    cluster.boot(b)
    cluster.settle_claims()


def test_a_copy_is_still_a_copy_if_it_stops_before_its_first_commit():
    """The start has already replaced the fingerprint that revealed the copy."""
    cluster, a, b = started("ab", 2)
    backup = b.disk.copy()
    write(cluster, a, ROOT)
    cluster.restore(b, backup)
    cluster.fill_disk(b)
    cluster.boot(b)
    cluster.drain()
    cluster.crash(b)
    cluster.settle_claims()


def test_a_copied_replica_is_still_a_copy_after_a_restart():
    """Its root store has meanwhile been completed by a member that does not hold the shard."""
    cluster, a, b, _ = started("abx", 2)
    backup = b.disk.copy()
    write(cluster, a, 0)
    cluster.restore(b, backup)
    cluster.cut(a, b)
    cluster.boot(b)
    cluster.advance(3)
    cluster.crash(b)
    cluster.boot(b)
    cluster.advance(3)
    cluster.settle_claims()


def test_a_member_without_the_keyspace_definitions_does_not_vouch_for_the_shards():
    """It has a complete peer, but cannot know that all replicas of a shard are stopped."""
    cluster, a, b, c, x = started("abc", 2, joiners="x")
    cluster.crash(a)
    cluster.crash(b)
    cluster.slow_down(x, c)
    cluster.join()
    cluster.advance(1)
    question = cluster.ask(x)
    cluster.advance(4)
    assert "first sync" in question.refusals["ok to stop"][0]


def test_a_replica_is_not_in_sync_while_a_write_waits_for_its_disk():
    """Its peers report only what they have stored, and so must the node that asks."""
    cluster, a, b = started("ab", 2)
    write(cluster, b, 0)
    cluster.advance(2)
    a.disk_stalled_until_s = cluster.now_s + 2
    cluster.write(b, 0)
    cluster.drain()
    question = cluster.ask(a)
    cluster.drain()
    assert "shard 0" in question.refusals["in sync"][0]


def test_a_backup_waits_for_the_intact_rows_of_a_damaged_member():
    """The heads of that member cannot be reached, so only a later session shows that the rest has arrived."""
    cluster, a, b = started("a", 1, joiners="b")
    cluster.corrupt(a, ROOT, *write(cluster, a, ROOT))
    cluster.join()
    cluster.until(lambda: not b.node.components.claims.unready_reasons())
    cluster.slow_down(b, a)
    write(cluster, a, ROOT)
    question = cluster.ask(b)
    cluster.advance(1)
    assert "backup" in question.refusals
    cluster.slow_links.clear()
    cluster.until(lambda: "backup" not in question.refusals, within_s=1)


def test_a_restarted_node_is_behind_until_the_rows_of_each_peer_are_stored():
    """It has compared with a stale peer first, and its disk stalls at the end of the session with the other."""
    cluster, a, b, c = started("abc", 2)
    cluster.crash(c)
    cluster.cut(a, b, c)
    write(cluster, a, ROOT)
    cluster.boot(c)
    cluster.advance()
    c.disk_stalled_until_s = cluster.now_s + 2
    cluster.cuts.remove(frozenset((a, c)))
    cluster.advance(1)
    assert c.node.components.claims.own_problems()
    cluster.settle_claims()


@pytest.mark.parametrize("store", [ROOT, 0])
def test_a_node_that_started_alone_is_behind_again_when_it_reaches_a_holder(store):
    """It has stopped waiting for a peer, and the peer has not yet said which writes it has."""
    cluster, a, b = started("ab", 2)
    cluster.crash(b)
    cluster.advance(10)
    (key,) = write(cluster, a, store)
    cluster.cut(b, a)
    cluster.boot(b)
    cluster.advance(3)
    components = b.node.components
    assert components.claims.own_problems() == []
    cluster.hold(a, b, ShardStatus)
    cluster.cuts.clear()
    for _ in range(20):
        cluster.begin_step()
        while cluster.run_round():
            if components.cluster.is_alive(a.id):
                assert components.claims.own_problems() or key in cluster.truth.disk_of(b, store).entries
    assert components.cluster.is_alive(a.id)
    cluster.settle_claims()


def test_leave_does_not_count_on_a_member_that_has_fallen_silent():
    """That member had announced the write before it lost its disk, and the remaining one cannot store it."""
    cluster, a, b, c = started("abc", 2)
    cluster.fill_disk(c)
    cluster.write(a, ROOT)
    cluster.advance(5)
    cluster.replace_member(b)
    cluster.crash(b)
    question = cluster.ask(a)
    cluster.advance(3)
    assert "cannot leave yet" in question.refusals["leave"].message
