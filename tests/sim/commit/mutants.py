"""Mutants of the commit protocol, which prove that the model's checks can fail.

A seed's run changes when the model or the protocol changes. Use `--mutant NAME` to find new seeds.
"""

from collections.abc import Iterator

import msgspec

from peernode.protocol.commit import coordinator, recovery, role_wiring
from peernode.protocol.commit.coordinator import Coordinator
from peernode.protocol.commit.coordinator_txn_state import VoteCount
from peernode.protocol.commit.known_commits import KnownCommits
from peernode.protocol.commit.locks import LockTable
from peernode.protocol.commit.messages import Accept
from peernode.protocol.commit.outbox import StepOutbox
from peernode.protocol.commit.outcome_delivery import OutcomeDelivery
from peernode.protocol.commit.reads import quorum_read
from peernode.protocol.commit.reconfig import state_transfer
from peernode.protocol.commit.reconfig.state_transfer import StateTransferManager
from peernode.protocol.commit.reconfig.voter_sets import VoterSets
from peernode.protocol.commit.records import TxnRecords
from peernode.protocol.commit.recovery import TxnRecoveries
from peernode.protocol.commit.role_wiring import CommitProtocol
from peernode.protocol.commit.transaction import TxnId
from peernode.protocol.commit.voter import LocalVoter
from peernode.protocol.core.effects import Reply
from peernode.protocol.errors import RequestError

from ..mutation import Seeded, bugs_of, caught_by, noop, wrap
from .runs import play


def violations_of(seed: int) -> Iterator[str]:
    totals = play([seed])
    yield from (message for _, message in totals.violations)
    if totals.progress_violation is not None:
        yield totals.progress_violation


def random_faults(*first: int) -> Seeded:
    return Seeded(violations_of, range(300), first)


@caught_by(random_faults(30, 48), "C1")
def aborts_on_timeout(patch):
    """On a timeout, the coordinator proposes "not prepared" although no voter voted NO."""

    def abort_on_timeout(self, turn, attempt):
        if attempt.header.txid in self._attempts:
            for index, vote_count in enumerate(attempt.vote_counts):
                if vote_count.proposed is None and vote_count.chosen is None:
                    vote_count.proposed = False
                    for node in vote_count.voters:
                        self._outbox.send(node, Accept(attempt.header, index, 1, False))

    patch.setattr(Coordinator, "_recover_if_stuck", abort_on_timeout)


@caught_by(random_faults(1, 2, 3), "C4")
def majority_skips_ballot(patch):
    """A majority of YES votes counts as chosen, without Paxos ballot 1."""

    def count_majority(self):
        if len(self.yes) >= self.quorum_size:
            self.chosen = True
        elif len(self.no) >= self.quorum_size:
            self.chosen = False

    patch.setattr(VoteCount, "try_decide", count_majority)


@caught_by(random_faults(5, 6), "C5")
def restart_reuses_txids(patch):
    """Transaction ids omit the run, so that a restarted coordinator reuses them and their ballot 1."""
    patch.setattr(coordinator, "TxnId", lambda node, run, counter: TxnId(node, 1, counter))


@caught_by(random_faults(9, 15), "C5")
def coordinators_share_txids(patch):
    """Transaction ids omit the node, so that different coordinators use the same ids."""
    patch.setattr(coordinator, "TxnId", lambda node, run, counter: TxnId(bytes([1]) * 32, 1, counter))
    patch.setattr(role_wiring, "validate_step", noop)


@caught_by(random_faults(7), "C7")
def retries_undecided_attempt(patch):
    """On a timeout, the coordinator starts a new attempt while the previous one is undecided."""

    def chain_attempts(self, turn, attempt):
        if attempt.header.txid in self._attempts:
            self._recover(turn, attempt.header)
            for running in attempt.batch:
                self._try_start(turn, running)

    patch.setattr(Coordinator, "_recover_if_stuck", chain_attempts)


