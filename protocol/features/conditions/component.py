"""Connects the parts of this package to the node, and tells the shell where a conditional request must run."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from math import inf

from ...core.component import Component, InputHandler, MessageHandler
from ...core.effects import Reply
from ...core.turn import Turn
from ...errors import RequestError
from ...kv.write_validation import DISK_FULL
from ...lifecycle.roster import Roster
from ...limits import DECIDER_WAIT_S
from ...links.peer import PeerLink
from ...membership.membership import Membership
from ...membership.record import MemberRecord
from ...membership.table import MemberState
from ...store_wiring import StoreComponents
from ...types import CommitNumber, Instant, NodeId, Payload
from ..sharding.replicas.replica import ShardReplica
from ..sharding.wiring import Sharding
from .appointments import Appointments
from .candidates import Candidates, is_last_resort, is_upgraded
from .confirmations import UNANSWERED_S, Confirmations, Confirmer
from .drafts import Drafts
from .election import Election
from .errors import no_decider
from .inputs import ConditionExecuted, Decide
from .messages import (
    ClaimShards,
    ClaimView,
    ConditionRequests,
    ConditionResponses,
    ConfirmView,
    Consent,
    ShardsGivenUp,
    View,
    ViewConfirmed,
    ViewNotice,
)
from .router import RETRY_S, ConditionRouter
from .server import ConditionServer
from .shards import ShardClaims
from .takeover import Takeover
from .vectors import Vectors
from .views import Views


class Conditions(Component):
    """Keeps the view, plays this node's role in it, and routes conditional requests to its decider.

    Handlers only record what has happened. `end_turn` then takes the steps that have become possible.
    """

    deadline_s = inf

    def __init__(
        self, root: StoreComponents, membership: Membership, roster: Roster, sharding: Sharding
    ) -> None:
        self._root, self._label_of = root, root.cluster.label_of
        self.candidates = candidates = Candidates(root.replica.origin[0], membership, roster, root.write_gate)
        self._drafts = drafts = Drafts(root)
        self.views = views = Views(root.store, root.links, drafts, self._on_view_changed)
        vectors = Vectors(root)
        self._confirmations = confirmations = Confirmations(views, candidates, vectors, drafts)
        self.confirmer = Confirmer(views, candidates, vectors)
        self._takeover = Takeover(views, candidates, confirmations)
        self._appointments = Appointments(views, candidates, vectors, confirmations, self._is_idle)
        self.election = Election(views, candidates, vectors, root.clock, confirmations.numbers)
        self._server = ConditionServer(vectors, self._readiness)
        self._router = ConditionRouter(
            views,
            candidates,
            vectors,
            self._server,
            lambda now_s: no_decider(*self.diagnose(now_s)),
            self._label_of,
        )
        self.shards = ShardClaims(
            root.store, candidates, sharding.map, sharding.replicas, confirmations.numbers
        )
        self.is_used = False
        """Whether a client of this node has sent a conditional request. The shell sets it."""
        self.is_bypassed = True
        """Whether this node executes conditional requests at once: it is a leaf or the only member, or a member
        has yet to be upgraded.
        """
        self.decides_alone = False
        """Whether this node is a decider without a backup, and so may also execute requests at once."""
        self._is_deciding = self._is_writable = self._must_review = self._has_work = False
        self._has_stopped = False
        self._linked_view: View | None = None
        self._takes_part = not root.config.is_leaf and is_upgraded(membership.record)

    # For the shell

    @property
    def floor(self) -> int:
        """The timestamp that a decided write must rank above (see `View.floor`)."""
        return 0 if self.views.current is None else self.views.current.floor

    @property
    def has_successor(self) -> bool:
        """Whether a running member could take this node's role as the decider."""
        own = is_last_resort(self.candidates.own_record)
        running = (
            member.record for member in self.candidates.data_members() if member.state is MemberState.ALIVE
        )
        return any(is_upgraded(record) and is_last_resort(record) <= own for record in running)

    @property
    def awaits_backup(self) -> bool:
        """Whether requests must wait for `ProposalSettled`, because they would not see the latest decisions."""
        return bool(self._confirmations.proposal)

    @property
    def is_decider(self) -> bool:
        """Whether the view names this node, which may therefore finish the requests that it has begun."""
        return self.views.current is not None and self.views.current.decider == self.candidates.me

    def may_decide(self, now: Instant) -> bool:
        """Return whether this node may execute an `ExecuteCondition` in the turn that began at `now`."""
        view = self.views.current
        return self._is_deciding and view is not None and self._is_served(view, now.mono_s)

    @contextmanager
    def deciding(self, turn: Turn) -> Iterator[None]:
        """Enclose the execution of requests. With a backup, their writes and replies wait for its confirmation.

        A reply that cannot be confirmed becomes the error `UNCONFIRMED`.
        """
        view = self.views.current
        self._root.startup_queue.bypass_for_turn(turn)
        if view is None or view.backup is None:
            yield
            return
        with self._drafts.record(turn, view) as draft:
            yield
        self._has_work = True
        self._confirmations.confirm(turn, draft)

    def is_missing(self, now_s: float) -> bool:
        """Return whether no member has been able to decide for this node for as long as requests wait."""
        return not self.is_bypassed and now_s >= self._router.missing_since_s + DECIDER_WAIT_S

    def diagnose(self, now_s: float) -> tuple[str, str]:
        """Return why no member decides the conditions of this node, and the remedy."""
        view, candidates = self.views.current, self.candidates
        if view is None or candidates.is_lost(view.decider):
            absent = [node for node in self.election.electorate() if not candidates.is_reachable(node, now_s)]
            if not absent:
                return "the members have not chosen which of them decides conditions", "try again"
            return self._blame("the members cannot choose which of them decides conditions without", absent)
        if view.decider != candidates.me:
            name = self._label_of(view.decider.node)
            if candidates.is_reachable(view.decider.node, now_s):
                record = candidates.record_of(view.decider.node)
                state = "cannot write to its disk" if record and record.cannot_store else "is not ready"
                return f"{name}, which decides conditions, {state}", f"run `peernode health` on {name}"
            return self._blame(
                "conditions are decided by a member that cannot be reached:", [view.decider.node]
            )
        if absent := [holder.node for holder in (view.backup, view.arbiter) if holder is not None]:
            return self._blame("this node decides conditions only while it reaches one of", absent)
        return "this node, which decides conditions, is not ready", "try again"

    def shard_refusal(self, replica: ShardReplica, now_s: float) -> RequestError | None:
        """Return why a local replica of a shard may not decide a condition in the mode `strict`, if it may not."""
        if self.shards.may_decide(replica) or self.candidates.outdated_members():
            return None
        shard = f"shard {replica.shard[1]} of the keyspace {replica.definition.name!r}"
        if absent := self.shards.absent_members(replica.shard, now_s):
            return no_decider(*self._blame(f"the conditions of {shard} cannot be decided without", absent))
        return no_decider(f"another replica is taking over the conditions of {shard}", "try again")

    def diagnose_shards(self, now_s: float) -> dict[str, tuple[str, str]]:
        """Return the cause and the remedy for each keyspace with a shard whose conditions no replica can decide."""
        return {
            name: self._blame(f"the conditions of a shard of {name!r} cannot be decided without", absent)
            for name, absent in self.shards.blocked_keyspaces(now_s).items()
        }

    def _blame(self, cause: str, absent: list[NodeId]) -> tuple[str, str]:
        names = sorted(map(self._label_of, absent))
        remedy = f"start {names[0]} or repair the network; if it is lost for good: peernode forget {names[0]}"
        return f"{cause} {', '.join(names[:3])}{' and others' if len(names) > 3 else ''}", remedy

    # For `Drain`

    def begin_drain(self) -> None:
        self.candidates.is_stopping = True

    def is_drained(self, turn: Turn) -> bool:
        """Return whether this node has given up its role, or cannot, and has answered what it has executed."""
        if self._takes_part:
            self._review(turn)
        self._has_stopped = self._has_finished(turn)
        return self._has_stopped

    def _has_finished(self, turn: Turn) -> bool:
        view, me = self.views.current, self.candidates.me
        if self._server.running or self._confirmations.unconfirmed or self.views.is_replacing:
            return False
        if view is None or me not in (view.decider, view.backup, view.arbiter):
            return True
        if view.backup is None:
            return not self._appointments.is_busy
        others = (view.backup, view.arbiter) if me == view.decider else (view.decider,)
        return not any(self.candidates.is_able(holder, turn.now.mono_s) for holder in others if holder)

    # Hooks

    def input_handlers(self) -> Mapping[type, InputHandler]:
        return {Decide: self._decide, ConditionExecuted: self._on_executed}

    def message_handlers(self) -> Mapping[type[Payload], MessageHandler]:
        return {
            ViewNotice: lambda turn, link, _, notice: self.views.learn(turn, notice.view, link.id),
            ConfirmView: self._on_confirm,
            ViewConfirmed: self._on_confirmed,
            ClaimView: self._on_claim,
            Consent: self._on_consent,
            ClaimShards: lambda turn, link, _, claim: self.shards.on_claim(turn, link.id, claim),
            ShardsGivenUp: self._on_shards_given_up,
            ConditionRequests: self._on_requests,
            ConditionResponses: self._on_responses,
            MemberRecord: lambda turn, *_: self.tick(turn),
        }

    def tick(self, turn: Turn) -> None:
        self._must_review = self._has_work = self._takes_part

    def on_link_up(self, turn: Turn, link: PeerLink) -> None:
        self.views.announce(turn, [link])
        self._confirmations.on_link_up()
        self._appointments.on_link_up(link.peer)
        self._router.channels.on_link_up(turn, link)
        self._server.channels.on_link_up(turn, link)
        self.tick(turn)

    def on_link_down(self, turn: Turn, link: PeerLink) -> None:
        self._router.channels.on_link_down(turn, link)
        self._server.channels.on_link_down(turn, link)
        self.tick(turn)

    def on_durable(self, turn: Turn, commit_number: CommitNumber) -> None:
        self.views.on_durable(turn, commit_number)
        self._must_review |= self.election.is_running or not (self.views.current or self.is_bypassed)
        self._has_work |= self._must_review or bool(
            self._router.count or self._server.held or self.confirmer.held
        )

    def on_commit_failed(self, turn: Turn, error: RequestError) -> None:
        self.views.on_commit_failed(turn)
        self._confirmations.on_commit_failed(turn)
        self._appointments.reset()
        self.shards.on_commit_failed()
        self.tick(turn)

    def end_turn(self, turn: Turn) -> None:
        if not self._has_work:
            return
        if self._must_review:
            self._review(turn)
        if self.confirmer.held:
            self.confirmer.advance(turn)
        self._advance_requests(turn)
        self.candidates.dial_missing_links(turn)
        self._has_work = False
        router, server = self._router, self._server
        is_waiting = router.count or server.held or self._appointments.is_resigning
        self.deadline_s = min(
            turn.now.mono_s + RETRY_S if is_waiting else inf,
            self._confirmations.deadline_s,
            self._takeover.deadline_s,
            self._appointments.deadline_s,
            router.channels.deadline_s,
            server.channels.deadline_s,
        )

    def _advance_requests(self, turn: Turn) -> None:
        router, server = self._router, self._server
        router.advance(turn, self.is_bypassed)
        server.advance(turn)
        self._confirmations.advance(turn)
        if server.own_responses:
            responses, server.own_responses = server.own_responses, []
            for response in responses:
                router.on_response(turn, None, response)
            router.advance(turn, self.is_bypassed)
        router.channels.flush(turn)
        server.channels.flush(turn)

    # Inputs and messages

    def _decide(self, turn: Turn, request: Decide) -> None:
        self._has_work = True
        disk = self._root.disk.state
        if disk.refuses_values or (disk.unwritable_reason and not disk.is_stuck):
            turn.emit(Reply(request.ref, DISK_FULL))  # this node could not show the client what was decided
        else:
            self._must_review |= self._router.missing_since_s < inf
            self._router.submit(turn, request)

    def _on_executed(self, turn: Turn, executed: ConditionExecuted) -> None:
        self._has_work = True
        self._must_review |= self._appointments.is_resigning
        self._server.on_executed(turn, executed)

    def _on_requests(self, turn: Turn, link: PeerLink, _: object, message: ConditionRequests) -> None:
        self._has_work = True
        self._server.on_requests(turn, link, message)

    def _on_responses(self, turn: Turn, link: PeerLink, _: object, message: ConditionResponses) -> None:
        self._has_work = True
        self._router.on_responses(turn, link, message)

    def _on_confirm(self, turn: Turn, link: PeerLink, _: object, request: ConfirmView) -> None:
        self._has_work = True
        self.confirmer.on_request(turn, link, request)

    def _on_confirmed(self, turn: Turn, link: PeerLink, _: object, confirmed: ViewConfirmed) -> None:
        self._has_work = True
        self._must_review |= self._appointments.is_busy or self._router.missing_since_s < inf
        self._confirmations.on_confirmed(turn, link.peer, confirmed)
        self._appointments.on_confirmed(link.peer, confirmed)

    def _on_claim(self, turn: Turn, link: PeerLink, _: object, claim: ClaimView) -> None:
        self.views.learn(turn, claim.view, link.id)
        if claim.view != self.views.current:
            self.views.announce(turn, [link])
        elif claim.election:
            self.election.on_claim(turn, link.id, link.peer, claim)
        elif claim.view is not None:
            self._takeover.on_claim(turn, link.id, link.peer, claim.view)

    def _on_consent(self, turn: Turn, link: PeerLink, _: object, consent: Consent) -> None:
        if consent.view != self.views.current:
            return
        self.tick(turn)
        if consent.election:
            self.election.on_consent(link.peer, consent)
        elif consent.view is not None:
            self._takeover.on_consent(turn, link.peer, consent.view)

    def _on_shards_given_up(self, turn: Turn, link: PeerLink, _: object, message: ShardsGivenUp) -> None:
        self.shards.on_given_up(link.peer, message)
        self.tick(turn)

    # This node's role

    def _on_view_changed(self, turn: Turn) -> None:
        view = self.views.current
        assert view is not None
        if view.decider.node == self.candidates.node:
            backup = self._label_of(view.backup.node) if view.backup is not None else "none"
            turn.log("conditions.deciding", backup=backup)
        self.election.on_view_changed()
        self._takeover.on_view_changed()
        self._appointments.reset()
        self._confirmations.on_view_changed(turn)
        self._router.retry_s, self._router.missing_since_s = 0.0, inf
        self._update_role(turn)
        self.tick(turn)

    def _review(self, turn: Turn) -> None:
        """Take the steps that the view and the state of the members call for."""
        view = self.views.current
        candidates = self.candidates
        now_s = turn.now.mono_s
        self._must_review, self._has_work = False, True
        self._router.channels.end_unlinked(turn, now_s)
        self._server.channels.end_unlinked(turn, now_s)
        if self._root.replica.completeness.filling_error is None:
            self.election.review(turn)
            self.shards.review(turn)
        if view is not None and view.backup is not None and view.arbiter is not None:
            self._takeover.review(turn, view, view.backup.node, view.arbiter.node)
        elif view is not None and view.decider == candidates.me and candidates.has_all_promises:
            self._appointments.review(turn, view)
        else:
            self._appointments.reset()
        self._update_role(turn)
        is_served = self.is_bypassed or (view is not None and self._is_served(view, now_s))
        self._router.missing_since_s = inf if is_served else min(self._router.missing_since_s, now_s)

    def _is_served(self, view: View, now_s: float) -> bool:
        if view.decider.node != self.candidates.node:
            is_reachable = self.candidates.is_reachable(view.decider.node, now_s)
            return is_reachable and not self.candidates.is_lost(view.decider)
        if view.decider != self.candidates.me:
            return False
        is_confirmed = now_s < self._confirmations.unanswered_since_s + UNANSWERED_S
        return view.backup is None or (is_confirmed and self.candidates.is_able(view.backup, now_s))

    def _update_role(self, turn: Turn) -> None:
        view, root = self.views.current, self._root
        self.is_bypassed = self.election.is_founder or self.election.awaits_upgrade
        is_decider = self.is_decider
        if is_decider:
            root.clock.try_observe(self.floor, turn.now)
            self._is_writable = self._is_writable or (
                root.write_gate.is_confirmed and root.readiness.may_write(turn)
            )
        if view is not self._linked_view:
            self._linked_view = view
            root.replica.set_lead(view.lead if view is not None and is_decider else 0)
            self.candidates.keep_links(self._partners(view), turn.now.mono_s)
        self._is_deciding = is_decider and self._is_writable and not self._appointments.is_resigning
        self.decides_alone = self._is_deciding and view is not None and view.backup is None

    def _partners(self, view: View | None) -> frozenset[NodeId]:
        """Return the other members that have a role in a view, if this node has one."""
        holders = (
            {holder.node for holder in (view.decider, view.backup, view.arbiter) if holder} if view else set()
        )
        return frozenset(holders - {self.candidates.node} if self.candidates.node in holders else ())

    def _readiness(self, turn: Turn) -> bool | None:
        """Return whether this node may decide now, or None if it is not the decider, or is resigning or stopping."""
        view = self.views.current
        if not self._is_writable:
            self._is_writable = self._root.readiness.may_write(turn)
            self._update_role(turn)
        is_retiring = self._appointments.is_resigning or self._has_stopped
        if view is None or view.decider != self.candidates.me or is_retiring:
            return None
        is_hindered = self._root.replica.is_backlogged or self._root.disk.state.unwritable_reason
        return self.may_decide(turn.now) and not is_hindered

    def _is_idle(self, turn: Turn) -> bool:
        queue = self._root.startup_queue
        return not self._server.running and queue.try_open(turn) and queue.is_open
