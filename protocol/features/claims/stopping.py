"""Judges whether a node can be stopped, or can leave, without the loss of a write or of availability.

The node's own version vectors are taken once, when the question is asked, and are compared with later surveys.
Under continuous writes the answer is therefore yes as soon as the other members have what was acknowledged before.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from ...commit.reconfig.voter_sets import VoterSets
from ...core.completeness import Completeness
from ...errors import RequestError
from ...keyspaces.definitions import KeyspaceDefinition
from ...keyspaces.placement import ShardId
from ...keyspaces.voter_identity import VoterId
from ...membership.membership import Membership
from ...membership.table import MemberState
from ...replica.messages import as_truncated_heads, as_vector
from ...store_wiring import StoreComponents
from ...types import NodeId
from ..conditions.component import Conditions
from ..sharding.replicas.local_replicas import LocalReplicas
from ..sharding.replicas.shard_map import ShardMap
from ..sharding.replicas.supervisor import placement_of
from .messages import ROOT_STORE, StoreId, StoreReport
from .survey import Survey
from .wording import STATE_TEXTS, shards_text, short_list

OwnReports = Mapping[StoreId, StoreReport]
"""This node's reports on its stores at the time of the question."""


class StopVerdict(NamedTuple):
    """Why a node should not be stopped now, and what stopping it would interrupt because it has no redundancy."""

    reasons: list[str]
    warnings: list[str]


