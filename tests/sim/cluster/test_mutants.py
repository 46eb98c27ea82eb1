"""Mutation tests: deliberately broken nodes that show that each invariant check can fail.

Each mutant changes one decision of a node. `MUTANTS` lists the invariant that it must violate.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from peernode.protocol.antientropy.pull_session import PullSession
from peernode.protocol.core.effects import Effect
from peernode.protocol.core.rows import Entry
from peernode.protocol.core.turn import Turn
from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import Delete, Input, Put, WriteKeys
from peernode.protocol.membership.table import MemberState
from peernode.protocol.node import Node
from peernode.protocol.replica.messages import Batch
from peernode.protocol.replica.replica import DIGESTS_META_KEY, HLC_META_KEY
from peernode.protocol.replica.seq_ranges import Coverage
from peernode.protocol.types import NodeId

from .checks import Violation, require
from .hosts import Plan, plan_of, wrong_clock_plan
from .mutation import assert_caught
from .simulation import Swarm
from .tombstone_runs import without_faults

SEEDS = range(40)


class RepliesBeforeDurable(Node):
    """Mutant that acknowledges writes before they are durable."""

    def _effects_of(self, turn: Turn) -> list[Effect]:
        turn.effects += turn.after_commit
        turn.after_commit = []
        return super()._effects_of(turn)


class RepliesMidBatch(Node):
    """Mutant that acknowledges all but the last request of an input batch before they are durable."""

    def handle_input(self, turn: Turn, input_: Input) -> None:
        turn.effects += turn.after_commit
        turn.after_commit = []
        super().handle_input(turn, input_)


class ReversesBatches(Node):
    """Mutant that applies the writes of a batch in reverse order, so that the first write of a key wins."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        put_many = self.components.lww_writer.put_many

        def put_reversed(turn: Turn, keyspace: int, *columns: Any) -> list[Entry]:
            return put_many(turn, keyspace, *(column[::-1] for column in columns))[::-1]

        self.components.lww_writer.put_many = put_reversed  # type: ignore[method-assign, assignment]


class AdvertisesStaged(Node):
    """Mutant whose version vector advances when rows are staged, instead of when they are durable."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        advance = self.components.replica.versions.cover

        def cover(turn: Turn, origin: Any, first: int, last: int) -> None:
            advance(turn, origin, first, last)
            self.components.replica.versions.vector[origin] = self.components.replica.versions.staged_head(
                origin
            )

        self.components.replica.versions.cover = cover  # type: ignore[method-assign]


class CutsAtTheEnd(Node):
    """Mutant that ends a sync by adopting the peer's current version vector, not that of the transferred snapshot."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        complete = self.components.sync_receiver._complete

        def complete_later(turn: Turn, session: PullSession) -> None:
            session.cut = session.cut | self.components.sync_receiver.peer_heads.get(session.node, {})
            complete(turn, session)

        self.components.sync_receiver._complete = complete_later  # type: ignore[method-assign]


class JumpsGaps(Node):
    """Mutant that advances its version vector to the end of a batch although earlier entries are missing."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        merge = self.components.replica.merge_batch

        def merge_batch(turn: Turn, author: NodeId, batch: Batch) -> bool:
            if not merge(turn, author, batch):
                self.components.replica.versions.advance(turn, (author, batch.lineage), batch.last)
            return True

        self.components.replica.merge_batch = merge_batch  # type: ignore[method-assign]


class ReusesSeqs(Node):
    """Mutant that restarts its sequence numbers from 1 at each boot."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.components.replica.versions.next_seq = 1


class ForgetsTheClock(Node):
    """Mutant whose hybrid logical clock forgets all issued and observed timestamps at a restart."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        assert HLC_META_KEY
        self.components.clock.last = 0


class LastArrivalWins(Node):
    """Mutant on which the entry that arrives last wins, whatever its version."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.components.replica.newest = lambda full_key: None  # type: ignore[method-assign]
        self.components.replica.newest_many = lambda _, keys: [None] * len(keys)  # type: ignore[method-assign]


