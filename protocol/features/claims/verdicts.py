"""Judges the claims of a node from the completeness of its own stores and from what the members report.

Each method returns the reasons that speak against a claim, so an empty result means that the node may make it.
docs/reference/readiness.md defines the claims for users.
"""

from collections.abc import Iterable, Iterator
from shlex import quote

from msgspec.structs import replace

from ...antientropy.completeness import WAKING_REASON
from ...core.completeness import Completeness
from ...errors import RequestError
from ...keyspaces.placement import ShardId
from ...keyspaces.shard_directory import Holding
from ...lifecycle.formation import ClusterFormation
from ...membership.membership import Membership
from ...membership.table import MemberState
from ...recovery.first_sync import FIRST_SYNC_PENDING
from ...replica.messages import as_vector
from ...store_wiring import StoreComponents
from ...tokens.session import join_heads
from ...types import NodeId
from ...wire.fields import Head
from ..sharding.placement.initial_replicas import InitialReplicas
from ..sharding.replicas.local_replicas import LocalReplicas
from ..sharding.replicas.shard_map import ShardLocation, ShardMap
from ..sharding.replicas.supervisor import placement_of
from .messages import ROOT_STORE, StoreReport
from .survey import Survey
from .wording import STATE_TEXTS, group_by_keyspace, shards_text, short_list