class StopCheck:
    """Compares what this node holds with what the other members hold."""

    def __init__(
        self,
        root: StoreComponents,
        membership: Membership,
        voter_sets: VoterSets,
        conditions: Conditions,
        shard_map: ShardMap,
        local: LocalReplicas,
    ) -> None:
        self._root = root
        self._membership = membership
        self._voter_sets, self._conditions = voter_sets, conditions
        self._map = shard_map
        self._local = local
        self._label_of = root.cluster.label_of

    def verdict(self, own: OwnReports, survey: Survey) -> StopVerdict:
        """Judge whether every keyspace, shard and majority stays available, with all writes in `own`."""
        verdict, peers = StopVerdict([], []), self._root.cluster.lasting_data_peers()
        if self._root.completeness.state.awaits_first_sync and not peers:
            verdict.reasons.append(
                "this node has not yet reached its cluster, and knows nothing about the members"
            )
        elif not peers:
            if not self._root.config.is_leaf:  # a leaf has no peers, but its members hold its keys
                verdict.warnings.append(
                    "no other member stores data, so all keys are unavailable while this node is down"
                )
        elif obstacle := self._obstacle(ROOT_STORE, self._root, own, survey, peers):
            verdict.reasons.append(f"the keyspaces that every member stores {obstacle}")
        elif self._root.completeness.state.awaits_first_sync:
            verdict.reasons.append(
                "this node awaits its first sync, and may not know all keyspaces and shards"
            )
        if cut_off := [node for node in survey.paths if survey.without_other_relay(node)]:
            names = short_list(sorted(map(self._label_of, cut_off)))
            verdict.warnings.append(
                f"{names} would lose their paths to each other, and any majority or shard that needs them, "
                "because no other member can relay"
            )
        for definition in self._root.keyspaces.all():
            if definition.id in self._root.keyspaces.sharded:
                self._check_shards(verdict, definition, own, survey)
            else:
                self._check_voters(verdict, definition, survey)
        self._check_conditions(verdict, survey)
        return verdict

    def _check_conditions(self, verdict: StopVerdict, survey: Survey) -> None:
        """Add what the loss of this node's role in deciding conditions would cost."""
        view, me = self._conditions.views.current, self._conditions.candidates.me
        if view is None or self._conditions.is_bypassed:
            return
        holders = [holder for holder in (view.decider, view.backup, view.arbiter) if holder is not None]
        others = [holder.node for holder in holders if holder != me]
        # A member that runs 1.0 decides its own conditions.
        dependents = set(self._others(survey, ROOT_STORE)).difference(
            self._conditions.candidates.outdated_members()
        )
        if (
            view.backup is not None
            and me in holders
            and (absent := [node for node in others if node in survey.unreached])
        ):
            names = short_list(sorted(f"{self._label_of(node)} {self._absence(node)}" for node in absent))
            verdict.reasons.append(f"no member could decide conditions ({names})")
        elif view.decider == me and dependents and not self._conditions.has_successor:
            verdict.warnings.append(
                "conditional requests would be refused, because no other member is fit to decide them"
            )

    def leave_refusal(self, own: OwnReports, survey: Survey) -> RequestError | None:
        """Return why the root store keeps this node from leaving. The last member may leave, and keeps its data."""
        cluster, report = self._root.cluster, own.get(ROOT_STORE)
        remaining = [node for node in cluster.data_peers() if not cluster.has_left(node)]
        if report is None or not remaining:
            return None
        others = self._others(survey, ROOT_STORE)
        # A silent member may have lost its disk. Its last word counts only so that the last survivor can leave.
        is_survivor = not any(
            self._membership.table.members[node].state is MemberState.ALIVE for node in remaining
        )
        known = others or (self._last_known(remaining) if is_survivor else {})
        complete = [report for report in known.values() if report.completeness is not Completeness.FILLING]
        if not complete and report.completeness is not Completeness.FILLING:
            problem = "no other member is known to have a complete copy of the data"
        elif not self._are_held(self._root, report, known.values()):
            problem = "no other member has all of its writes yet"
        else:
            return None
        return RequestError(
            "not_allowed",
            f"this node cannot leave yet: {problem} ({self._describe(remaining, others)})",
            "wait until `peernode ok-to-stop` succeeds, or keep the data directory and run: peernode leave --force",
            retryable=True,
        )

    def _last_known(self, members: Iterable[NodeId]) -> dict[NodeId, StoreReport]:
        """Describe the root stores of members by what they last announced, if they have since this node started."""
        heads, table = self._root.sync_receiver.peer_heads, self._membership.table.members
        return {
            node: StoreReport(ROOT_STORE, state, as_truncated_heads(heads[node]))
            for node in members
            if node in heads
            for state in [Completeness.FILLING if table[node].record.is_filling else Completeness.BEHIND]
        }

    def _check_shards(
        self, verdict: StopVerdict, definition: KeyspaceDefinition, own: OwnReports, survey: Survey
    ) -> None:
        obstacles: defaultdict[str, list[int]] = defaultdict(list)
        unreplicated: list[int] = []
        for index in range(placement_of(definition).shards):
            shard: ShardId = (definition.id, index)
            replica, assigned = self._local.replicas.get(shard), self._map.assigned(shard)
            holders = {*assigned, *self._map.holders(shard)} - {self._map.me}
            obstacle = self._obstacle(shard, replica.components if replica else None, own, survey, holders)
            if not (obstacle := obstacle or self._routing_obstacle(shard, survey)):
                continue
            if len(assigned) > 1 or (holders and replica is not None):
                obstacles[obstacle].append(index)
            else:
                unreplicated.append(index)
        verdict.reasons.extend(
            f"{shards_text(definition.name, shards)} {text}" for text, shards in obstacles.items()
        )
        shards_here = ((definition.id, index) for index in range(placement_of(definition).shards))
        if self._conditions.is_used and (
            first := [shard[1] for shard in shards_here if self._conditions.shards.is_first(shard)]
        ):
            verdict.warnings.append(
                f"{shards_text(definition.name, first)} would refuse conditional requests"
            )
        if unreplicated:
            shards = shards_text(definition.name, unreplicated)
            verdict.warnings.append(f"{shards} would be unavailable, because only one replica is assigned")

    def _obstacle(
        self,
        store: StoreId,
        components: StoreComponents | None,
        own: OwnReports,
        survey: Survey,
        holders: Iterable[NodeId],
    ) -> str:
        """Return what would happen to a store without this node, as a predicate, or an empty string if nothing."""
        report, others = own.get(store), self._others(survey, store)
        is_serving = report is not None and report.completeness is not Completeness.FILLING
        # Without a copy of its own, this node takes nothing away from one that is merely behind.
        worst = Completeness.CURRENT if is_serving else Completeness.COPIED
        if not any(other.completeness <= worst for other in others.values()):
            return f"would have no {'current' if is_serving else 'complete'} copy ({self._describe(holders, others)})"
        intact = [other for other in others.values() if other.completeness <= Completeness.BEHIND]
        needs_holder = is_serving or store == ROOT_STORE  # a filling root store accepts writes
        if (
            report is not None
            and components is not None
            and needs_holder
            and not self._are_held(components, report, intact)
        ):
            return f"would lack writes that only this node has ({self._describe(holders, others)})"
        return ""

    def _routing_obstacle(self, shard: ShardId, survey: Survey) -> str:
        """Return, as a predicate, which members reach no replica of a shard but the one on this node."""
        serving = [
            node
            for node, report in survey.of(shard).items()
            if report.completeness is not Completeness.FILLING
        ]
        cut_off = [node for node in self._needing_me(survey, serving, 1) if node in survey.of(ROOT_STORE)]
        return f"would be unavailable on {self._cut_off_text(cut_off, 'another replica')}" if cut_off else ""

    def _needing_me(self, survey: Survey, servers: Collection[NodeId], needed: int) -> list[NodeId]:
        """Return the members that reach enough of `servers` only with this node, as one of them or as a relay."""
        needing, has_other_relay = [], self._has_other_relay(survey)
        for node, paths in survey.paths.items():
            reached = {*servers} - paths.unlinked
            lost = survey.without_other_relay(node) if has_other_relay else set()
            if len(reached - lost - {self._map.me}) < needed <= len(reached):
                needing.append(node)
        return needing

    def _has_other_relay(self, survey: Survey) -> bool:
        """Return whether another member relays, or may do so once it is back. If not, waiting would not help."""
        members = self._membership.table.members
        absent = (members[node].record for node in survey.unreached if node in members)
        return any(paths.relays for paths in survey.paths.values()) or any(
            not (record.is_behind_nat or record.departed) for record in absent
        )

    def _cut_off_text(self, members: Iterable[NodeId], target: str) -> str:
        return f"{short_list(sorted(map(self._label_of, members)))}, which cannot reach {target}"

    def _check_voters(self, verdict: StopVerdict, definition: KeyspaceDefinition, survey: Survey) -> None:
        voters = self._voter_sets.configured_voters((definition.id, self._voter_sets.epoch(definition.id)))
        others = [voter for voter in voters if voter.node != self._map.me]
        able = [
            other
            for other in others
            if other.node in survey.voters and self._membership.store_id_of(other.node) == other.store
        ]
        text = f"the keyspace {definition.name} would have no majority of its voters"
        majority = len(voters) // 2 + 1
        if len(able) >= majority:
            voting = [voter.node for voter in voters if voter in able or voter.node == self._map.me]
            if cut_off := self._needing_me(survey, voting, majority):
                verdict.reasons.append(f"{text} on {self._cut_off_text(cut_off, 'enough of the others')}")
        elif len(voters) >= 3:
            unable = sorted(self._describe_voter(other, survey) for other in others if other not in able)
            verdict.reasons.append(f"{text} ({short_list(unable)})")
        elif voters:
            verdict.warnings.append(f"{text}, because it has only {len(voters)}")

    def _describe_voter(self, voter: VoterId, survey: Survey) -> str:
        member = self._membership.table.members.get(voter.node)
        if member is None or voter.node in survey.unreached:
            return f"{self._label_of(voter.node)} {self._absence(voter.node)}"
        cause = member.record.cannot_vote or "it is still starting"
        if member.record.store_id != voter.store:
            cause = "it has a new database"
        return f"{member.record.name} cannot vote: {cause}"

    def _absence(self, node: NodeId) -> str:
        """Return why a member has made no report, as a predicate."""
        cluster, member = self._root.cluster, self._membership.table.members.get(node)
        if member is None:
            return "is no longer a member"
        if cluster.is_replaced(node):
            return "has been replaced, and the new member has not taken its place yet"
        if member.state is MemberState.ALIVE:
            return "has made no report"
        return "is stopped or has left" if member.state is MemberState.LEFT else f"is {member.state}"

    def _are_held(self, store: StoreComponents, own: StoreReport, others: Iterable[StoreReport]) -> bool:
        """Return whether each write that `own` covers is covered by one of `others`."""
        checkpoints, vectors = (
            store.replica.versions.checkpoints,
            [as_vector(other.heads) for other in others],
        )
        return all(
            any(checkpoints.head_in(vector, origin) >= head for vector in vectors)
            for origin, head in checkpoints.expand(as_vector(own.heads)).items()
        )

    def _others(self, survey: Survey, store: StoreId) -> dict[NodeId, StoreReport]:
        return {node: report for node, report in survey.of(store).items() if node != self._map.me}

    def _describe(self, members: Iterable[NodeId], reports: Mapping[NodeId, StoreReport]) -> str:
        def describe(node: NodeId) -> str:
            if (report := reports.get(node)) is None:
                return self._absence(node)
            return STATE_TEXTS[report.completeness] if report.completeness else "has yet to receive them"

        return (
            short_list(sorted(f"{self._label_of(member)} {describe(member)}" for member in members))
            or "no member has one"
        )
