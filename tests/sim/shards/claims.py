"""Judges the claims that a node makes without asking anyone: an absent key, a listing, ready, healthy, the primary.

What a node can know by itself is judged after each of its turns. What it learns from others is judged after each
step, once the faults have been the same for `NEWS_S`. questions.py judges the claims that rest on a survey.
"""

from collections.abc import Iterator
from itertools import combinations
from typing import TYPE_CHECKING

from peernode.protocol.config import Config
from peernode.protocol.core.completeness import Completeness
from peernode.protocol.core.effects import Effect, Stage
from peernode.protocol.errors import RequestError
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE, SYSTEM_KEYSPACE
from peernode.protocol.keyspaces.shard_directory import HOLDINGS_PREFIX, directory_key
from peernode.protocol.membership.table import MemberState
from peernode.protocol.types import FullKey

from ..cluster.checks import require
from ..cluster.fakes import Disk
from .network import STEP_S, Machine
from .simulation import NAME, TIMING
from .truth import ROOT, is_whole, names

if TYPE_CHECKING:
    from .claim_cluster import ClaimCluster

BEHIND_S = Config("", "").behind_s
NEWS_S = TIMING["heartbeat_s"] + 2 * BEHIND_S + BEHIND_S + 4 * STEP_S
"""How long a claim about other members may lag: a heartbeat announces a write, two samples of the lag pass, the
state is held back from the member record for `behind_s`, and the record or the shard directory spreads.
"""
DETECTION_S = NEWS_S + TIMING["silence_s"]
"""The same bound for a member to which the node has no link, so that it first has to detect a failure."""