class Claims:
    """Says whether this node is ready, has all data that it should, is in sync, and can make a complete backup."""

    def __init__(
        self,
        root: StoreComponents,
        membership: Membership,
        formation: ClusterFormation,
        shard_map: ShardMap,
        local: LocalReplicas,
        initial_replicas: InitialReplicas,
    ) -> None:
        self._root = root
        self._members = membership.table.members
        self._formation = formation
        self._map = shard_map
        self._local = local
        self._initial = initial_replicas
        self._label_of = root.cluster.label_of

    # Ready

    @property
    def first_sync_error(self) -> RequestError | None:
        """Why the root store is filling or is an uncompared copy, or None if it is neither."""
        if self._root.first_sync.is_forming:
            return self._formation.waiting_error(self._map.me)
        state = self._root.completeness.state
        if state is Completeness.COPIED and (awaited := self._root.completeness.awaited_members()):
            names = short_list(sorted(map(self._label_of, awaited)))
            return replace(FIRST_SYNC_PENDING, message=f"{FIRST_SYNC_PENDING.message} (waiting for {names})")
        return FIRST_SYNC_PENDING if state.awaits_first_sync else None

    def unready_reasons(self) -> list[str]:
        """Return why this node does not have its data yet. A node that is behind or damaged stays ready."""
        if (error := self.first_sync_error) is not None:
            return [f"{error.message}; {error.hint}"]
        if self._root.completeness.is_waking:
            return [f"this node is waking: {WAKING_REASON}"]
        return [
            f"this member is new, and has not yet received its replicas of {shards_text(name, shards)}; "
            f"to see what they wait for, run: peernode keyspace show {quote(name)} --shards"
            for name, shards in self._by_keyspace(self._initial.missing())
        ]

    def unreadable_reasons(self, *, has_started: bool) -> list[str]:
        """Return why some reads fail. A node that has not stored its start has neither links nor shard replicas."""
        if not has_started and self._root.keyspaces.sharded:
            return ["this node started on a full disk, and cannot serve sharded keyspaces until it has space"]
        is_damaged = self._root.completeness.state is Completeness.DAMAGED
        root = [f"this node {STATE_TEXTS[Completeness.DAMAGED]}"] if is_damaged else []
        return root or self._replica_problems(Completeness.DAMAGED)

    # Healthy

    def own_problems(self) -> list[str]:
        """Return why a store of this node that has had its first sync is not current."""
        root, problems = self._root.completeness, list[str]()
        if root.state is Completeness.BEHIND:
            problems.append(f"this node is behind: {root.lag_reason}")
        elif root.state is Completeness.DAMAGED:
            problems.append(f"this node {STATE_TEXTS[root.state]}")
        for state in (Completeness.BEHIND, Completeness.DAMAGED, Completeness.COPIED):
            problems += self._replica_problems(state) if state is not root.state else []
        if senders := self._broken_sync_senders():
            problems.append(
                f"this node has received only part of a sync from {short_list(senders)}; "
                "if no member will supply the rest, run: peernode sync skip"
            )
        return problems

    def _broken_sync_senders(self) -> list[str]:
        """Return the names of the unlinked peers whose unfinished sync has left one of the stores half synced.

        Linked peers are left out, because an unfinished sync with one of them already makes the store `behind`.
        """
        stores = (self._root, *(replica.components for replica in self._local.replicas.values()))
        receivers = (store.sync_receiver for store in stores)
        senders = {
            node
            for receiver in receivers
            for node in receiver.half_syncs.marks
            if not receiver.peers.is_linked(node)
        }
        return sorted(map(self._label_of, senders))

    def _replica_problems(self, state: Completeness) -> list[str]:
        shards = [
            shard
            for shard, own in self._local.replicas.items()
            if (own.is_withheld or self._local.ready(shard)) and own.completeness is state
        ]
        return [
            f"this node {STATE_TEXTS[state]} in {shards_text(name, indexes)}"
            for name, indexes in self._by_keyspace(shards)
        ]

    def member_problems(self) -> dict[NodeId, str]:
        """Return a description of each live member that has published that its root store is not current."""
        problems = {}
        for node, member in sorted(self._members.items()):
            record = member.record
            state = (
                Completeness.FILLING
                if record.forming and not self._root.first_sync.is_forming
                else record.completeness
            )
            if member.state is MemberState.ALIVE and (state or record.cannot_store):
                text = (
                    "cannot store writes: its disk is full or does not respond"
                    if record.cannot_store
                    else STATE_TEXTS[state]
                )
                problems[node] = f"{record.name} {text}"
        return problems

    def locations(self, keyspace: int) -> list[ShardLocation]:
        placement = placement_of(self._root.keyspaces.placed[keyspace])
        return [self._map.locate((keyspace, index), placement) for index in range(placement.shards)]

    # In sync

    def sync_problems(self, survey: Survey) -> list[str]:
        """Return why the members that have not left cannot be shown to hold the same writes in every store."""
        problems = self.unready_reasons() + self.own_problems()
        if self._root.gaps.has_unoffered:
            problems.append("this node has not yet passed on the writes that it holds beyond a gap")
        unreached = [node for node in self.unreached_members(survey) if not self._root.cluster.has_left(node)]
        if unreached:
            problems.append(
                f"no report from {short_list(map(self._label_of, unreached))}, which may have other writes"
            )
        for node, report in survey.of(ROOT_STORE).items():
            lag = self._root.sync_receiver.lag(node)
            if node != self._map.me and report.completeness:
                problems.append(f"{self._label_of(node)} {STATE_TEXTS[report.completeness]}")
            elif node != self._map.me and (lag.behind or lag.ahead) and not self._root.config.is_witness:
                problems.append(f"{self._label_of(node)} and this node have not yet exchanged all writes")
        differing = [shard for shard in self._shards() if not self._is_shard_in_sync(survey, shard)]
        return problems + [
            f"the replicas of {shards_text(name, shards)} are not known to hold the same writes"
            for name, shards in self._by_keyspace(differing)
        ]

    def _is_shard_in_sync(self, survey: Survey, shard: ShardId) -> bool:
        # A member that was stopped keeps its assignment, and misses writes until it is back or is replaced.
        holders = (holder for holder in self._map.holders(shard) if not self._root.cluster.has_left(holder))
        reports, expected = survey.of(shard), {*self._map.assigned(shard), *holders}
        vectors = {frozenset(head for head in report.heads if head[2]) for report in reports.values()}
        return (
            bool(reports)
            and expected <= reports.keys()
            and not any(report.completeness for report in reports.values())
            and len(vectors) <= 1
            and not self._map.disconnected(shard)
            and self._has_stored(shard, reports.get(self._map.me))
        )

    def _has_stored(self, shard: ShardId, own: StoreReport | None) -> bool:
        """Return whether this node's report is durable. Unlike those of its peers, it has not waited for a commit."""
        if own is None or (replica := self._local.replicas.get(shard)) is None:
            return True
        head_of = replica.components.replica.versions.checkpoints.head_of
        return all(head_of(origin) >= head for origin, head in as_vector(own.heads).items())

    # A complete backup

    def unreached_members(self, survey: Survey) -> list[NodeId]:
        """Return the members that store keys and have not answered, ordered by name."""
        listed = (
            node
            for node in survey.unreached
            if node in self._members and not self._members[node].record.witness
        )
        return sorted(listed, key=self._label_of)

    def members_ahead(self, survey: Survey) -> list[NodeId]:
        """Return the members that had reported writes to the root store which this node does not hold yet.

        A damaged member cannot send all of them, so a sync session that began after the survey stands for its heads.
        This node lists the keys that are affected as lost.
        """
        head_of, sync = self._root.replica.versions.checkpoints.head_of, self._root.sync_receiver
        drained = {node for node in sync.pulls.damaged if sync.peers.compared.get(node, 0) > survey.last_pull}
        return [
            node
            for node, report in survey.of(ROOT_STORE).items()
            if node != self._map.me
            and (node not in drained or sync.is_storing)
            and any(head_of(origin) < head for origin, head in as_vector(report.heads).items())
        ]

    def heads_to_read(self, survey: Survey, shard: ShardId) -> list[Head]:
        """Return the version vector that a replica must reach to hold all writes that were reported for a shard."""
        reports = survey.of(shard).values()
        return join_heads(
            *(report.heads for report in reports if report.completeness is not Completeness.FILLING)
        )

    # Removing a member

    def only_copies(self, node: NodeId) -> list[str]:
        """Describe the shards of which no other member has a complete replica."""

        def is_only_copy(shard: ShardId) -> bool:
            holders = {other for other, state in self._map.holders(shard).items() if state >= Holding.READY}
            return holders == {node} or (not holders and node in self._map.forgotten_holders(shard))

        return [
            shards_text(name, numbers)
            for name, numbers in self._by_keyspace(filter(is_only_copy, self._shards()))
        ]

    def _shards(self) -> Iterator[ShardId]:
        for definition in self._root.keyspaces.sharded.values():
            yield from ((definition.id, index) for index in range(placement_of(definition).shards))

    def _by_keyspace(self, shards: Iterable[ShardId]) -> Iterator[tuple[str, list[int]]]:
        return group_by_keyspace(self._root.keyspaces.placed, shards)
