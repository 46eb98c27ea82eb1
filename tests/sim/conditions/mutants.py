"""Daemons that each lack one rule, and the scripts that must show it."""

from contextlib import contextmanager

from msgspec.structs import replace

from peernode.features.key_order import KeyOrder
from peernode.protocol.collections.ttl import TtlWriter
from peernode.protocol.collections.writer import CollectionWriter
from peernode.protocol.core.rows import Entry
from peernode.protocol.features.conditions.appointments import Appointments
from peernode.protocol.features.conditions.candidates import Candidates
from peernode.protocol.features.conditions.component import Conditions
from peernode.protocol.features.conditions.confirmations import Confirmations
from peernode.protocol.features.conditions.drafts import Drafts
from peernode.protocol.features.conditions.election import Election
from peernode.protocol.features.conditions.router import ConditionRouter
from peernode.protocol.features.conditions.shards import ShardClaims
from peernode.protocol.features.conditions.takeover import Takeover
from peernode.protocol.features.conditions.vectors import Vectors
from peernode.protocol.features.conditions.views import Promises, Views
from peernode.protocol.inputs import WriteMembers
from peernode.protocol.kv.counters.increment import Counters
from peernode.protocol.kv.counters.sums import CounterSums
from peernode.protocol.kv.writes import KeyWriter
from peernode.protocol.lifecycle.roster import Roster
from peernode.protocol.membership.table import MemberState
from peernode.protocol.replica.replica import Replica

from ..mutation import caught_by, during, noop, planted, wrap
from . import proposals, scripts


@caught_by(scripts.decider_is_cut_off_as_it_decides, "C1")
@caught_by(scripts.replaced_decider_gets_a_request, "C1")
def replies_before_the_backup(patch):
    """A decision needs neither a link to the backup nor its confirmation."""
    patch.setattr(Conditions, "_is_served", lambda *_: True)
    patch.setattr(Confirmations, "confirm", lambda self, turn, draft: self._drafts.try_stage(turn, draft))


@caught_by(proposals.replaced_decider_has_changed_other_rows, "C1")
@caught_by(proposals.replaced_decider_has_written_first, "C1")
def writes_before_the_backup(patch):
    """Only the replies wait for the confirmation."""

    def confirm(original, self, turn, draft):
        self._drafts.try_stage(turn, replace(draft, replies=[], responders=[]))
        original(self, turn, replace(draft, entries=[]))

    wrap(patch, Confirmations, "confirm", confirm)


@caught_by(scripts.decider_is_cut_off_as_it_decides, "C1")
def stages_what_it_gives_up(patch):
    """A draft takes effect even if the backup has not answered."""
    wrap(
        patch,
        Confirmations,
        "_settle",
        lambda original, *arguments, **_: original(*arguments, is_confirmed=True),
    )


@caught_by(proposals.only_the_proposal_reaches_the_backup, "C1")
def discards_the_proposal(patch):
    """A successor has only the writes that were pushed to it."""
    patch.setattr(Drafts, "recover", noop)


@caught_by(proposals.only_the_proposal_reaches_the_backup, "C1")
def copy_has_another_version(patch):
    """A condition does not accept the version of a copy's original."""
    patch.setattr(Entry, "is_recovered", False)


@caught_by(proposals.plain_writes_pass_a_proposal, "C5")
def draft_shares_rows(patch):
    """A draft names the rows of siblings after the node's origin."""

    @contextmanager
    def record(original, self, *arguments):
        with original(self, *arguments) as draft:
            draft.alias = self._replica.origin
            yield draft

    wrap(patch, Drafts, "record", record)


@caught_by(proposals.plain_writes_pass_a_proposal, "C5")
def draft_shares_a_counter_row(patch):
    """A decided increment adds to the row of the node's plain increments."""

    def add(original, self, *arguments):
        with planted(lambda inner: inner.setattr(self._replica, "draft", None)):
            original(self, *arguments)

    wrap(patch, CounterSums, "add", add)


