"""Clients that ask for the claims which must be exact: in sync, a complete backup, ok to stop, leave, and WAIT.

Each question drives the core as the API layer does, and a yes is compared with what was on the disks when it was
asked. A fault that strikes before the answer voids the question, because the reports were true when they were made.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from peernode.protocol.features.claims.survey import Survey, SurveyStores
from peernode.protocol.features.sharding.forwarding.write_positions import WritePositions, count_copies
from peernode.protocol.inputs import WaitForHeads, WaitForReplicas
from peernode.protocol.outcomes import CountResult, Done
from peernode.protocol.types import FullKey

from ..cluster.checks import require
from .network import Machine
from .truth import ROOT, is_whole, names

if TYPE_CHECKING:
    from .claim_cluster import ClaimCluster

CLAIMS = ("in sync", "ok to stop", "leave", "backup")


class Question:
    """Asks one node for all of `CLAIMS` with one survey. `refusals` has those that it has not made, with reasons."""

    def __init__(self, cluster: ClaimCluster, machine: Machine) -> None:
        self._cluster, self._truth, self._machine = cluster, cluster.truth, machine
        self._components, self._changed_s = machine.node.components, cluster.truth.changed_s
        self._own = self._components.surveyor.own_reports()
        # A member that has just joined through another one is not yet part of this node's cluster.
        self._members = [
            it for it in cluster.machines if it is machine or it.id in machine.node.queries.members
        ]
        self._held = {store: self._held_keys(store) for store in self._truth.stores}
        self._survey: Survey | None = None
        self._unread = set(self._truth.stores)
        self.refusals: dict[str, object] = dict.fromkeys(CLAIMS, "no answer")
        cluster.note("ask", machine)
        cluster.handle(machine, SurveyStores(lambda it: machine.inbox.append(lambda _: self._on_survey(it))))

    @property
    def is_void(self) -> bool:
        return self._truth.changed_s != self._changed_s

    def _held_keys(self, store: int) -> dict[Machine, set[FullKey]]:
        """Return the keys of each member. A filling root store accepts writes, but a filling replica does not."""
        copies = self._truth.copies(store) if store == ROOT else self._truth.whole_copies(store)
        present = [self._machine, *self._machine.links.values()]
        return {
            at: self._truth.spreading_keys(disk, store, present)
            for at, disk in copies.items()
            if at in self._members
        }

    def _on_survey(self, survey: object) -> None:
        if self.is_void or not isinstance(survey, Survey):
            return
        self._survey, stop_check = survey, self._components.stop_check
        self._judge("in sync", self._components.claims.sync_problems(survey), self._check_in_sync)
        self._judge("ok to stop", stop_check.verdict(self._own, survey).reasons, self._check_stop)
        self._judge("leave", stop_check.leave_refusal(self._own, survey), self._check_leave)
        self._machine.inbox.append(lambda _: self._read_root())

    def _judge(self, claim: str, reasons: object, check: Callable[[], None]) -> None:
        self._cluster.checks.counts[f"{'not ' * bool(reasons)}{claim}"] += 1
        self.refusals[claim] = reasons
        if not reasons:
            del self.refusals[claim]
            check()

    def _check_in_sync(self) -> None:
        for store, held in self._held.items():
            for machine in held:
                if disk := self._truth.disk_of(machine, store):
                    lacking = set().union(*held.values()) - disk.entries.keys()
                    require(
                        not lacking, f"in sync: says {self._machine}, but {machine} lacks {names(lacking)}"
                    )

    def _check_stop(self) -> None:
        for store in self._truth.stores:
            # What was configured without redundancy only causes a warning.
            if (len(self._members) if store == ROOT else self._cluster.placement.replicas) > 1:
                self._check_others_hold("ok to stop", store, self._cluster.running())

    def _check_leave(self) -> None:
        """Check the root store, since shards are handed off. A node that reaches no member may leave regardless."""
        if len(self._survey.unreached) < len(self._machine.node.queries.members) and is_whole(
            self._machine.disk
        ):
            self._check_others_hold("leave", ROOT, self._cluster.machines)

    def _check_others_hold(self, claim: str, store: int, candidates: list[Machine]) -> None:
        machine, truth = self._machine, self._truth
        others = {at: it for at, it in truth.copies(store).items() if at is not machine and at in candidates}
        require(
            any(map(is_whole, others.values())), f"{claim}: says {machine}, the last copy of store {store}"
        )
        alone = self._held[store].get(machine, set()).difference(*(it.entries for it in others.values()))
        require(not alone, f"{claim}: says {machine}, which alone has {names(alone)}")

    # A backup reads each store once it has caught up with the survey.

    def on_step(self) -> None:
        if self._survey is None or self.is_void or "backup" not in self.refusals:
            return
        self._read_root()
        for shard in sorted(self._unread - {ROOT}):
            if primary := self._cluster.primary(self._machine, shard):
                heads = self._components.claims.heads_to_read(
                    self._survey, (self._cluster.definition.id, shard)
                )
                self._cluster.submit(primary, shard, WaitForHeads(self._reader(primary, shard), tuple(heads)))

    def _read_root(self) -> None:
        can_read = not (self.is_void or self._machine.node.queries.root_store.filling_error)
        if can_read and not self._components.claims.members_ahead(self._survey):
            self._reader(self._machine, ROOT)(Done())

    def _reader(self, source: Machine, store: int) -> Callable[[object], None]:
        def on_response(outcome: object) -> None:
            if outcome == Done() and not self.is_void and store in self._unread:
                self._check_backup(source, store)

        return on_response

    def _check_backup(self, source: Machine, store: int) -> None:
        """Check that a backup has the keys of all members that it does not name, or lists them as lost."""
        named = self._components.claims.unreached_members(self._survey)
        if (components := self._cluster.serving(source, store)) is None:
            return
        due = set().union(*(keys for at, keys in self._held[store].items() if at.id not in named))
        lacking = due - components.store.entries.keys() - components.replica.lost_keys.keys
        require(not lacking, f"backup: through {self._machine}, {source} lacks {names(lacking)}")
        self._unread.remove(store)
        if not self._unread:
            self._cluster.checks.counts["backup"] += 1
            del self.refusals["backup"]


@dataclass
class WaitingClient:
    """A Redis client of `machine` that writes at the primaries, and asks how many replicas hold its writes."""

    cluster: ClaimCluster
    machine: Machine
    positions: WritePositions = field(default_factory=WritePositions)
    keys: list[FullKey] = field(default_factory=list)
    count: int | None = None
    """The answer to the last WAIT."""

    def put(self, shard: int = 0) -> None:
        def on_written(key: FullKey) -> None:
            entry = replica.components.store.entries[key]
            self.positions.add(replica.shard, (entry.origin, entry.seq))
            self.keys.append(key)

        primary = self.cluster.primary(self.machine, shard)
        if primary and (replica := self.cluster.ready(primary, shard)):
            self.cluster.write(primary, shard, on_written)

    def wait(self) -> None:
        requests = [it for positions in self.positions.rounds() for it in positions.items()]
        keys, counts = list(self.keys), []

        def on_count(outcome: object) -> None:
            counts.append(outcome.number if isinstance(outcome, CountResult) else 0)
            if len(counts) == len(requests):
                self._check(keys, min(counts))

        for (_, shard), position in requests:
            primary = self.cluster.primary(self.machine, shard)
            if not (replica := primary and self.cluster.ready(primary, shard)):
                on_count(None)
            elif position[0] == replica.components.replica.origin:
                self.cluster.submit(
                    primary, shard, WaitForReplicas(on_count, self.cluster.placement.replicas - 1, 1000)
                )
            else:
                on_count(CountResult(count_copies(replica, position)))

    def _check(self, keys: list[FullKey], count: int) -> None:
        self.count = count
        self.cluster.checks.counts["confirmed waits"] += bool(count)
        unconfirmed = {it for it in keys if len(self.cluster.truth.holders[it]) <= count}
        require(not unconfirmed, f"wait: {self.machine} counts {count} replicas of {names(unconfirmed)}")
