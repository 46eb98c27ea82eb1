"""The rows that a missing writer has left beyond its head block no lock, token or purge of the survivors."""

from functools import partial
from itertools import pairwise

import pytest

from peernode.protocol.antientropy import reconcile
from peernode.protocol.antientropy.reconcile import Reconciler
from peernode.protocol.commit import replica_adapter
from peernode.protocol.core.completeness import Completeness
from peernode.protocol.core.rows import Entry
from peernode.protocol.gc.voted_tombstones import VotedTombstones
from peernode.protocol.inputs import Delete, Put, SetVoters, WaitForHeads
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE, define
from peernode.protocol.kv.reads import KeyReader
from peernode.protocol.outcomes import Done
from peernode.protocol.replica.stand_ins import StandIns
from peernode.protocol.tokens.session import join_heads

from ..cluster.checks import require
from ..cluster.scripted import ScriptedCluster
from ..mutation import caught_by, mutants_of, noop, scripts_of
from .history import DATA, LOCKS
from .scenarios import delete_others, write
from .simulation import FloorSwarm

PLAIN = define(DEFAULT_KEYSPACE).id
VALUES_MAX = 10
"""Replaces `TRANSFER_VALUES_MAX`, so that a small backlog exceeds it."""
BACKLOG = 100
SPREAD_S = 12.0


@pytest.fixture(autouse=True)
def small_transfers(monkeypatch):
    monkeypatch.setattr(replica_adapter, "TRANSFER_VALUES_MAX", VALUES_MAX)


