"""Asks the reachable members for the state and the version vector of each of their stores.

Heartbeats and the shard directory describe the past. A claim about every write that was acknowledged before a request
needs reports that were made after it. One survey runs at a time, for all requests that arrived before it began.

A member of an earlier version cannot be asked, and is described by what it has announced. In a cluster that is too
large for a full mesh, this node's neighbors and the holders of shards stand for all members.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from math import inf

from ..core.completeness import COMPLETENESS_SINCE, Completeness
from ..core.component import Component, InputHandler, MessageHandler, by_link
from ..core.effects import Reply
from ..core.turn import Turn
from ..errors import Outcome, RequestError
from ..inputs import Input
from ..keyspaces.shard_directory import Holding
from ..limits import LOCAL_REPLICAS_MAX, SURVEY_MESSAGE_HEADS, SURVEY_REQUESTS_MAX
from ..links.peer import PeerLink
from ..membership.membership import Membership
from ..membership.table import GONE_STATES, Member, MemberState
from ..replica.messages import as_truncated_heads
from ..sharding.replicas.local_replicas import LocalReplicas
from ..sharding.replicas.shard_map import ShardMap
from ..sharding.replicas.supervisor import placement_of
from ..store_wiring import StoreComponents
from ..types import LinkId, NodeId, Payload
from ..wire.envelope import UnverifiedEnvelope
from .messages import ROOT_STORE, AskStores, StoreId, StoreReport, StoreReports

CHECK_S = 0.1
COMPLETENESS_OF_HOLDING: dict[int, Completeness] = {
    Holding.FILLING: Completeness.FILLING,
    Holding.READY: Completeness.BEHIND,
    Holding.CURRENT: Completeness.CURRENT,
}
TOO_MANY_SURVEYS = RequestError(
    "overloaded", "too many requests are waiting for the reports of the members", retryable=True
)


class SurveyStores(Input, frozen=True):
    """Ask the members about their stores. Answered by `Survey` or `RequestError`."""

    ref: object


class Survey(Outcome, frozen=True):
    """The reports on each store by member, including this node's own, and the members that made none.

    `inferred` are the members of an earlier version. `voters` are the members that answered and are able to vote.
    `last_pull` is the id of the last sync session that the root store had started when the survey began.
    """

    reports: dict[StoreId, dict[NodeId, StoreReport]]
    unreached: list[NodeId]
    inferred: set[NodeId]
    voters: set[NodeId]
    unlinked: dict[NodeId, set[NodeId]]
    """For each member that answered, the members that it cannot reach."""
    last_pull: int = 0

    def of(self, store: StoreId) -> dict[NodeId, StoreReport]:
        return self.reports.get(store, {})


class Surveyor(Component):
    """Runs this node's surveys, and answers those of its peers. `abstains` returns whether it cannot vote now."""

    def __init__(
        self,
        root: StoreComponents,
        membership: Membership,
        shard_map: ShardMap,
        local: LocalReplicas,
        abstains: Callable[[], bool],
    ) -> None:
        self._root, self._membership, self._map, self._local = root, membership, shard_map, local
        self._abstains = abstains
        self._number = 0
        self._refs: list[object] = []
        self._next_refs: list[object] = []
        self._awaited: dict[NodeId, LinkId | None] = {}
        """The members that have yet to answer, each with the link on which it was asked."""
        self._parts: dict[NodeId, list[StoreReport]] = {}
        self._result = Survey({}, [], set(), set(), {})
        self._until_s = self._deadline_s = inf

    def own_reports(self) -> dict[StoreId, StoreReport]:
        """Describe this node's stores as they will be once all staged rows are durable. A witness has none."""
        if self._root.config.is_witness:
            return {}
        stores = {ROOT_STORE: (self._root, self._root.completeness.state)}
        stores |= {shard: (it.components, it.completeness) for shard, it in self._local.replicas.items()}
        reports = {}
        for store, (components, state) in stores.items():
            versions = components.replica.versions
            is_checkpointed = versions.checkpoints.is_checkpointed
            heads = {
                it: head
                for it, head in versions.staged_heads().items()
                if head and not is_checkpointed(it, head)
            }
            reports[store] = StoreReport(store, state, as_truncated_heads(heads))
        return reports

    def without_peers(self) -> Survey:
        """Return the result of a survey that has reached no member."""
        return self._with_own(Survey({}, sorted(self._membership.table.members), set(), set(), {}))

    def input_handlers(self) -> Mapping[type, InputHandler]:
        return {SurveyStores: self._on_request}

    def message_handlers(self) -> Mapping[type[Payload], MessageHandler]:
        return {AskStores: by_link(self._on_ask), StoreReports: self._on_reports}

    @property
    def deadline_s(self) -> float:
        return self._deadline_s

    def tick(self, turn: Turn) -> None:
        if turn.now.mono_s >= self._deadline_s:
            self._advance(turn)

    # The node that asks

    def _on_request(self, turn: Turn, request: SurveyStores) -> None:
        if len(self._next_refs) >= SURVEY_REQUESTS_MAX:
            turn.emit(Reply(request.ref, TOO_MANY_SURVEYS))
            return
        self._next_refs.append(request.ref)
        if not self._refs:
            self._begin(turn)

    def _begin(self, turn: Turn) -> None:
        self._refs, self._next_refs, self._number = self._next_refs, [], self._number + 1
        last_pull = self._root.sync_receiver.pulls.last_id
        self._result, self._parts = Survey(defaultdict(dict), [], set(), set(), {}, last_pull), {}
        self._until_s = turn.now.mono_s + self._root.config.survey_s
        self._awaited = dict.fromkeys(self._members_to_ask())
        self._advance(turn)

    def _members_to_ask(self) -> Iterator[NodeId]:
        membership, keyspaces = self._membership, self._root.keyspaces
        holders = {node for it in keyspaces.placed for node in self._map.directory.holdings.get(it, ())}
        for node, member in sorted(membership.table.members.items()):
            is_neighbor = membership.dialer.overlay.is_mesh or membership.dialer.active_link(node) is not None
            if is_neighbor or node in holders or member.state is not MemberState.ALIVE:
                yield node
            elif not member.record.cannot_vote:
                self._result.voters.add(node)

    def _advance(self, turn: Turn) -> None:
        """Ask the members that have a link, give up on those that cannot answer, and finish if none is left."""
        now_s, membership = turn.now.mono_s, self._membership
        for node, asked_on in list(self._awaited.items()):
            member = membership.table.members.get(node)
            if member is None or member.state in GONE_STATES or now_s >= self._until_s:
                self._give_up(node)
            elif not membership.has_live_link(node, now_s):
                if member.state is not MemberState.ALIVE:  # otherwise a link may be about to come up
                    self._give_up(node)
            elif (link := membership.link_to(node)) != asked_on and link in self._root.links:
                self._ask(turn, member, self._root.links[link])
        self._deadline_s = now_s + CHECK_S if self._awaited else inf
        if not self._awaited:
            self._finish(turn)

    def _ask(self, turn: Turn, member: Member, link: PeerLink) -> None:
        if link.established.version >= COMPLETENESS_SINCE:
            self._awaited[member.node], self._parts[member.node] = link.id, []
            turn.send((link.id,), AskStores(self._number))
        else:
            self._result.inferred.add(member.node)
            reports = [] if member.record.witness else list(self._infer_reports(member))
            self._accept(member.node, reports, abstains=bool(member.record.cannot_vote))

    def _infer_reports(self, member: Member) -> Iterator[StoreReport]:
        def announced(store: StoreComponents | None) -> list[tuple[bytes, int, int]]:
            return as_truncated_heads(store.sync_receiver.peer_heads.get(member.node, {})) if store else []

        state = Completeness.FILLING if member.record.forming else Completeness.CURRENT
        yield StoreReport(ROOT_STORE, state, announced(self._root))
        for definition in self._root.keyspaces.placed.values():
            for shard in ((definition.id, index) for index in range(placement_of(definition).shards)):
                if holding := self._map.holders(shard).get(member.node):
                    replica = self._local.replicas.get(shard)
                    yield StoreReport(
                        shard,
                        COMPLETENESS_OF_HOLDING[holding],
                        announced(replica.components if replica else None),
                    )

    def _on_reports(self, turn: Turn, link: PeerLink, _: UnverifiedEnvelope, message: StoreReports) -> None:
        if message.survey != self._number or self._awaited.get(link.peer) != link.id:
            return
        reports = self._parts[link.peer]
        reports += message.reports
        for report in message.reports:
            if report.store == ROOT_STORE:
                self._root.sync_receiver.on_heads_announced(turn, link.id, report.heads)
                if link.peer in self._root.sync_receiver.pulls.damaged:  # see `Claims.members_ahead`
                    self._root.sync_receiver.pull(turn, link.id)
        if len(reports) >= min(message.total, LOCAL_REPLICAS_MAX + 1):
            self._result.unlinked[link.peer] = {*map(NodeId, message.unlinked)}
            self._accept(link.peer, reports, abstains=message.abstains)
            if not self._awaited:
                self._advance(turn)

    def _accept(self, node: NodeId, reports: list[StoreReport], *, abstains: bool) -> None:
        del self._awaited[node]
        for report in reports:
            self._result.reports[report.store][node] = report
        if not abstains:
            self._result.voters.add(node)

    def _give_up(self, node: NodeId) -> None:
        del self._awaited[node]
        self._result.unreached.append(node)

    def _finish(self, turn: Turn) -> None:
        self._map.refresh(turn.now.mono_s)
        result, refs = self._with_own(self._result), self._refs
        self._refs, self._parts, self._result = [], {}, Survey({}, [], set(), set(), {})
        for ref in refs:
            turn.emit(Reply(ref, result))
        if self._next_refs:
            self._begin(turn)

    def _with_own(self, survey: Survey) -> Survey:
        for store, report in self.own_reports().items():
            survey.reports.setdefault(store, {})[self._map.me] = report
        return survey

    # The members that answer

    def _on_ask(self, turn: Turn, link: LinkId, ask: AskStores) -> None:
        reports, abstains, unlinked = self.own_reports(), self._abstains(), self._unlinked(turn.now.mono_s)
        parts: list[list[StoreReport]] = [[]]
        size = 0
        for report in reports.values():
            if size >= SURVEY_MESSAGE_HEADS:
                parts.append([])
                size = 0
            parts[-1].append(report)
            size += len(report.heads)
        for part in parts:
            turn.send_after_commit((link,), StoreReports(ask.survey, part, len(reports), abstains, unlinked))

    def _unlinked(self, now_s: float) -> list[bytes]:
        """Return the members that have not left, and that a request from this node would not reach."""
        members = sorted(self._membership.table.members.items())
        return [
            node
            for node, it in members
            if it.state is not MemberState.LEFT and not self._membership.is_reachable(node, now_s)
        ]