@caught_by(random_faults(0, 1, 2), "C9")
def refuses_all_transactions(patch):
    """Every transaction is rejected, which is safe but makes no progress."""

    def reject_all(self, turn, task):
        turn.emit(Reply(task.ref, RequestError("overloaded", "no")))

    patch.setattr(Coordinator, "begin", reject_all)


@caught_by(random_faults(17), "C1")
def accepts_despite_promise(patch):
    """A voter ignores its Paxos promise when it receives `Accept`."""

    def accept_despite_promise(original, self, sender, step):
        instance = original(self, sender, step)
        if instance is not None and isinstance(step, Accept):
            return msgspec.structs.replace(instance, promised=0)
        return instance

    wrap(patch, LocalVoter, "_acceptor_state", accept_despite_promise)


@caught_by(random_faults(0, 1, 2), "C4")
def votes_before_durable(patch):
    """Votes and promises are sent before they are durable."""
    patch.setattr(StepOutbox, "send_when_durable", StepOutbox.send)


@caught_by(random_faults(1, 2), "C1")
def recovery_always_aborts(patch):
    """Recovery always proposes "not prepared"."""
    patch.setattr(recovery, "choose_value", lambda promises: False)


@caught_by(random_faults(34), "C1")
def recovery_commits_on_one_yes(patch):
    """Recovery proposes "prepared" on a single YES vote if no value was accepted."""

    def prepared_if_any_yes(promises):
        accepted = [promise.accepted for promise in promises if promise.accepted is not None]
        return max(accepted)[1] if accepted else any(promise.vote for promise in promises)

    patch.setattr(recovery, "choose_value", prepared_if_any_yes)


@caught_by(random_faults(79), "C1")
def recoveries_share_ballots(patch):
    """Recovery chooses ballots as if no other node could recover the transaction."""
    patch.setattr(TxnRecoveries, "_proposers", lambda self, _: [self._outbox.me])


@caught_by(random_faults(2), "C8")
def never_recovers(patch):
    """In-doubt transactions are never recovered."""
    patch.setattr(TxnRecoveries, "begin", noop)


@caught_by(random_faults(5), "C5")
def reads_through_locks(patch):
    """A voter answers a read although an in-doubt transaction writes the key."""
    patch.setattr(LocalVoter, "_writer_of", noop)


@caught_by(random_faults(7), "C5")
def reads_one_voter(patch):
    """The response of one voter is enough for a quorum read."""
    patch.setattr(quorum_read, "majority", lambda _: 1)


@caught_by(random_faults(102), "C5")
def takes_no_shared_locks(patch):
    """Keys that a transaction only checks are not locked."""

    def lock_writes_only(self, txid, wanted):
        for full_key, op in wanted:
            if op.writes:
                self._holders.setdefault(full_key, {})[txid] = True

    patch.setattr(LockTable, "acquire", lock_writes_only)


@caught_by(random_faults(13), "C7")
def ignores_duplicate_requests(patch):
    """A voter does not know which transaction a request id belongs to."""
    patch.setattr(LocalVoter, "_find_duplicate", noop)


@caught_by(random_faults(13), "C7")
def takes_any_repeated_id_for_a_retry(patch):
    """A coordinator acknowledges a request whose id has committed, without comparing the content."""
    patch.setattr("peernode.protocol.commit.coordinator.is_reused", lambda *_: False)


@caught_by(random_faults(273), "C1")
def forgets_outcome_early(patch):
    """An outcome is forgotten after the first voter acknowledges it."""

    def forget_at_once(self, turn, sender, step):
        for txid in step.txids:
            pending = self._pending.pop(txid, None)
            if pending is not None:
                for node in pending.recipients:
                    self._forgets_to_send.setdefault(node, []).append(txid)
                self._schedule_flush(turn)

    patch.setattr(OutcomeDelivery, "on_outcome_ack", forget_at_once)


@caught_by(random_faults(0, 1, 2), "C6")
def never_forgets_outcomes(patch):
    """Outcomes are kept forever."""
    patch.setattr(TxnRecords, "forget", noop)


