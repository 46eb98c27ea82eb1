"""Mutants of replication, which show that each invariant of checks.py can fail."""

from collections.abc import Callable

import pytest
from msgspec import structs

from peernode.protocol.antientropy.divergence import DivergenceDetector
from peernode.protocol.clock import ClusterTime
from peernode.protocol.core.turn import Turn
from peernode.protocol.errors import RequestError
from peernode.protocol.gc.expired_values import ExpiredValuePurger
from peernode.protocol.inputs import Delete, Put, WriteKeys
from peernode.protocol.kv.lww_writer import LwwWriter
from peernode.protocol.majority_time import MajorityTime
from peernode.protocol.membership.table import MemberState
from peernode.protocol.membership.topology.dialer import Dialer
from peernode.protocol.node import Node
from peernode.protocol.replica.replica import Replica
from peernode.protocol.replica.seq_ranges import Coverage
from peernode.protocol.replica.version_vector import VersionVector

from ..mutation import Seeded, after_init, caught_by, despite, mutants_of, noop, scripts_of, wrap
from .checks import require
from .fast_clocks import FastClocks
from .hosts import Plan, wrong_clock_plan
from .mutation import random_faults
from .scripted import keep_lineages
from .simulation import Swarm
from .tombstone_runs import without_faults


def apart_plan(_: int) -> Plan:
    """Return a plan in which two of three nodes can exchange writes only through the third."""
    return Plan(
        nodes=3,
        faults_s=10,
        quiet_s=25,
        writes_per_s=100,
        crash_every_s=30,
        sync_rows_max=1,
        full_check_steps=20,
        apart=("n2", "n3"),
    )


def flaky_links_plan(_: int) -> Plan:
    """Return a plan with frequent link resets and sync sessions of many chunks.

    It uses many keys, so that an overwrite does not soon hide a lost write.
    """
    return Plan(
        nodes=4,
        faults_s=5,
        quiet_s=25,
        writes_per_s=60,
        keys=600,
        link_loss_every_s=0.2,
        sync_rows_max=1,
        full_check_steps=20,
    )


def restore_plan(seed: int) -> Plan:
    """Return a plan in which disks are often rolled back to a backup."""
    return Plan(nodes=2 + seed % 4, restore_every_s=2)


def corruption_plan(_: int) -> Plan:
    """Return a plan with a short fault period, after which one row on one disk is corrupted."""
    return Plan(faults_s=5, quiet_s=30, alters=True)


def skewed_plan(_: int) -> Plan:
    """Return a plan with up to five seconds of clock skew and frequent crashes.

    A restarted node thus often writes before it has learned its peers' time.
    """
    return Plan(nodes=3, faults_s=10, quiet_s=15, skew_ms=5000, crash_every_s=1, writes_per_s=60)


def outage_of_the_dialed_node() -> None:
    """Keep n3 down until the faults end. It cannot dial n2, which does not have it as a seed either."""
    plan = without_faults(Plan(nodes=3, writes_per_s=2, outbound_only=("n2",)))
    swarm = Swarm(0, plan)
    swarm.at(plan.faults_s - 5, lambda: swarm.crash(swarm.hosts["n3"]))
    swarm.at(
        plan.faults_s - 0.1,
        lambda: require(swarm.views.state("n2", "n3") is not MemberState.ALIVE, "n2 does not miss n3"),
    )
    swarm.run()


def release_replies(turn: Turn) -> None:
    turn.effects += turn.after_commit
    turn.after_commit = []


@caught_by(random_faults(), "D1")
def replies_before_durable(patch):
    """Writes are acknowledged before they are durable."""
    wrap(
        patch, Node, "_effects_of", lambda original, self, turn: release_replies(turn) or original(self, turn)
    )


@caught_by(random_faults(), "D1")
def replies_mid_batch(patch):
    """All but the last request of an input batch are acknowledged before they are durable."""

    def handle_input(original, self, turn, input_):
        release_replies(turn)
        original(self, turn, input_)

    wrap(patch, Node, "handle_input", handle_input)


@caught_by(random_faults(), "D3")
def reverses_batches(patch):
    """The writes of a batch are applied in reverse order, so that the first write of a key wins."""

    def put_many(original, self, turn, keyspace, *columns):
        return original(self, turn, keyspace, *(column[::-1] for column in columns))[::-1]

    wrap(patch, LwwWriter, "put_many", put_many)


@caught_by(random_faults(), "S2")
def advertises_staged_rows(patch):
    """The version vector advances when rows are staged, instead of when they are durable."""

    def cover(original, self, turn, origin, first, last):
        original(self, turn, origin, first, last)
        self.vector[origin] = self.staged_head(origin)

    wrap(patch, VersionVector, "cover", cover)


@caught_by(random_faults(), "S2")
def vector_jumps_gaps(patch):
    """The version vector advances to the end of a batch although earlier entries are missing."""

    def merge_batch(original, self, turn, author, batch):
        if not original(self, turn, author, batch):
            self.versions.advance(turn, (author, batch.lineage), batch.last)
        return True

    wrap(patch, Replica, "merge_batch", merge_batch)


@caught_by(random_faults(), "S1")
def restart_reuses_seqs(patch):
    """Each boot numbers its writes from 1 in the lineage of the first, instead of a new one."""

    def reuse(node):
        versions = node.components.replica.versions
        versions.switch_lineage(versions.store_lineage)

    after_init(patch, Node, reuse)