class NeverRedialsDead(Node):
    """Mutant that never redials a member that it has declared dead."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        dialer = self.components.membership.dialer
        dialer.schedule_dead_redial = lambda node, *_: dialer.by_node.pop(node, None)  # type: ignore[method-assign]
        dialer.ensure_link = lambda *_, **__: None  # type: ignore[method-assign]


class NeverDials(Node):
    """Mutant that never performs its scheduled dials."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.components.membership.dialer.dial_due = lambda *_: None  # type: ignore[method-assign]


class LowersHeads(Node):
    """Mutant that copies any received sequence number into its version vector, even a lower one."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)

        def lower(turn: Turn, origin: Any, head: int) -> None:
            self.components.replica.commits.of(turn).covered[
                origin
            ] = self.components.replica.versions.staged_coverage[origin] = Coverage(head)

        self.components.replica.versions.advance = lower  # type: ignore[method-assign]


class CountsTheExpired(Node):
    """Mutant that keeps expired entries in its digest."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        assert DIGESTS_META_KEY
        digests = self.components.replica.digests

        def move_on(_: Any, time_ms: int) -> None:
            digests.swept_ms = time_ms

        digests.expire = move_on  # type: ignore[method-assign]


class PurgesWithoutItsDigests(Node):
    """Mutant that stores its digests with writes, but not with the purge of expired values."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        stage_digests = self.components.replica.stage_digests

        def with_writes_only(turn: Turn, *, can_wait: bool = False) -> None:
            if can_wait:
                stage_digests(turn, can_wait=True)

        self.components.replica.stage_digests = with_writes_only  # type: ignore[method-assign]


class StoresStaleGroups(Node):
    """Mutant whose commits store the group hashes that it has started with."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        subtotals = self.components.replica.digests._subtotals
        hashes = subtotals.group_hashes()
        subtotals.group_hashes = lambda: hashes  # type: ignore[method-assign]


class PullsNothing(Node):
    """Mutant that never starts a sync session."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.components.sync_receiver._start_next = lambda turn: None  # type: ignore[method-assign]


class KeepsItsTimestamps(Node):
    """Mutant that never retracts the entries that it wrote with a wrong clock."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.components.clock_repair.tick = lambda turn: None  # type: ignore[method-assign]


class TrustsItsClock(Node):
    """Mutant that takes timestamps from its own clock, without correcting it against its peers."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.components.time._update_correction = lambda: None  # type: ignore[method-assign]


class ReusesReservedSeqs(Node):
    """Mutant that reuses the sequence numbers of writes that were acknowledged from memory and lost in a crash."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.components.replica.versions.next_seq = self.components.replica.versions.own_head + 1


class TrustsItsDirectory(Node):
    """Mutant that continues its sequence numbers even if its data directory may have been rolled back."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.components.write_gate._start_new_lineage = lambda turn, why: None  # type: ignore[method-assign]


class ComparesNothing(Node):
    """Mutant that never compares digests, assuming that equal version vectors imply equal entries."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.components.divergence.on_heartbeat = lambda *_: None  # type: ignore[method-assign]


class AlarmsAtOnce(Node):
    """Mutant that mistakes entries that arrived out of order for a divergence between replicas."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.components.replica.digest_history.record_entry = lambda *_: None  # type: ignore[method-assign]
        self.components.divergence._is_confirmed = lambda *_: True  # type: ignore[method-assign]


class RefusesAll(Node):
    """Mutant that rejects every write, which is safe but useless."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._handlers |= dict.fromkeys((Put, Delete, WriteKeys), self._refuse)

    def _refuse(self, turn: Turn, write: Put | Delete | WriteKeys) -> None:
        turn.reply_after_commit(write.ref, RequestError("overloaded", "no"))


Mutant = tuple[type[Node], str, Callable[[int], Plan]]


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