@caught_by(proposals.time_steps_during_a_proposal, "C1")
def ignores_a_time_step(patch):
    """A draft is staged with the expiries of the time before a step."""
    wrap(
        patch,
        Drafts,
        "try_stage",
        lambda original, self, turn, draft: original(
            self, turn, replace(draft, frame_ms=self._root.time.steps.frame_ms)
        ),
    )


@caught_by(proposals.request_is_repeated_within_a_draft, "C1")
def keeps_provisional_versions(patch):
    """A response names the dots of the draft."""
    wrap(
        patch,
        Drafts,
        "_stage",
        lambda original, self, turn, entries, first: (
            original(self, turn, entries, first) and {it.seq: it.seq for it in entries}
        ),
    )


@caught_by(scripts.forgotten_decider_has_overwritten_a_future_entry, "C1")
def takes_no_lead(patch):
    """A successor stamps a write just above a future entry, as the forgotten decider has."""
    patch.setattr(Replica, "set_lead", noop)


@caught_by(scripts.decider_fails_before_its_backup_is_in_sync, "C1")
def takes_over_without_being_in_sync(patch):
    """A backup may take over as soon as it is appointed."""
    patch.setattr(Takeover, "_may_take_over", lambda self: self._views.promises.consented_to is None)


@caught_by(scripts.both_sides_claim_the_view, "C1")
def consents_to_both(patch):
    """The arbiter forgets to whom it has consented."""
    during(patch, Takeover, "on_claim", Views, "promises", property(lambda self: Promises(self.current)))


@caught_by(scripts.decider_returns_after_its_handover, "C1")
def forgets_its_resignation(patch):
    """A decider announces the view that names its successor, but does not store it."""

    def hand_over(original, self, turn, view):
        if self.current is None or view.decider == self.current.decider:
            original(self, turn, view)
        else:
            self._staged = Promises(view)
            self.learn(turn, view)

    wrap(patch, Views, "replace", hand_over)


@caught_by(scripts.pair_is_partitioned_for_long, "C1")
def releases_an_absent_decider(patch):
    """A member that is not alive is not expected back."""

    def expects(self, node):
        return node in self._table.members and self._table.members[node].state is MemberState.ALIVE

    patch.setattr(Roster, "expects", expects)


@caught_by(scripts.rolling_restart, "C4")
def stops_at_once(patch):
    """A planned stop is like a crash."""
    patch.setattr(Conditions, "begin_drain", noop)
    patch.setattr(Conditions, "is_drained", lambda *_: True)
    patch.setattr(Candidates, "has_left", lambda *_: False)


@caught_by(scripts.decider_returns_after_its_handover, "C4")
def stops_without_a_handover(patch):
    """A decider that stops keeps its role."""
    patch.setattr(Conditions, "begin_drain", noop)


@caught_by(scripts.member_of_1_0_joins, "C1")
def old_member_turns_deciding_off(patch):
    """Every node decides alone while any member runs 1.0, even if there is a view."""
    patch.setattr(
        Election, "awaits_upgrade", property(lambda self: bool(self._candidates.outdated_members()))
    )


@caught_by(scripts.cluster_of_1_0_is_upgraded, "C4")
def never_elects(patch):
    """Only a founder writes a first view."""
    patch.setattr(Election, "_campaign", noop)


@caught_by(scripts.decider_is_restored_from_a_copy, "C1")
def ignores_the_store_id(patch):
    """A role belongs to a node, whichever data directory it has."""

    first_ids, me = {}, Candidates.me.fget
    patch.setattr(Candidates, "me", property(lambda self: first_ids.setdefault(self.node, me(self))))
    patch.setattr(Candidates, "is_lost", lambda *_: False)


@caught_by(scripts.lost_decider_is_forgotten, "C4")
def never_releases_a_decider(patch):
    """`forget` has no effect on the view."""
    patch.setattr(Candidates, "is_lost", lambda *_: False)


