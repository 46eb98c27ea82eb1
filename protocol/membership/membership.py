"""The membership component: handles member records and heartbeats, and manages links and graceful leaves.

Every node has every member's record and, in a cluster of up to 64 members, a link to every member
(topology/overlay.py). A new record is flooded: relayed once, unchanged, on all other links. Heartbeats carry a
digest of the member table. If digests keep differing, anti-entropy resends the table or the parts that differ
(table_sync.py).

detector/observer.py collects this node's own observations. detector/quorum.py combines them with peers' reports to
decide member states, and detector/ring_quorum.py does so in large clusters. A new failure report is sent without
waiting for the next regular heartbeat. heartbeats/sender.py decides how often each link carries one.
"""

from collections.abc import Iterable, Mapping
from math import inf
from typing import TYPE_CHECKING

import msgspec

from ..config import Config
from ..core.component import Component, InputHandler, MessageHandler, by_link, by_peer
from ..core.effects import Dial, DialOutcome, MemberChanged, Send
from ..core.rows import RecordRow
from ..core.turn import Turn
from ..errors import CloseReason, ProtocolViolation, RequestError
from ..inputs import AddressChanged, DialFailed, Probed
from ..keyspaces.voter_identity import VoterCandidate
from ..limits import ALIASES_MAX, HEARTBEAT_REPORTS_MAX
from ..network_profile import ping_interval_s, slack_s
from ..types import Instant, Keys, LinkId, NodeId, Payload
from ..wire.hello import EstablishedLink
from .admission.revocation import Revocations
from .aliases import report_alias
from .detector.evidence import Suspicion
from .detector.mesh_quorum import MeshDetector
from .detector.observer import Observer
from .detector.quorum import QuorumDetector
from .detector.ring_quorum import RingDetector
from .forget_messages import ForgottenBefore
from .heartbeats.sender import HeartbeatSender, HeartbeatSource
from .leave_acks import PendingLeave, reachable_members
from .record import PREFIX_BYTES, DialedAt, Heartbeat, LeaveAck, MemberRecord, initial_record
from .relays.messages import Neighbors
from .relays.routes import Routes
from .ring_messages import FailureReports, PageEnd, TableDigest
from .table import GONE_STATES, Member, MemberState, MemberTable, encode_member, voter_candidate
from .table_sync import TableSync
from .topology.dialer import DEAD_DIAL_GAP_S, Dialer
from .topology.redial import REJECTIONS, RedialPolicy
from .write_behind import DirtySet

if TYPE_CHECKING:
    from random import Random

MEMBER_RECORD = "member"