class ErasesByItsClock(Node):
    """Mutant that purges a value as soon as it has expired by the local clock."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.components.value_purger.confirmed_ms = self.components.time.steady_ms  # type: ignore[method-assign]
        self.components.time.time_ms = self.components.time.steady_ms  # type: ignore[method-assign]


class ErasesNothing(Node):
    """Mutant that never purges expired values."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.components.value_purger.confirmed_ms = lambda _: 0  # type: ignore[method-assign]


MUTANTS: list[Mutant] = [
    (RepliesBeforeDurable, "D1", plan_of),
    (RepliesMidBatch, "D1", plan_of),
    (ReversesBatches, "D3", plan_of),
    (AdvertisesStaged, "S2", plan_of),
    (CutsAtTheEnd, "S2", flaky_links_plan),
    (JumpsGaps, "S2", plan_of),
    (ReusesSeqs, "S1", plan_of),
    (ForgetsTheClock, "H1", skewed_plan),
    (LastArrivalWins, "S", plan_of),
    (NeverDials, "L1", plan_of),
    (LowersHeads, "D2", plan_of),
    (CountsTheExpired, "T1", plan_of),
    (PurgesWithoutItsDigests, "T1", plan_of),
    (StoresStaleGroups, "T1", plan_of),
    (PullsNothing, "S5", plan_of),
    (ComparesNothing, "S5", corruption_plan),
    (AlarmsAtOnce, "C1", plan_of),
    (RefusesAll, "F1", plan_of),
    (KeepsItsTimestamps, "S5", wrong_clock_plan),
    (TrustsItsClock, "H2", wrong_clock_plan),
    (ErasesByItsClock, "V1", wrong_clock_plan),
    (ErasesNothing, "V2", plan_of),
    (TrustsItsDirectory, "S1", restore_plan),
    (ReusesReservedSeqs, "S1", restore_plan),
]


@pytest.mark.parametrize(("mutant", "check", "plan"), MUTANTS, ids=[kind.__name__ for kind, _, _ in MUTANTS])
def test_mutant_is_caught(mutant: type[Node], check: str, plan: Callable[[int], Plan]) -> None:
    """Each replication mutant violates its expected invariant for at least one seed."""
    assert_caught(mutant, check, plan, SEEDS)


def run_outage_of_the_dialed_node(node_class: type[Node]) -> None:
    """Keep n3 down until the faults end. It cannot dial n2, which does not have it as a seed either."""
    plan = without_faults(Plan(nodes=3, writes_per_s=2, outbound_only=("n2",)))
    swarm = Swarm(0, plan, node_class)
    swarm.at(plan.faults_s - 5, lambda: swarm.crash(swarm.hosts["n3"]))
    swarm.at(
        plan.faults_s - 0.1,
        lambda: require(swarm.views.state("n2", "n3") is not MemberState.ALIVE, "n2 does not miss n3"),
    )
    swarm.run()


def test_never_redialing_a_dead_member_is_caught() -> None:
    """A member that cannot dial is found again after its restart, except by `NeverRedialsDead`.

    Random faults rarely catch this mutant, because a returning member usually dials the others itself.
    """
    run_outage_of_the_dialed_node(Node)
    with pytest.raises(Violation, match=r"^I9"):
        run_outage_of_the_dialed_node(NeverRedialsDead)


@pytest.mark.parametrize("plan", [apart_plan, skewed_plan], ids=["apart", "skewed"])
def test_real_node_passes_the_mutant_plans(plan: Callable[[int], Plan]) -> None:
    """The unmodified node passes the harsher plans, so a failure under them is caused by the mutant."""
    Swarm(0, plan(0)).run()


def test_interrupted_sync_sessions_resume() -> None:
    """The unmodified node passes the plan with frequent link resets, and that plan does exercise resumed syncs."""

    def resumes(seed: int) -> bool:
        swarm = Swarm(seed, flaky_links_plan(seed))
        swarm.run()
        return any(
            host.node.components.sync_sender.resumed_count for host in swarm.hosts.values() if host.node
        )

    assert any(map(resumes, range(4)))