def offers_no_relays(patch):
    """No member relays, so two members that fail to dial each other stay apart."""
    wrap(patch, Plan, "config_of", lambda config_of, *args: structs.replace(config_of(*args), relays=False))


@caught_by(despite(offers_no_relays, outage_of_the_dialed_node), "I9")
def never_redials_dead_member(patch):
    """A member that was declared dead is never dialed again."""
    patch.setattr(Dialer, "schedule_dead_redial", lambda self, node, *_: self.by_node.pop(node, None))
    patch.setattr(Dialer, "ensure_link", noop)


@caught_by(random_faults(), "L1")
def never_dials(patch):
    """Scheduled dials are never performed."""
    patch.setattr(Dialer, "dial_due", noop)


@caught_by(random_faults(), "D2")
def lowers_heads(patch):
    """Any received sequence number is copied into the version vector, even a lower one."""

    def lower_heads(node):
        replica = node.components.replica

        def advance(turn, origin, head):
            replica.commits.of(turn).covered[origin] = replica.versions.staged_coverage[origin] = Coverage(
                head
            )

        replica.versions.advance = advance

    after_init(patch, Node, lower_heads)


@caught_by(random_faults(), "T1")
def digest_keeps_expired_entries(patch):
    """Expired entries stay in the digest."""

    def keep_expired(node):
        digests = node.components.replica.digests
        digests.expire = lambda _, time_ms: setattr(digests, "swept_ms", time_ms)

    after_init(patch, Node, keep_expired)


@caught_by(random_faults(), "T1")
def purge_stores_no_digests(patch):
    """Digests are stored with writes, but not with the purge of expired values."""

    def stage_digests(original, self, turn, *, can_wait=False):
        if can_wait:
            original(self, turn, can_wait=True)

    wrap(patch, Replica, "stage_digests", stage_digests)


@caught_by(random_faults(), "T1")
def stores_stale_group_hashes(patch):
    """Commits store the group hashes that the node has started with."""

    def freeze_hashes(node):
        subtotals = node.components.replica.digests._subtotals
        hashes = subtotals.group_hashes()
        subtotals.group_hashes = lambda: hashes

    after_init(patch, Node, freeze_hashes)


@caught_by(random_faults(wrong_clock_plan), "H2")
def never_corrects_clock(patch):
    """A node takes timestamps from its own clock, without correcting it against its peers."""
    patch.setattr(ClusterTime, "_update_correction", noop)


@caught_by(Seeded(lambda seed: FastClocks(seed).run(), range(30)), "T1")
def holds_no_time(patch):
    """The median of the clocks that are connected decides."""
    patch.setattr(MajorityTime, "update", lambda _, clocks, *times: clocks.median_ms)


@caught_by(random_faults(restore_plan), "S1")
def rollback_keeps_lineage(patch):
    """A node continues its sequence numbers even if its data directory may have been rolled back."""
    keep_lineages(patch)


@caught_by(random_faults(corruption_plan), "S5")
def never_compares_digests(patch):
    """Equal version vectors are assumed to imply equal entries."""
    patch.setattr(DivergenceDetector, "on_heartbeat", noop)


@caught_by(random_faults(), "F1")
def refuses_all_writes(patch):
    """Every write is rejected, which is safe but useless."""

    def handle_input(original, self, turn, input_):
        if isinstance(input_, Put | Delete | WriteKeys):
            turn.reply_after_commit(input_.ref, RequestError("overloaded", "no"))
        else:
            original(self, turn, input_)

    wrap(patch, Node, "handle_input", handle_input)


@caught_by(random_faults(wrong_clock_plan), "V1")
def purges_by_local_clock(patch):
    """A value is purged as soon as it has expired by the local clock."""

    def use_local_clock(node):
        components = node.components
        components.value_purger.confirmed_ms = components.time.time_ms = components.time.steady_ms

    after_init(patch, Node, use_local_clock)


@caught_by(random_faults(), "V2")
def never_purges_values(patch):
    """Expired values are never purged."""
    patch.setattr(ExpiredValuePurger, "confirmed_ms", lambda *_: 0)


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """Each replication mutant violates its invariant."""
    mutant.assert_caught()


@pytest.mark.parametrize("script", scripts_of(mutants_of(__name__)))
def test_script_passes_without_mutants(script):
    """All invariants hold on the unmodified code."""
    script()


@pytest.mark.long
@pytest.mark.parametrize("plan", [apart_plan, skewed_plan], ids=["apart", "skewed"])
def test_real_node_passes_harsher_plans(plan: Callable[[int], Plan]) -> None:
    """All invariants hold if two nodes never meet, and if skewed nodes crash often."""
    Swarm(0, plan(0)).run()


@pytest.mark.long
def test_interrupted_sync_sessions_resume() -> None:
    """The unmodified node passes the plan with frequent link resets, and that plan does exercise resumed syncs."""

    def resumes(seed: int) -> bool:
        swarm = Swarm(seed, flaky_links_plan(seed))
        swarm.run()
        return any(
            host.node.components.sync_sender.resumed_count for host in swarm.hosts.values() if host.node
        )

    assert any(map(resumes, range(4)))