class Membership(Component):
    """Maintains the member table, the links to members, and the heartbeats.

    `run` is this node's current run id, and `stored_members` are the members saved before the restart.
    """

    def __init__(
        self,
        config: Config,
        keys: Keys,
        run: int,
        started_ms: int,
        rng: Random,
        stored_members: list[Member],
        voided: list[tuple[int, int]],
        store_id: bytes,
        revocations: Revocations,
        heartbeat_source: HeartbeatSource,
    ) -> None:
        self._config = config
        self._keys = keys
        self._run = run
        self._revocations = revocations
        self.dialer = Dialer(config, keys.node_id, rng)
        self._overlay = self.dialer.overlay
        self.incarnation = 0
        self._record = initial_record(config, keys, started_ms, voided, store_id)
        self.table = MemberTable(lambda: (keys.node_id, run, self.incarnation))
        self.add_members(stored_members)
        self._redials = RedialPolicy(config, self.dialer, self.table, rng)
        self.routes = Routes(config, (keys.node_id, run), self.dialer, self.table)
        self._observer = Observer(config, self.dialer, self.table, self.routes, self._is_reported_failed)
        self._mesh_detector = MeshDetector(config, keys.node_id, self.dialer, self.table, self.routes)
        self.ring_detector = RingDetector(config, keys.node_id, self.dialer, self.table)
        self.table_sync = TableSync(config, self.table, self._overlay, self._send_own_record)
        self._dirty: DirtySet[NodeId] = DirtySet(config.redial_max_s)
        reported_s = self._mesh_detector.reported_s
        self.heartbeats = HeartbeatSender(
            config, keys.node_id, self._record, self.dialer, self.table, reported_s, heartbeat_source
        )
        self.requested_silence_s = inf
        """The shortest silence timeout of the keys that were written since `SilencePublisher` last reset it."""
        self._now_s = 0.0
        self._pending_leave: PendingLeave | None = None

    @property
    def deadline_s(self) -> float:
        watch_s = min(self._observer.deadline_s, self._detector.deadline_s)
        return min(self.heartbeats.deadline_s, watch_s, self.dialer.deadline_s)

    @property
    def record(self) -> MemberRecord:
        """This node's own member record."""
        return self._record

    @property
    def is_isolated(self) -> bool:
        """Whether this node is cut off: no other member answers, though at least two should."""
        return self._observer.is_isolated

    @property
    def is_leaving(self) -> bool:
        return self._pending_leave is not None

    def add_members(self, members: Iterable[Member]) -> None:
        """Add members to the table and the overlay, keeping the states that they already have."""
        for member in members:
            self.table.add(member)
            self._overlay.update_member(member)
        self._overlay.recompute(0.0)

    @property
    def _detector(self) -> QuorumDetector:
        return self._mesh_detector if self._overlay.is_mesh else self.ring_detector

    def _is_reported_failed(self, node: NodeId) -> bool:
        return self._detector.is_reported_failed(node)

    def input_handlers(self) -> Mapping[type, InputHandler]:
        return {
            Probed: self.on_probe_answered,
            DialFailed: self.on_dial_failed,
            AddressChanged: lambda turn, change: self.on_address_changed(turn, change.address),
        }

    def message_handlers(self) -> Mapping[type[Payload], MessageHandler]:
        return {
            LeaveAck: by_peer(self.on_leave_ack),
            DialedAt: by_peer(self._on_dialed_at),
            FailureReports: lambda turn, link, envelope, reports: self.ring_detector.on_failure_reports(
                turn,
                link.id,
                envelope.author,
                envelope.header.run,
                envelope.header.seq,
                reports,
                envelope.frame,
            ),
            Neighbors: by_peer(self._on_neighbors),
            TableDigest: by_link(self.table_sync.on_table_digest),
            PageEnd: by_link(self.table_sync.on_page_end),
        }

    def start(self, now: Instant) -> None:
        """Dial the members loaded from the store, and schedule later dials to the forgotten ones."""
        self.heartbeats.timer.due_s = now.mono_s
        self._observer.start(now.mono_s)
        self.ring_detector.take_over()
        self.dialer.ensure_links(sorted(self.table.members), now.mono_s)
        for index, node in enumerate(sorted(self.table.forgotten)):
            self.dialer.ensure_link(
                node, now.mono_s + self._config.redial_dead_max_s + index * DEAD_DIAL_GAP_S
            )
        self._redials.start_search(now.mono_s)

    def compensate_pause(self, now_s: float) -> None:
        """Detect a pause of this process, so that peers are not blamed for it. Called before each input."""
        self._now_s = now_s
        lag_s = self._observer.compensate_pause(now_s, self.heartbeats.deadline_s)
        if lag_s:
            self.dialer.throttle.overloaded_s = now_s
            self._detector.on_local_pause(lag_s, now_s)

    def on_wake(self, turn: Turn, slept_s: float) -> None:
        """After a suspend of this machine, suspect the members as after a start, and dial them at once."""
        now_s, reason = turn.now.mono_s, "the member was not reached since this machine was suspended"
        for member in self._overlay.subjects(self.table.members):
            if member.state is MemberState.ALIVE:
                member.suspicion, member.had_contact = Suspicion(reason), False
                self._set_state(turn, member, MemberState.SUSPECT, reason)
                member.silent_since_s -= slept_s
        self.dialer.ensure_links(sorted(self.table.members), now_s)

    # Links

    def accept_link(
        self, turn: Turn, link: LinkId, established: EstablishedLink, dialled: str | None
    ) -> bool:
        """Register a link after its handshake. Return False if it is closed as a duplicate."""
        node = established.peer
        run = established.run
        was_direct = self.dialer.direct_link(node) is not None
        is_kept = self.dialer.on_link_up(turn, link, established, dialled)
        active = self.dialer.active_link(node)
        if is_kept and active is not None:
            self.heartbeats.on_link_up(node, active, turn.now.mono_s)
            self.table_sync.start(turn, link, node)
            if established.via is None:
                self._observer.note_path(
                    node,
                    may_be_proxied=established.may_be_proxied,
                    is_link=True,
                    is_dialed=dialled is not None,
                )
        else:  # the peer may have dialed because the old link is broken
            self.heartbeats.ask(node, turn.now.mono_s, at_once=True)
        member = self.table.members.get(node)
        if member is not None and was_direct and self.dialer.direct_link(node) is None:
            member.direct_until_s = (
                turn.now.mono_s
            )  # the peer has noticed first that the direct link is broken
        if member is not None and member.run == run:
            if member.state is MemberState.ALIVE and established.via is None:
                member.reason = "linked"
            if is_kept and member.record.left:
                # The peer waits for an acknowledgment, but its leave record will be dropped as already known.
                turn.send((link,), LeaveAck(run, member.incarnation))
            if is_kept and self._mesh_detector.indirect.was_declared_dead(member):
                self._ask_for_record(turn, link, member)
            if established.via is None:
                member.direct_run = run
                self._observer.on_link_up(member, dialled, turn.now.mono_s)
            self._detector.request_evaluation()
            self._observer.probe_address(turn, member)
        return is_kept

    def remove_link(self, turn: Turn, link: LinkId, reason: str, *, duplicate: bool) -> None:
        """Handle a closed link: suspect the peer and schedule a redial.

        If `duplicate` is true, the link was closed as redundant, so the peer is not suspected.
        """
        self.table_sync.on_link_down(link)
        self.heartbeats.on_link_down(link, turn.now.mono_s, is_expected=duplicate)
        was_direct = (
            link in self.dialer.by_link and self.dialer.direct_link(self.dialer.by_link[link]) is not None
        )
        redial_delay_s = self._config.yield_dial_s if duplicate else 0.0
        node = self.dialer.on_link_down(link, turn.now.mono_s, redial_delay_s)
        self.routes.on_link_down(link, node)
        member = self.table.members.get(node) if node is not None else None
        if node is not None:
            self._detector.forget_observer(node)
            if self._pending_leave is not None:
                self._pending_leave.on_link_down(node, duplicate=duplicate)
        if member is not None and was_direct and not duplicate and member.state is not MemberState.LEFT:
            member.direct_until_s = turn.now.mono_s
            self._observer.on_link_lost(member, reason, turn.now.mono_s)
            self._detector.request_evaluation()
        elif self.routes.has_nat:
            self._detector.request_evaluation()
        self._redials.start_search(turn.now.mono_s)
        self.dialer.dial_due(turn, self.table)

    def on_bytes_received(self, turn: Turn, link: LinkId) -> None:
        """Count any bytes received on a link as a sign of life."""
        pace = self.heartbeats.links[link]
        member = self.table.members.get(pace.node)
        if member is not None and member.suspicion is not None:
            self._detector.request_evaluation()
        self._observer.on_bytes_received(member, pace.active, turn.now.mono_s + pace.credit_s)
        self.heartbeats.on_bytes_received(pace, turn.now.mono_s)

    def on_probe_answered(self, turn: Turn, probed: Probed) -> None:
        """Handle a successful liveness probe, which shows that a run of a member listens at an address."""
        member = self.table.members.get(probed.node)
        if member is not None:
            self._observer.note_path(
                member.node, may_be_proxied=probed.may_be_proxied, is_link=False, is_dialed=True
            )
            self._observer.on_probe_answered(turn, member, probed.run, probed.address)
            self._detector.request_evaluation()

    def on_dial_failed(self, turn: Turn, failed: DialFailed) -> None:
        """Pass a failed dial or probe to the failure detector, and schedule the next attempt."""
        now_s = turn.now.mono_s
        node = failed.node
        if node is None:
            answered = self._keys.node_id if failed.outcome is DialOutcome.SELF else None
            self.dialer.on_seed_result(
                failed.address, answered, now_s, is_rejected=failed.outcome in REJECTIONS
            )
            return
        member = self.table.members.get(node)
        if member is not None and member.state is not MemberState.LEFT:
            self._observer.on_dial_failed(turn, member, failed)
            report_alias(turn, self.dialer, member, failed)
            self._detector.request_evaluation()
        if failed.outcome is DialOutcome.UNEXPECTED_PEER:
            self.dialer.on_unexpected_peer(failed.address, now_s)
        self._redials.on_dial_failed(node, failed.outcome, now_s)

    def linked_rtt_ms(self, node: NodeId) -> float | None:
        """Return the recent minimum round-trip time to a member, or None if it has no link."""
        member = self.table.members.get(node)
        return member.rtt_ms if member is not None and self.dialer.active_link(node) is not None else None

    def link_to(self, node: NodeId) -> LinkId | None:
        """Return the link for a direct message to a member. If None is returned, the caller must retry later."""
        return self.dialer.link_for(node, self._now_s)

    # Messages

    def voter_candidates(self) -> list[VoterCandidate]:
        """Return all members that have not left as voter candidates: this node first, then ordered by id."""
        others = (
            member for _, member in sorted(self.table.members.items()) if member.state is not MemberState.LEFT
        )
        return [
            voter_candidate(self._keys.node_id, self._record, MemberState.ALIVE),
            *(voter_candidate(member.node, member.record, member.state) for member in others),
        ]

    def store_id_of(self, node: NodeId) -> bytes | None:
        """Return the store id from a node's member record, or None if the node is unknown."""
        if node == self._keys.node_id:
            return self._record.store_id
        member = self.table.members.get(node)
        return member.record.store_id if member is not None else None

    def has_live_link(self, node: NodeId, now_s: float) -> bool:
        """Return whether a link to `node` has received data recently. A missing link is dialed on demand."""
        self.dialer.link_for(node, now_s)
        return self.dialer.is_link_live(node, now_s)

    def silent_since_s(self, member: Member) -> float:
        """Return since when a member has been silent. The result is in the future if no sign of life is due."""
        if member.state is not MemberState.ALIVE:
            return member.silent_since_s
        active = self.dialer.direct_link(member.node)
        return inf if active is None else self._last_ping_s(member, active.last_rx_s)

    def _last_ping_s(self, member: Member, last_seen_s: float) -> float:
        """Return when a member's last sign of life really arrived, or infinity if it has no silence timeout.

        `last_seen_s` lies later than the arrival, because it includes the time for which the member may stay quiet.
        """
        if not member.record.silence_s:
            return inf
        dead_after_s = max(self._record.dead_after_s, member.record.dead_after_s)
        ping_s = ping_interval_s(dead_after_s, member.record.silence_s)
        quiet_s = ping_s - self._config.heartbeat_s if self._overlay.is_mesh else 0.0
        return last_seen_s - slack_s(dead_after_s) - quiet_s

    def is_reachable(self, node: NodeId, now_s: float) -> bool:
        """Return whether a request would reach a member. A link that is opened on demand is not asked for."""
        member = self.table.members.get(node)
        if member is None or member.state in GONE_STATES:
            return False
        if self._overlay.links_on_demand(node):
            return member.state is MemberState.ALIVE
        return self.has_live_link(node, now_s)

    def heard_members(self, now: Instant) -> set[NodeId]:
        """Return the members that this node or one of its peers is in contact with.

        A member's state alone does not show that, because it may come from an old record that a peer has relayed.
        """
        linked, others = set(), []
        for node, member in self.table.members.items():
            if member.state in (MemberState.ALIVE, MemberState.SUSPECT):
                has_link = self.dialer.direct_link(node) and self.dialer.is_link_live(node, now.mono_s)
                if has_link and member.suspicion is None:
                    linked.add(node)
                else:
                    others.append(member)
        return (
            linked.union(member.node for member in self._detector.heard_by_peers(others, now))
            if others
            else linked
        )

    def is_member(self, node: NodeId) -> bool:
        """Return whether `node` has proved its membership and has not been revoked."""
        return node in self.table.members and node not in self.dialer.banned

    def forget(self, turn: Turn, member: Member, time_ms: int) -> None:
        """Drop a member from the member list, at cluster time `time_ms`, until it publishes a newer record."""
        turn.log("member.forgotten", member=member.record.name)
        purged = self.table.forget(member, time_ms)
        self._dirty.add(member.node, *purged)
        for node in purged:
            self.dialer.purge(node)
            self.ring_detector.purge(node)
        self._detector.clear_reports(member.node)

    def refute(self, turn: Turn, incarnation: int) -> None:
        """Publish a newer record of this node, because peers have dropped it from their member lists.

        Does nothing if the current record is already newer than the dropped `incarnation`.
        """
        if incarnation >= self.incarnation:
            self.publish_record(turn)

    def set_revoked(self, turn: Turn, member: Member, reason: str) -> None:
        """Mark a revoked member as left and stop dialing it. An empty `reason` undoes this."""
        self.dialer.set_banned(member.node, reason)
        member.suspicion = None if reason else Suspicion("the member's revocation no longer applies")
        self._set_state(turn, member, MemberState.LEFT if reason else MemberState.SUSPECT, reason)
        self.dialer.ensure_link(member.node, turn.now.mono_s, at_once=True)

    def on_record(
        self,
        turn: Turn,
        link: LinkId,
        author: NodeId,
        run: int,
        incarnation: int,
        record: MemberRecord,
        frame: bytes,
    ) -> None:
        """Apply and relay a new member record whose signature has been verified.

        Raises `ProtocolViolation`: NOT_A_MEMBER for invalid certificates, or QUOTA if the member table is full.
        """
        member = self.table.members.get(author)
        if member is None and self.table.is_full:
            raise ProtocolViolation(CloseReason.QUOTA, "the member table is full")
        # Verify changed certificates of known members too: the record is relayed to nodes that never met its
        # author.
        is_verified = member is not None and member.record.credential == record.credential
        if not is_verified and not self._keys.proves_membership(author, tuple(record.credential)):
            raise ProtocolViolation(
                CloseReason.NOT_A_MEMBER, "a member record has no certificate of this cluster"
            )
        self.dialer.set_banned(author, self._revocations.rejection_reason(author, tuple(record.credential)))
        self._apply_record(turn, author, run, incarnation, record, frame)
        turn.emit(Send(tuple(other for other in self.dialer.links() if other != link), frame))
        active = self.dialer.active_link(author)
        if record.left and active is not None and active.run == run:
            # Even if the record arrived through another member first.
            turn.send((active.link,), LeaveAck(run, incarnation))

    def receive_heartbeat(self, turn: Turn, link: LinkId, node: NodeId, heartbeat: Heartbeat) -> float | None:
        """Process a peer's heartbeat. Return the round-trip time in ms, or None if it echoes none of ours."""
        pace = self.heartbeats.links[link]
        now_s = turn.now.mono_s
        active = pace.active
        if active.timestamp_ms == 0:
            # Echo the peer's first heartbeat at once, so that it can measure our clock.
            self.heartbeats.timer.due_s = now_s
        self.heartbeats.on_heartbeat(pace, heartbeat, now_s)
        self.on_bytes_received(turn, link)  # the heartbeat may have changed when the next is due
        round_trip_ms = active.on_heartbeat(heartbeat, self._keys.node_id, now_s)
        member = self.table.members.get(node)
        if member is not None:
            self._observer.on_heartbeat(member, active)
            self._observer.probe_address(turn, member)
        self._dial_seen_by_peer(self._detector.on_heartbeat(node, heartbeat, now_s), now_s)
        self.heartbeats.compare_at(pace, self.table_sync.compare(turn, link, heartbeat.table))
        return round_trip_ms

    def share_clock(self, node: NodeId, offset_ms: int | None) -> None:
        """Pass a direct peer's clock offset on to the members that cannot measure it, when it changes."""
        if self.routes.share_clock(node, offset_ms):
            self._detector.request_evaluation()

    def _on_neighbors(self, turn: Turn, node: NodeId, message: Neighbors) -> None:
        if (active := self.dialer.direct_link(node)) is not None:
            for member in self.routes.new_verdicts(node, message):
                if (direct := self.dialer.direct_link(member.node)) and member.suspicion is None:
                    self._ask_for_record(turn, direct.link, member)
            self.routes.on_neighbors(node, active.run, message)
            self._detector.request_evaluation()

    def _ask_for_record(self, turn: Turn, link: LinkId, member: Member) -> None:
        """Make a member that was declared dead publish a newer record.

        The new record also revives the member on the nodes that cannot hear it.
        """
        turn.send((link,), ForgottenBefore([(member.node, *member.record_version)]))

    def _on_dialed_at(self, turn: Turn, node: NodeId, message: DialedAt) -> None:
        if message.address not in (self._record.address, *self._record.aliases):
            self.publish_record(turn, aliases=(message.address, *self._record.aliases)[:ALIASES_MAX])

    def on_leave_ack(self, turn: Turn, node: NodeId, ack: LeaveAck) -> None:
        if self._pending_leave is not None:
            self._pending_leave.on_ack(node, ack, self._run)

    # Timers

    def tick(self, turn: Turn) -> None:
        """Check all links, update member states, start due dials, and send a heartbeat if one is due."""
        if self._observer.check_links(turn):
            self._detector.request_evaluation()
        self.evaluate(turn)
        self.dialer.dial_due(turn, self.table)
        if self.heartbeats.is_round_due(turn.now.mono_s):
            reports = self._observer.reports_to_send(turn.now.mono_s)
            if self._detector.publish_reports(turn, self._run, self.incarnation, reports):
                self.publish_record(turn)
            self.heartbeats.send_round(turn, self.incarnation, reports[:HEARTBEAT_REPORTS_MAX])
        if self._pending_leave is not None:
            self._pending_leave.shut_down_if_done(turn, self.table, self.dialer)
            self.heartbeats.timer.hurry(turn.now.mono_s)

    def evaluate_after_disconnect(self, turn: Turn) -> None:
        """Re-evaluate member states after this node has closed a link in the current turn.

        Any resulting failure reports are sent in the same turn, if the minimum gap between heartbeats allows it.
        """
        self.evaluate(turn)
        if turn.now.mono_s >= self.heartbeats.timer.due_s:
            self.tick(turn)

    def evaluate(self, turn: Turn) -> None:
        """Run the failure detector at the end of a turn, and apply its changes to member states.

        A new or withdrawn failure report brings the next heartbeat forward.
        """
        now_s = turn.now.mono_s
        if self.ring_detector.update_neighbors(now_s):
            self._mesh_detector.request_evaluation()
        if now_s < self._detector.deadline_s:
            return
        dial_s = self.dialer.deadline_s
        for member in self._detector.closed_by_others(now_s):
            self._observer.confirm_evidence(member, now_s)
            if member.suspicion is None:
                self.dialer.ensure_link(member.node, now_s, at_once=True)  # gather local evidence too
        has_changed = True
        while has_changed:  # a state change alters which observers count in the decisions on other members
            has_changed = False
            for change in self._detector.evaluate(now_s):
                has_changed = has_changed or change.state is not change.member.state
                self._set_state(turn, change.member, change.state, change.reason)
                active = self.dialer.active_link(change.member.node)
                if change.state is MemberState.DEAD and active is not None:
                    turn.close_link(active.link, CloseReason.TIMEOUT, f"declared dead; {change.reason}")
        if not self._overlay.is_mesh:
            self.routes.refresh(now_s)
        if self.routes.is_behind_nat != self._record.is_behind_nat and not self.is_leaving:
            self.publish_record(turn, is_behind_nat=self.routes.is_behind_nat)
        # A peer has lost its last relay, or others report it as closed.
        if self.dialer.deadline_s <= now_s < dial_s:
            self.dialer.dial_due(turn, self.table)
        self.routes.publish(turn, self._mesh_detector.indirect.own_contacts(now_s))
        self._observer.check_isolation(turn)
        if self._observer.has_urgent_reports(now_s):
            self.heartbeats.timer.expedite(now_s)

    def leave(self, turn: Turn, timeout_s: float, *, departs: bool = False) -> None:
        """Announce that this node is leaving the cluster.

        `Shutdown` is emitted once all reachable members have acknowledged, or after `timeout_s`.
        """
        if self._pending_leave is not None:
            return
        self.publish_record(turn, left=True, departed=departs)
        waiting = reachable_members(self.table, self.dialer)
        self._pending_leave = PendingLeave(waiting, turn.now.mono_s + timeout_s, self.incarnation)
        self._pending_leave.shut_down_if_done(turn, self.table, self.dialer)

    def publish_record(self, turn: Turn, **changes: object) -> None:
        """Publish this node's member record with a higher incarnation. `changes` maps fields to new values."""
        self.incarnation += 1
        self.update_record(**changes)
        self.table.note_change(self._keys.node_id)
        turn.send(self.dialer.links(), self._record, seq=self.incarnation)

    def update_record(self, **changes: object) -> None:
        """Change fields of this node's member record. Only valid before the current incarnation is sent."""
        self._record = msgspec.structs.replace(self._record, **changes)
        self.heartbeats.record = self._record
        self.dialer.was_behind_nat |= self._record.is_behind_nat

    def on_address_changed(self, turn: Turn, address: str) -> None:
        """Publish this node's new advertised address to all members."""
        turn.log("node.moved", address=address)
        self.dialer.own_address = address
        self.publish_record(turn, address=address, aliases=())

    def end_turn(self, turn: Turn) -> None:
        """Submit the changed rows of the member table to the store."""
        for node in self._dirty.pop_due(turn.now.mono_s, self._overlay.save_interval_s):
            member = self.table.find(node)
            row = encode_member(member) if member is not None else None
            turn.stage(RecordRow(MEMBER_RECORD, node, row))

    def on_commit_failed(self, turn: Turn, error: RequestError) -> None:
        self._dirty.on_commit_failed(turn.now.mono_s, (*self.table.members, *self.table.forgotten))

    def _apply_record(
        self, turn: Turn, author: NodeId, run: int, incarnation: int, record: MemberRecord, frame: bytes
    ) -> None:
        """Add or update a member from its newer record, and connect to it unless it has left."""
        member = self.table.restore(author)
        is_new = member is None
        if member is None:
            member = Member(
                node=author,
                run=run,
                incarnation=incarnation,
                record=record,
                frame=frame,
                state=MemberState.SUSPECT,
                reason="",
                since_ms=0,
            )
            self.table.members[author] = member
        if run > member.run and not record.left:
            self._replace_outdated_link(turn, member, run, record)
        if is_new or run > member.run:
            self.dialer.throttle.note_newcomer(turn.now.mono_s)
        self._replace_record(turn, member, run, incarnation, record, frame)
        active = self.dialer.active_link(author)
        is_linked = active is not None and active.run == run
        state, reason = self._state_from_record(author, record, is_linked=is_linked)
        self._set_state(turn, member, state, reason)
        self._dirty.add(author)
        self.table.note_change(author)
        if active is not None and is_linked and active.via is None:
            member.had_contact = True
            member.direct_run = run
            if is_new:
                active.warmup_factor = 0.0  # probe at once: no other node could detect yet that it was killed
            self._observer.note_reached(member, run, active.address)
        if not record.left:
            self.dialer.ensure_link(author, turn.now.mono_s)
            self._observer.probe_address(turn, member)

    def _replace_outdated_link(self, turn: Turn, member: Member, run: int, record: MemberRecord) -> None:
        """On a node behind NAT, dial a member whose link still belongs to an earlier run.

        The member has restarted without closing that link, and may be unable to dial this node.
        """
        active = self.dialer.direct_link(member.node)
        if active is not None and active.run < run and self.routes.is_behind_nat:
            turn.emit(
                Dial(active.address or record.address, member.node, self.dialer.connect_timeout_s(member))
            )

    def _replace_record(
        self, turn: Turn, member: Member, run: int, incarnation: int, record: MemberRecord, frame: bytes
    ) -> None:
        """Store a newer record in a member's row, and clear all suspicions and reports against the member."""
        restarted = run > member.run
        if restarted or record.address != member.record.address:
            member.next_probe_s = 0.0
            member.probe_attempts = 0
            member.failed_probes = 0
        if restarted:
            member.previous_run = member.run
        member.run = run
        member.incarnation = incarnation
        member.was_behind_nat |= member.record.is_behind_nat
        member.record = record
        member.frame = frame
        self._observer.on_record(member, turn.now.mono_s, restarted=restarted)
        self._detector.clear_reports(member.node)
        if restarted and member.state is MemberState.ALIVE:
            turn.log("member.restarted", member=record.name, run=str(run))
            member.enter_state(MemberState.ALIVE, turn.now)

    def _state_from_record(
        self, node: NodeId, record: MemberRecord, *, is_linked: bool
    ) -> tuple[MemberState, str]:
        """Return a member's state and its reason from the latest record, ignoring failure evidence."""
        if record.left:
            return (
                MemberState.LEFT,
                "it has left the cluster" if record.departed else "its daemon was shut down",
            )
        if node in self.dialer.banned:
            return MemberState.LEFT, self.dialer.banned[node]
        return MemberState.ALIVE, "linked" if is_linked else "announced"

    def _dial_seen_by_peer(self, prefixes: list[bytes], now_s: float) -> None:
        """Dial suspected or dead members, given by id prefix, with which a peer has made contact.

        The peer's contact suggests that a network partition is healing, or that there is a path around it.
        """
        if prefixes:
            for member in self.table.members.values():
                is_suspected = member.suspicion is not None or member.state is MemberState.DEAD
                if is_suspected and member.node[:PREFIX_BYTES] in prefixes:
                    self.dialer.ensure_link(member.node, now_s)

    def _send_own_record(self, turn: Turn, link: LinkId) -> None:
        turn.send((link,), self._record, seq=self.incarnation)
        self.ring_detector.send_own_reports(turn, link)

    def _set_state(self, turn: Turn, member: Member, state: MemberState, reason: str) -> None:
        member.reason = reason
        if member.state is not state:
            if state is MemberState.DEAD:
                member.declared_dead = member.record_version
            if member.state is MemberState.ALIVE:
                noticed_s = max(member.last_seen_s, turn.now.mono_s - self._config.silence_s)
                member.silent_since_s = min(turn.now.mono_s, self._last_ping_s(member, noticed_s))
            member.enter_state(state, turn.now)
            self._dirty.add(member.node)
            self._overlay.update_member(member)
            self.ring_detector.on_member_changed(member.node)
            turn.emit(MemberChanged(member.node, member.record.name, state, reason))
