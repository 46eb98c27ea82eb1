"""A counter that a broken sync has torn is refused, and one that outlives a long absence keeps its TTL."""

from functools import partial

import pytest

from peernode.protocol.antientropy import half_syncs
from peernode.protocol.antientropy.half_syncs import HalfSyncs
from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import Increment, SkipFirstSync
from peernode.protocol.keyspaces.definitions import COUNTERS_KEYSPACE, DEFAULT_KEYSPACE
from peernode.protocol.kv import change_feed
from peernode.protocol.kv.counters.reset import CounterReset
from peernode.protocol.replica import snapshot_scan

from ..cluster.checks import require
from ..cluster.scripted import KEY, KEYSPACE, ScriptedCluster, pull_session
from ..cluster.tombstone_runs import GC_AGE_S
from ..mutation import caught_by, mutants_of, noop, scripts_of
from .clients import ignore

REFUSED = b"refused"


def read(cluster, host, key=KEY):
    """Return what a get, a scan and a read for a write all show of a key."""
    queries, now = host.node.queries, cluster.instant(host)
    store = queries.root_store
    page = store.scan(DEFAULT_KEYSPACE, key, None, 1, now)
    answers = (
        store.get(DEFAULT_KEYSPACE, key, now),
        store.latest((KEYSPACE, key), queries.time_ms(now)),
        page if isinstance(page, RequestError) else next(iter(page.items), None),
    )
    (value,) = {REFUSED if isinstance(it, RequestError) else it and it.value for it in answers}
    return value


def with_counter(nodes=2):
    """Return nodes that all have a counter of 7, and an idle one of 1. The second is isolated."""
    cluster = ScriptedCluster(nodes, sync_rows_max=4)
    holder, writer, *_ = cluster.nodes
    cluster.put(holder, value=b"1", ttl_ms=None)
    cluster.handle(holder, Increment(ignore, DEFAULT_KEYSPACE, b"idle", 1))
    for host, amount in ((holder, 2), (writer, 4)):
        cluster.advance(0.3)
        cluster.increment(host, amount)
    cluster.advance(1)
    cluster.isolate(writer)
    cluster.lose_batches(holder)
    return cluster


def break_sync(cluster, has_arrived):
    holder, writer, *_ = cluster.nodes
    cluster.fill(writer, 40)
    cluster.advance(1)
    cluster.link(writer, holder)
    cluster.step_until(has_arrived)
    assert pull_session(holder) is not None
    cluster.isolate(writer)
    cluster.crash(writer)


def require_refusal(cluster, had, ending):
    """The refusal outlasts a restart and the wait for the sender, and affects no other counter."""
    holder, writer = cluster.nodes
    for _ in range(2):
        cluster.advance(30)
        require(read(cluster, holder) in (REFUSED, *had), f"R9: the sum is {read(cluster, holder)}")
        cluster.crash(holder)
        cluster.boot(holder)
        holder.node.components.readiness.may_be_supplied = noop
    cluster.advance(30)
    outcomes = []
    cluster.handle(holder, Increment(outcomes.append, DEFAULT_KEYSPACE, KEY, 1))
    cluster.advance(1)
    assert (read(cluster, holder), outcomes[0].code, read(cluster, holder, b"idle")) == (
        REFUSED,
        "unavailable",
        b"1",
    )
    if ending == "return":
        cluster.boot(writer)
        cluster.heal()
        cluster.advance(10)
        assert read(cluster, holder) == read(cluster, writer) == had[-1]
    elif ending == "set":
        cluster.put(holder, value=b"50", ttl_ms=None)
        cluster.increment(holder, 1)
        cluster.advance(1)
        assert read(cluster, holder) == b"51"
    else:
        cluster.handle(holder, SkipFirstSync(ignore))
        assert read(cluster, holder) != REFUSED


def delete_is_purged(ending="return"):
    """The rows that cancel the increments arrive, but the manifest that removes the counter's base does not."""
    cluster = with_counter()
    holder, writer = cluster.nodes
    cluster.delete(writer)
    cluster.until(lambda: writer.disk.get(KEYSPACE, KEY) is None, 10 * GC_AGE_S, "nothing is purged")
    break_sync(cluster, lambda: has_reset_row(holder))
    require_refusal(cluster, (b"7", None), ending)


def parts_reach_a_third_node():
    """The node whose sync broke passes the rows on, in a session that has no manifest and ends properly."""
    cluster = with_counter(3)
    holder, writer, third = cluster.nodes
    cluster.delete(writer)
    cluster.until(lambda: writer.disk.get(KEYSPACE, KEY) is None, 10 * GC_AGE_S, "nothing is purged")
    break_sync(cluster, lambda: has_reset_row(holder))
    cluster.until(lambda: has_reset_row(third), 60, "the rows do not spread")
    require(read(cluster, third) in (REFUSED, b"7", None), f"R9: the sum is {read(cluster, third)}")
    cluster.boot(writer)
    cluster.heal()
    cluster.advance(10)
    assert {read(cluster, host) for host in cluster.nodes} == {None}