@caught_by(random_faults(1026), "C5")
def votes_after_epoch_ended(patch):
    """A voter keeps voting although the voters of a later epoch have taken over."""
    patch.setattr(LocalVoter, "_has_epoch_ended", noop)


@caught_by(random_faults(266), "C5")
def votes_before_state_transfer(patch):
    """A new voter votes before its state transfer is complete."""
    patch.setattr(StateTransferManager, "_is_complete", lambda *_: True)


@caught_by(random_faults(121), "C2")
def transfers_from_one_voter(patch):
    """A state transfer relies on a single earlier voter."""
    patch.setattr(state_transfer, "majority", lambda _: 1)


@caught_by(random_faults(145), "C2")
def answers_survey_in_doubt(patch):
    """A voter answers a survey while it has in-doubt transactions."""
    patch.setattr(StateTransferManager, "_prepared_in_doubt", lambda self, voter_group: [])


@caught_by(random_faults(23), "C2")
def incomplete_voter_denies_commit(patch):
    """Any node that knows of a later epoch responds as if it were an up-to-date voter of that epoch."""
    patch.setattr(VoterSets, "is_active_in_later_epoch", lambda self, group: self.epoch(group[0]) > group[1])


@caught_by(random_faults(464), "C2")
def transfer_omits_anonymous_commits(patch):
    """A state transfer omits commits without a request id, although a node may be in doubt about them."""

    def requested_commits_of(original, self, keyspace):
        return [(header, True) for header, _ in original(self, keyspace) if header.request_id is not None]

    wrap(patch, TxnRecords, "commits_of", requested_commits_of)


@caught_by(random_faults(83), "C7")
def transfer_omits_request_ids(patch):
    """A state transfer does not import the commits of earlier requests."""
    patch.setattr(TxnRecords, "import_commit", noop)


@caught_by(random_faults(0), "C2")
def votes_after_rollback(patch):
    """A node keeps voting after its store was lost or rolled back."""
    patch.setattr(VoterSets, "is_active_voter", lambda self, group: self._me in self.voters(group))
    patch.setattr(CommitProtocol, "reset_voter", noop)


@caught_by(random_faults(10), "C3")
def votes_ignore_missing_values(patch):
    """A voter that has yielded the locks of a commit votes by its replica alone."""
    patch.setattr(KnownCommits, "timestamp_of", KnownCommits.stored_timestamp)


@caught_by(random_faults(5), "C5")
def reads_ignore_missing_values(patch):
    """A voter that has yielded the locks of a commit responds to reads from its replica alone."""

    def read_replica(original, self, turn, queued):
        self.locks.committed_write = lambda full_key: None
        original(self, turn, queued)
        del self.locks.committed_write

    wrap(patch, LocalVoter, "_read", read_replica)


@caught_by(random_faults(7), "C3|C5")
def oldest_missing_value_counts(patch):
    """Of several commits of a key whose values are missing, a voter uses the first."""
    patch.setattr(
        LockTable,
        "committed_write",
        lambda self, key: next(iter(self._committed.get(key, {}).values()), None),
    )


@caught_by(random_faults(1), "C5")
def yields_locks_before_outcome(patch):
    """A voter takes a transaction for committed as soon as it has voted YES."""

    def prepare_and_yield(original, self, turn, step, index):
        original(self, turn, step, index)
        self.locks.mark_committed(step.header, self.records[step.header.txid].locked_ops)

    wrap(patch, LocalVoter, "_prepare", prepare_and_yield)


@caught_by(random_faults(1), "C4")
def any_vote_overtakes_ballot(patch):
    """Once ballot 1 has begun, the next vote decides, even if it is not the last YES."""

    def decide_as_proposed(original, self):
        original(self)
        if self.chosen is None:
            self.chosen = self.proposed

    wrap(patch, VoteCount, "try_decide", decide_as_proposed)


BUGS = bugs_of(__name__)