class Survivors(FloorSwarm):
    """A cluster whose first node is the writer that goes missing."""

    isolate, link, step_until = ScriptedCluster.isolate, ScriptedCluster.link, ScriptedCluster.step_until
    hold_pulls, keep_tombstones = ScriptedCluster.hold_pulls, ScriptedCluster.keep_tombstones
    deliver_entry, turn, timestamp = (
        ScriptedCluster.deliver_entry,
        ScriptedCluster.turn,
        ScriptedCluster.timestamp,
    )

    def __init__(self, layout, policy="coordinated"):
        super().__init__(0, layout, faults_s=0)
        self.nodes = list(self.hosts.values())
        self.writer, self.holder, *_ = self.nodes
        self.form(policy)

    def strand(self, *, is_voted=False):
        """End the writer when one peer has received a third of its backlog."""
        self.isolate(self.writer)
        for key in (b"backlog %d" % number for number in range(BACKLOG)):
            if is_voted:
                self.clients.write(self.writer, key, b"v")
            else:
                self.handle(self.writer, Put(noop, DEFAULT_KEYSPACE, key, b"v", None))
        self.advance(2.0)
        self.writers_token = token_of(self.writer)
        keyspace = self.data if is_voted else PLAIN
        self.link(self.writer, self.holder)
        self.step_until(lambda: len(self.values_on(self.holder, keyspace)) > BACKLOG // 3)
        self.isolate(self.writer)
        self.crash(self.writer)
        self.advance(0.1)
        require(len(self.values_on(self.holder, keyspace)) < BACKLOG, "the session has ended")

    def accepts(self, host, token):
        outcomes = []
        self.handle(host, WaitForHeads(outcomes.append, token))
        self.step_until(lambda: outcomes)
        return outcomes == [Done()]

    def require_token(self, host, token, seen):
        """Check that `host` accepts a token within a few attempts, and then has the plain keys in `seen`."""
        require(any(self.accepts(host, token) for _ in range(3)), f"token: {host.name} never accepts it")
        require(seen.items() <= self.values_on(host, PLAIN).items(), f"session: {host.name} lacks a seen key")


def token_of(host):
    return tuple(host.node.queries.root_store.token_heads)


def voter_is_replaced(layout="v v v n"):
    """Locks are granted and tombstones are purged after a survivor has taken the writer's place."""
    swarm = Survivors(layout)
    swarm.strand()
    swarm.advance(SPREAD_S)
    for keyspace in (DATA, LOCKS):
        swarm.handle(swarm.holder, SetVoters(noop, keyspace, tuple(it.name for it in swarm.nodes[1:])))
    swarm.advance(3.0)
    swarm.clients.acquire(swarm.holder, b"lock", 0, releases=True)
    swarm.until(lambda: swarm.clients.grants, 6.0, "liveness: no lock is granted")
    write(swarm, swarm.holder, b"k", None)
    delete_others(swarm, swarm.holder)
    require((swarm.data, b"k") not in swarm.holder.disk.entries, "liveness: no tombstone is purged")
    swarm.settle()
    require(all(len(swarm.values_on(it, PLAIN)) == BACKLOG for it in swarm.full), "the backlog is incomplete")


def voter_beside_a_witness_is_replaced():
    voter_is_replaced("v v w n")


def only_voter_is_replaced_by_force(*, is_alone=False):
    """The stranded rows are commits, and a survivor that has none of them becomes the voter."""
    swarm = Survivors("v n" if is_alone else "v n n")
    swarm.strand(is_voted=True)
    kept, successor = swarm.values_on(swarm.holder), swarm.nodes[-1]
    swarm.advance(SPREAD_S)
    swarm.handle(successor, SetVoters(noop, DATA, (successor.name,), force=True))
    swarm.advance(SPREAD_S)
    commit(swarm, successor)
    require(kept.items() <= swarm.values_on(successor).items(), "a commit that a survivor had is lost")
    delete_others(swarm, successor, b"first")
    delete_others(swarm, successor)
    require((swarm.data, b"first 0") not in successor.disk.entries, "liveness: no tombstone is purged")


def primary_fails_over():
    """Each voter stops in turn, and a new primary catches up from voters that hold stranded rows."""
    swarm = Survivors("n v v v", "primary")
    swarm.strand()
    swarm.advance(SPREAD_S)
    for stopped, client in pairwise([*swarm.nodes[1:], swarm.holder]):
        swarm.crash(stopped)
        swarm.advance(5.0)
        commit(swarm, client)
        swarm.boot(stopped)
        swarm.advance(SPREAD_S)


def commit(swarm, host):
    written = swarm.clients.write(host, b"k", b"v")
    swarm.until(lambda: written.timestamp, 6.0, "liveness: nothing is committed")


def tokens_are_satisfied(*, fault=noop):
    """A token is issued before the holder knows that the gap is permanent. Later ones cross in both directions."""
    swarm = Survivors("v v v")
    writer, holder, other = swarm.nodes
    swarm.strand()
    early, seen = token_of(holder), swarm.values_on(holder, PLAIN)
    fault(swarm, holder)
    swarm.require_token(other, early, seen)
    swarm.require_token(other, token_of(holder), seen)
    swarm.require_token(holder, token_of(other), seen)
    merged = tuple(join_heads(early, swarm.writers_token))
    require(not swarm.accepts(other, merged), "session: a token of a lost write is accepted")
    swarm.heal()
    swarm.require_token(writer, early, seen)


def restart(swarm, host):
    swarm.crash(host)
    swarm.boot(host)


def fill_disk_for_a_while(swarm, host):
    host.full = True
    swarm.advance(7.0)
    host.full = False


def writer_returns_at_once():
    """The head that a token names is never announced, because the gap closes."""
    swarm = Survivors("v v v")
    writer, holder, other = swarm.nodes
    swarm.strand()
    early, seen = token_of(holder), swarm.values_on(holder, PLAIN)
    swarm.crash(holder)
    swarm.link(writer, other)
    swarm.boot(writer)
    swarm.require_token(other, early, seen)


def row_arrives_below_an_announced_one(*, closes_gap=False):
    """The holder gains an earlier row, which changes neither its head nor its highest number of the writer."""
    cluster = ScriptedCluster(3)
    holder, other, writer = cluster.nodes
    cluster.crash(writer)
    cluster.deliver_after_gap(holder, writer)
    cluster.advance(SPREAD_S)
    late = Entry(PLAIN, b"late", cluster.timestamp(-100), writer.keys.node_id, 7, 3, b"v")
    cluster.deliver_entry(holder, late)
    cluster.advance(0.1)
    token = token_of(holder)
    if closes_gap:
        with cluster.turn(holder) as turn:
            holder.node.components.replica.versions.advance(turn, late.origin, 5)
    require(any(Survivors.accepts(cluster, other, token) for _ in range(3)), "token: it is never accepted")
    require(cluster.value(other, b"late"), "session: a seen key is missing")


def stranded_tombstones_are_purged(holders=1):
    """A member that has missed the deletes, and is away during their purge, still loses the keys."""
    swarm = Survivors("v v v n")
    keys, away = [b"key %d" % number for number in range(8)], swarm.nodes[3]
    for key in keys:
        write(swarm, swarm.holder, key, b"v")
    swarm.advance(1.0)
    swarm.isolate(away)
    swarm.crash(swarm.writer)
    author = b"\xff" * 32  # its tombstones outrank the copies that the voters make
    for seq, key in enumerate(keys, 5):
        swarm.advance(0.01)
        tombstone = Entry(swarm.data, key, swarm.timestamp(0), author, 7, seq, None)
        for voter in swarm.nodes[1 : 1 + holders]:
            swarm.deliver_entry(voter, tombstone)
    swarm.advance(0.5)
    swarm.until(lambda: swarm.tombstones_on(swarm.holder) <= 1, 2 * SPREAD_S, "liveness: no purge")
    swarm.advance(SPREAD_S)
    swarm.blocked.clear()
    swarm.advance(2 * SPREAD_S)
    require(not swarm.values_on(away).keys() & keys, "revival: a deleted key remains")


def tombstones_are_stranded_on_both_voters():
    """Neither voter makes copies of the tombstones, whose purge would put the absent member behind the horizon."""
    stranded_tombstones_are_purged(holders=2)


def stranded_commit_is_purged(keys=1, *, restarts=False, is_head_behind=False, is_plain=False):
    """A member holds the writer's copy of a commit beyond a gap, and is away while its delete is purged.

    With `is_head_behind`, the member has also missed writes before that gap. With `is_plain`, it alone holds many
    stranded tombstones of a keyspace without voters too.
    """
    swarm = Survivors("v v v n")
    *voters, away = swarm.nodes
    *survivors, writer = sorted(voters, key=lambda host: host.keys.node_id)  # its copies win the tie
    names = [b"key %d" % number for number in range(keys)]
    for host in (*survivors, away):
        swarm.hold_pulls(host, 3.0)
    for deaf in ([away] * is_head_behind, [*survivors, away]):
        with pytest.MonkeyPatch.context() as patch:
            for host in deaf:
                patch.setattr(host.node.components.replica, "merge_batch", noop)
            swarm.handle(writer, Put(noop, DEFAULT_KEYSPACE, b"backlog %d" % len(deaf), b"v", None))
            swarm.advance(0.2)
    for name in names:
        write(swarm, writer, name, b"old")
    swarm.advance(0.3)
    swarm.crash(writer)
    swarm.isolate(away)
    stranded = away.disk.get(swarm.data, names[-1])
    assert stranded.node == writer.keys.node_id and not away.node.components.replica.is_durable(stranded)
    for seq in range(1000, 1020 if is_plain else 0):
        swarm.deliver_entry(away, Entry(PLAIN, b"%d" % seq, swarm.timestamp(0), *stranded.origin, seq, None))
    swarm.keep_tombstones(away)
    swarm.advance(SPREAD_S)
    for name in names:
        write(swarm, survivors[0], name, None)
    for number in range(8):
        swarm.handle(survivors[0], Delete(noop, DEFAULT_KEYSPACE, b"filler %d" % number))
        swarm.advance(0.01)
    delete_others(swarm, survivors[0])
    require(not any(it.disk.get(swarm.data, names[-1]) for it in survivors), "liveness: no purge")
    if restarts:
        restart(swarm, away)
    ScriptedCluster.lose_batches(swarm, away)  # a real absence outlasts the replay of gossip
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(reconcile, "SYNC_SCANNED_MAX", 3)
        patch.setattr(StandIns, "promise", noop)  # no client asks for a token, which would announce the rows
        swarm.blocked.clear()
        swarm.advance(SPREAD_S)
    require(not swarm.values_on(away).keys() & names, "revival: a deleted key remains")
    require(away.node.queries.root_store.completeness is Completeness.CURRENT, "liveness: it stays behind")
    for keyspace in (PLAIN, swarm.data):
        assert swarm.values_on(away, keyspace) == swarm.values_on(survivors[0], keyspace)


@pytest.mark.parametrize(
    "case", [{"keys": 6}, {"restarts": True}, {"is_plain": True}], ids=["many", "restart", "plain"]
)
def test_returning_member_removes_stranded_commits(case):
    """It catches up and loses the deleted keys, although no head of the writer will ever cover them."""
    stranded_commit_is_purged(**case)


@caught_by(stranded_commit_is_purged, "revival")
def only_a_head_shows_that_a_row_was_seen(patch):
    """A manifest is refused until its sender covers each old row, which it cannot do beyond a permanent gap."""
    patch.setattr(Reconciler, "_stranded_seen", lambda *_: {})


@caught_by(partial(stranded_commit_is_purged, is_head_behind=True), "revival")
def waits_for_the_gap_to_close(patch):
    """A member announces no row while a peer has a higher head, which it cannot adopt without the manifest."""
    patch.setattr(Reconciler, "_announce", noop)


@caught_by(stranded_tombstones_are_purged, "liveness")
def keeps_stranded_tombstones(patch):
    """A tombstone is purged only if a head of its own origin covers it."""
    patch.setattr(VotedTombstones, "is_announced", noop)


@caught_by(tombstones_are_stranded_on_both_voters, "C1|revival")
def purge_puts_no_peer_behind_the_horizon(patch):
    """The purge of a stranded tombstone is recorded only under its own origin, which no head covers."""
    patch.setattr(VotedTombstones, "on_purged", noop)


@caught_by(voter_is_replaced, "liveness")
@caught_by(voter_beside_a_witness_is_replaced, "liveness")
@caught_by(only_voter_is_replaced_by_force, "liveness")
@caught_by(primary_fails_over, "liveness")
def voters_list_every_stranded_row(patch):
    """A voter must list all rows beyond its heads, and does not respond if they are too many."""
    patch.setattr(StandIns, "origins_unannounced_in", lambda self, _: sorted(self._versions.origins_ahead))


@caught_by(partial(only_voter_is_replaced_by_force, is_alone=True), "liveness")
def lone_node_announces_nothing(patch):
    """A node without links does not announce its rows, although its own state transfer waits for that."""
    patch.setattr(StandIns, "is_awaited", property(lambda _: False, noop), raising=False)


@caught_by(tokens_are_satisfied, "token")
@caught_by(partial(tokens_are_satisfied, fault=restart), "token")
def token_names_the_highest_row(patch):
    """A token names a number of the writer that no survivor will cover."""

    def highest_row(reader, origin):
        return origin, reader._replica.versions.max_seqs[origin]

    patch.setattr(KeyReader, "_head_beyond_gap", highest_row)


@caught_by(partial(tokens_are_satisfied, fault=fill_disk_for_a_while), "token")
def failed_announcement_is_not_repeated(patch):
    """An announcement counts although its commit has failed."""
    patch.setattr(StandIns, "on_commit_failed", noop)


@caught_by(writer_returns_at_once, "token")
def only_an_announcement_satisfies_a_token(patch):
    """A node that has all writes of the writer still waits for the stand-in's head."""
    patch.setattr(StandIns, "reached_head", lambda self, origin: self._versions.checkpoints.head_of(origin))


@caught_by(row_arrives_below_an_announced_one, "session")
def stand_in_has_the_highest_number(patch):
    """The stand-in's head does not advance for a row below the highest one."""
    patch.setattr(StandIns, "head_for", lambda self, origin: self._versions.max_seqs[origin])


@caught_by(partial(row_arrives_below_an_announced_one, closes_gap=True), "token")
def closed_gap_cancels_every_announcement(patch):
    """A head that a token names is not announced, although the writer's own head stays below it."""
    patch.setattr(StandIns, "on_gap_closed", lambda self, origin: self.unannounced.pop(origin, None))


MUTANTS = mutants_of(__name__)


@pytest.mark.parametrize("schedule", scripts_of(MUTANTS))
def test_schedule_passes_without_mutants(schedule):
    """The survivors go on, and keep all invariants."""
    schedule()


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant makes its schedule violate its invariant."""
    mutant.assert_caught()