def rows_exceed_a_chunk():
    """A set cancels more increments than fit into one chunk."""
    with pytest.MonkeyPatch.context() as patch:
        cluster = with_counter()
        holder, writer = cluster.nodes
        patch.setattr(half_syncs, "SYNC_CHUNK_BYTES_MAX", 1)
        for name in ("SYNC_CHUNK_BYTES_MAX", "SYNC_SAME_SEQ_BYTES_MAX"):
            patch.setattr(snapshot_scan, name, 1)
        cluster.put(writer, value=b"100", ttl_ms=None)
        break_sync(cluster, lambda: has_reset_row(holder))
        require_refusal(cluster, (b"7", b"100"), "return")


def counter_is_watched(ending="return"):
    """An old and a new watcher get the key without a sum, and its value when the refusal ends."""
    cluster = with_counter()
    holder, writer = cluster.nodes
    watch = partial(holder.node.queries.root_store.watcher, KEYSPACE, KEY, None, list_existing=True)

    def values(watcher):
        seen = set()
        while (batch := watcher.peek()) is not None:
            seen |= {REFUSED if getattr(it, "is_corrupt", False) else it.value for _, it in batch.changes}
            watcher.advance(batch)
        return seen

    old = watch()
    assert values(old) == {b"7"}
    cluster.delete(writer)
    cluster.until(lambda: writer.disk.get(KEYSPACE, KEY) is None, 10 * GC_AGE_S, "nothing is purged")
    break_sync(cluster, lambda: has_reset_row(holder))
    cluster.advance(5)
    for watcher in (old, new := watch()):
        require((early := values(watcher)) == {REFUSED}, f"R9: a watcher sees {early}")
    if ending == "skip":
        cluster.handle(holder, SkipFirstSync(ignore))
    else:
        cluster.boot(writer)
        cluster.heal()
    cluster.advance(10)
    assert read(cluster, holder) != REFUSED
    for watcher in (old, new):
        assert watcher.has_gap or values(watcher) == {read(cluster, holder)}


def has_reset_row(host):
    return any(row.refreshes and row.value for row in host.disk.scan(COUNTERS_KEYSPACE, b"", None))


def earlier_number_returns(change):
    """An isolated node writes a number. The other purges a delete of the key, and starts a counter with a TTL."""
    cluster = ScriptedCluster(2)
    a, away = cluster.nodes
    cluster.increment(a, 2)
    cluster.advance(1)
    cluster.isolate(away)
    if change == "plain":
        cluster.put(away, value=b"text", ttl_ms=None)
    if change == "restart":
        cluster.put(away, value=b"7", ttl_ms=None)
        cluster.delete(away)
        cluster.increment(away, 1)
    else:
        cluster.put(away, value=b"40", ttl_ms=None)
    cluster.advance(1)
    cluster.put(a, value=b"text", ttl_ms=None)
    cluster.delete_and_purge(a, KEY)
    cluster.advance(2 * GC_AGE_S)
    cluster.increment(a, 1, ttl_ms=30_000)
    cluster.heal()
    assert None not in cluster.visible_values()
    cluster.advance(30)
    require(cluster.visible_values() == {None}, f"K6: the counter stays at {cluster.visible_values()}")


@pytest.mark.parametrize("ending", ["set", "skip"])
def test_an_operator_ends_the_refusal(ending):
    """Setting the counter or skipping the sync makes it readable without the sender."""
    delete_is_purged(ending)


def test_a_watcher_gets_the_sum_when_the_sync_is_skipped():
    """No row of the counter changes at that moment."""
    counter_is_watched("skip")


@caught_by(delete_is_purged, "R9")
@caught_by(rows_exceed_a_chunk, "R9")
def torn_counter_is_summed(patch):
    """No sync is taken to tear a counter."""
    patch.setattr(half_syncs, "_may_tear_counter", noop)


@caught_by(counter_is_watched, "R9")
def torn_counter_is_watched(patch):
    """Only reads refuse a torn counter."""
    patch.setattr(change_feed, "is_torn", noop)


@caught_by(delete_is_purged, "R9")
def refusal_ends_with_its_sender(patch):
    """A torn counter is summed once no member can supply the rest of the sync."""
    patch.setattr(HalfSyncs, "_give_up", lambda self, turn, sender: self.skip(turn))


@caught_by(parts_reach_a_third_node, "R9")
def torn_counter_is_passed_on_as_whole(patch):
    """Only the node whose own sync broke refuses the counter."""
    patch.setattr(HalfSyncs, "_inherit_torn_counters", noop)


@caught_by(partial(earlier_number_returns, "plain"), "K6")
@caught_by(partial(earlier_number_returns, "set"), "K6")
@caught_by(partial(earlier_number_returns, "restart"), "K6")
def returning_number_removes_the_ttl(patch):
    """A lifted write replaces a later counter together with its TTL."""
    patch.setattr(CounterReset, "on_lifted", noop)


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