@caught_by(scripts.late_write_meets_a_counter_and_a_renewal, "C1")
def counter_ranks_at_what_it_replaces(patch):
    """A decided increment creates its counter like any other."""
    wrap(patch, Counters, "_create", lambda original, *arguments: original(*arguments[:-1], 0))


@caught_by(scripts.late_write_meets_a_counter_and_a_renewal, "C1")
def renewal_ranks_at_what_it_replaces(patch):
    """A decided change of a TTL is a refresh like any other."""
    wrap(
        patch,
        KeyWriter,
        "set_expiry",
        lambda original, self, turn, write: original(self, turn, replace(write, floor=0)),
    )


@caught_by(scripts.late_write_meets_the_renewal_of_a_hash, "C1")
def ttl_of_a_hash_ranks_at_its_fields(patch):
    """A decided change of a collection's TTL ranks at the newest member."""
    wrap(patch, TtlWriter, "set", lambda original, *arguments: original(*arguments[:-1], 0))


@caught_by(scripts.late_write_meets_the_renewal_of_a_hash, "C1")
def ttl_of_a_field_ranks_at_its_value(patch):
    """A decided change of a field's TTL is a refresh like any other."""
    wrap(
        patch,
        CollectionWriter,
        "_write_members",
        lambda original, *arguments: original(
            *(replace(it, view_floor=0) if isinstance(it, WriteMembers) else it for it in arguments)
        ),
    )


@caught_by(scripts.peer_still_hears_the_forgotten_decider, "waited 30 s for C4")
def drops_an_early_dismissal(patch):
    """A member that still hears the forgotten one ignores the dismissal for good."""
    patch.setattr(Roster, "_retry_dismissals", noop)


@caught_by(scripts.disks_fill_up, "C4")
def forwards_despite_a_full_disk(patch):
    """A node has a request decided although it cannot store the result."""

    def decide(self, turn, request):
        self._has_work = True
        self._router.submit(turn, request)

    patch.setattr(Conditions, "_decide", decide)


@caught_by(scripts.decider_lacks_a_plain_write, "C3")
def waits_for_no_writes(patch):
    """A request does not say what its node has written."""
    patch.setattr(Vectors, "lacked_by", lambda *_: [])


@caught_by(scripts.response_overtakes_its_write, "C3")
def responds_before_the_writes(patch):
    """A response does not wait until its node has the decider's writes."""
    during(patch, ConditionRouter, "_release_answered", Vectors, "are_durable", lambda *_: True)


@caught_by(proposals.plain_write_meets_a_decision_of_its_node, "C6")
def holds_no_plain_write(patch):
    """A plain write does not wait for its node's conditional writes of the key."""
    patch.setattr(KeyOrder, "undecided_key", lambda *_: None)


@caught_by(scripts.successor_lacks_the_last_decision, "C1")
def resigns_after_one_probe(patch):
    """A decider does not probe its successor again after its last decision."""
    patch.setattr(Appointments, "_advance", lambda self, turn, _, planned: self._views.replace(turn, planned))


@caught_by(scripts.favourite_lacks_a_decision, "C1")
def wins_without_catching_up(patch):
    """The favourite needs the consents, but not the writes that they name."""
    during(patch, Election, "_campaign", Vectors, "are_durable", lambda *_: True)


@caught_by(scripts.favourite_lacks_a_decision, "C1")
def wins_without_consents(patch):
    """The favourite asks no other member."""
    patch.setattr(Election, "electorate", lambda _: set())


@caught_by(scripts.first_replica_of_a_shard_is_cut_off, "C1")
def any_primary_decides(patch):
    """The conditions of a shard fail over like its plain writes."""
    patch.setattr(ShardClaims, "may_decide", lambda *_: True)


@caught_by(scripts.shard_is_reassigned_in_a_partition, "C1")
def claims_a_shard_unasked(patch):
    """A new first replica needs only the consent of the members that it reaches."""

    def reachable(self):
        return [member.node for member in self.data_members() if member.state is MemberState.ALIVE]

    patch.setattr(Candidates, "expected_data_members", reachable)