class ClaimChecks:
    """Compares what each node would tell a client with the `Truth`."""

    def __init__(self, cluster: ClaimCluster) -> None:
        self._cluster, self._truth, self._counts = cluster, cluster.truth, cluster.checks.counts
        self._was_ready: set[Disk] = set()
        self._missed: dict[Machine, dict[int, set[FullKey]]] = {}
        """For each store of a restarted node, the keys that all other copies had when it started."""
        self._booted_s: dict[Machine, float] = {}
        self.is_steady = False
        """Whether only writes happen, so that every node must stay healthy."""
        self.known_rollbacks: list[int] = []

    def on_boot(self, machine: Machine) -> None:
        truth = self._truth
        self._booted_s[machine] = self._cluster.now_s
        self._missed[machine] = {
            store: truth.common_keys(
                store, [it for at, it in truth.copies(store).items() if at is not machine]
            )
            for store in truth.stores
            if (disk := truth.disk_of(machine, store)) and is_whole(disk)
        }

    def on_disk_replaced(self, machine: Machine, backup: Disk | None) -> None:
        """Allow for a peer that no longer has what a restarted node has missed."""
        self._missed.clear()
        if backup:
            self._was_ready.add(backup)

    def on_stored(self, machine: Machine, stage: Stage) -> None:
        """Ignore commits, which change no claim until the node hears of them."""

    def on_turn(self, machine: Machine, effects: list[Effect]) -> None:
        for store in self._truth.stores:
            self._check_reads(machine, store)
        self._check_ready(machine)
        self._check_restart(machine)
        if self.is_steady and self._cluster.rollbacks_found() == self.known_rollbacks:
            problems = self.health_problems(machine)
            require(not problems, f"flapping: under continuous writes, {machine} reports {problems}")

    def on_step(self) -> None:
        cluster = self._cluster
        if cluster.now_s < self._truth.changed_s + NEWS_S:
            return
        for machine in cluster.running():
            if trouble := next(self._troubles(self._known_members(machine)), ""):
                self._counts["denied health"] += 1
                require(self.health_problems(machine), f"healthy: {machine} is healthy, but {trouble}")
            for shard in range(cluster.placement.shards):
                self._check_primary(machine, shard)

    def health_problems(self, machine: Machine) -> list[str]:
        """Return what `health` reports about members, stores and shards."""
        queries, claims = machine.node.queries, machine.node.components.claims
        shards = (it for keyspace in queries.shards.definitions for it in claims.locations(keyspace))
        return [
            *claims.unready_reasons(),
            *claims.own_problems(),
            *claims.member_problems().values(),
            *(f"shard {it.shard} is {it.state}" for it in shards if it.state not in ("ok", "moving")),
            *(
                f"{it.record.name} is {it.state}"
                for it in queries.members.values()
                if it.state is not MemberState.ALIVE
            ),
        ]

    # What a node can know by itself

    def _check_reads(self, machine: Machine, store: int) -> None:
        """Check that no read or listing denies a settled key. Reads may be stale, so later keys may be missing."""
        components = self._cluster.serving(machine, store)
        if components is None or not (
            lacking := self._truth.settled[store] - components.store.entries.keys()
        ):
            return
        if components.store in self._truth.restored and components.completeness.state is Completeness.COPIED:
            return  # a copy serves what it has, for as long as it says that it is one
        reader, keyspace = components.key_reader, DEFAULT_KEYSPACE if store == ROOT else NAME
        time_ms = self._cluster.instant(machine).wall_ms
        self._counts["refused reads"] += 1
        denied = {it for it in lacking if reader.get(keyspace, it[1], time_ms) is None}
        require(not denied, f"absence: {machine} does not find {names(denied)}")
        if not isinstance(page := reader.scan(keyspace, b"", None, 1000, time_ms), RequestError):
            omitted = {it for it in lacking if it[1] not in page.corrupt}
            require(not omitted, f"listing: {machine} leaves out {names(omitted)}")

    def _check_ready(self, machine: Machine) -> None:
        """Check that a ready node has the settled keys: always in its root store, and at first in its shards."""
        truth, is_new = self._truth, machine.disk not in self._was_ready
        # A damaged store stays ready. `_check_reads` makes it admit to each key that it lacks.
        lacking = truth.settled[ROOT] - machine.disk.entries.keys() - truth.damaged
        if not (lacking or is_new) or machine.node.components.claims.unready_reasons():
            return
        require(not lacking, f"ready: {machine} is ready without {names(lacking)}")
        self._was_ready.add(machine.disk)
        identities = {machine.id, self._cluster.predecessors.get(machine)}
        for shard in range(self._cluster.placement.shards):
            if identities.intersection(self._cluster.assigned(machine, shard)):
                disk = truth.disk_of(machine, shard) or Disk()
                lacking = truth.settled[shard] - disk.entries.keys() - truth.damaged
                require(not lacking, f"ready: {machine} is ready without {names(lacking)} of shard {shard}")

    def _check_restart(self, machine: Machine) -> None:
        """Check that a restarted node is not healthy before it has what it missed, unless it has been alone."""
        missed = self._missed.get(machine, {})
        if not machine.node.queries.members:  # it was rolled back to a time when it had no peer to wait for
            missed.clear()
        is_late = self._cluster.now_s >= self._booted_s[machine] + BEHIND_S
        for store, keys in list(missed.items()):
            disk = self._truth.disk_of(machine, store)
            lacking = keys - disk.entries.keys() if disk else set()
            if not lacking or (
                is_late and self._truth.whole_copies(store).keys().isdisjoint(machine.links.values())
            ):
                del missed[store]
            else:
                self._counts["denied health"] += 1
                require(
                    self.health_problems(machine),
                    f"healthy: {machine} has restarted, and is healthy without {names(lacking)}",
                )

    # What a node learns from others

    def _known_members(self, machine: Machine) -> list[Machine]:
        """Return the members about which a node must know by now. One that has never reached it is none."""
        has_detected = self._cluster.now_s >= self._truth.changed_s + DETECTION_S
        listed = machine.node.queries.members if has_detected else ()
        return [
            it
            for it in self._cluster.machines
            if it is machine or it in machine.links.values() or it.id in listed
        ]

    def _troubles(self, members: list[Machine]) -> Iterator[str]:
        """Describe each reason why these members are not healthy."""
        cluster = self._cluster
        yield from (f"{it} is stopped" for it in members if not it.node)
        yield from (f"the disk of {it} is full" for it in members if it in cluster.full_disks)
        for store in self._truth.stores:
            holders = [it for it in members if store == ROOT or it in self._assigned_copies(store)]
            for machine in holders:
                if lacking := self._overdue_keys(machine, store, holders):
                    yield f"{machine} lacks {names(lacking)}"
            # Other members pass on the writes to a root store, but not those to a shard.
            for one, other in combinations(holders, 2) if store != ROOT else ():
                if frozenset((one, other)) in cluster.cuts:
                    yield f"{one} and {other} hold shard {store}, and cannot reach each other"

    def _check_primary(self, machine: Machine, shard: int) -> None:
        """Check that a node prefers a replica which has everything to one that cannot store writes or lags."""
        cluster, copies = self._cluster, self._assigned_copies(shard)
        if (primary := cluster.primary(machine, shard)) not in copies:
            return
        for other in copies.keys() & {machine, *machine.links.values()} - {primary}:
            if not self._is_sound(other, shard) or self._cannot_know(machine, other):
                continue
            self._counts["primaries"] += 1
            require(
                primary not in cluster.full_disks,
                f"primary: {machine} prefers {primary}, whose disk is full, to {other}",
            )
            # Only a link reveals the lag, and only the root store carries the news.
            if other in primary.links.values() and not (cluster.slow_links or cluster.full_disks):
                lacking = self._overdue_keys(primary, shard, [other])
                require(not lacking, f"primary: {machine} prefers {primary}, which lacks {names(lacking)}")

    def _cannot_know(self, machine: Machine, other: Machine) -> bool:
        """Return whether a fault keeps another's row of the shard directory from a node, which is then behind."""
        row_key = (SYSTEM_KEYSPACE, directory_key(HOLDINGS_PREFIX, self._cluster.definition.id, other.id))
        stored = machine.disk.entries.get(row_key)
        is_slow = any(receiver is machine for _, receiver in self._cluster.slow_links)
        return (is_slow or machine in self._cluster.full_disks) and stored != other.disk.entries.get(row_key)

    def _is_sound(self, machine: Machine, shard: int) -> bool:
        """Return whether no fault affects a replica, so that it has no excuse for not being current."""
        cluster, disk = self._cluster, self._truth.disk_of(machine, shard)
        is_hindered = any(it[1] is machine for it in (*cluster.holds, *cluster.slow_links))
        return not (
            is_hindered or machine in cluster.full_disks or disk in self._truth.restored or disk.is_damaged
        ) and not self._overdue_keys(machine, shard, cluster.machines)

    def _assigned_copies(self, shard: int) -> dict[Machine, Disk]:
        """Return the holders of a whole replica that are meant to keep it. A move is no reason to be unhealthy."""
        views = [self._cluster.assigned(it, shard) for it in self._cluster.running()]
        copies = self._truth.whole_copies(shard).items()
        return {machine: disk for machine, disk in copies if all(machine.id in it for it in views)}

    def _overdue_keys(self, machine: Machine, store: int, sources: list[Machine]) -> set[FullKey]:
        """Return the keys that one of `sources` has and `machine` lacks, although they are older than `NEWS_S`."""
        truth, before_s = self._truth, self._cluster.now_s - NEWS_S
        held = {
            key
            for at, disk in truth.whole_copies(store).items()
            if at in sources
            for key in truth.spreading_keys(disk, store, sources)
        }
        lacking = held - truth.disk_of(machine, store).entries.keys()
        return {it for it in lacking if truth.acknowledged_s[store][it] <= before_s}
