"""Tests of how one node's `CommitProtocol` finishes transactions and reads after failures and lost messages."""

import pytest

from peernode.protocol.clock import COUNTER_BITS
from peernode.protocol.commit.messages import (
    Abstain,
    Accept,
    Forget,
    OutcomeAck,
    Prepare,
    Promise,
    ReadRequest,
    ReadResponse,
    RequestPromise,
    StatusRequest,
    StatusResponse,
    TxnOutcome,
    Vote,
)
from peernode.protocol.commit.orphaned_promises import QUERY_BALLOT
from peernode.protocol.commit.request_handlers import parse_txn_version
from peernode.protocol.commit.request_types import InDoubt, KeyWrite, ReadTask, TxnCommitted, TxnTask
from peernode.protocol.commit.transaction import Op, TxnHeader, TxnId
from peernode.protocol.core.rows import Entry
from peernode.protocol.errors import RequestError
from peernode.protocol.limits import OUTCOME_TAKEOVER_S, REQUESTS_KEPT_MS
from peernode.protocol.types import NodeId, node_text

from ..fixtures.commit import VOTER_GROUP, WALL_MS, A, B, C, CommitRig, header_of


def test_duplicate_forget_is_harmless() -> None:
    """Two nodes may both send `Forget` for a transaction. Its record still expires once, without a crash."""
    rig = CommitRig()
    first = header_of(1, request=b"r" * 16)
    second = header_of(2, ahead_ms=2 * REQUESTS_KEPT_MS, request=b"s" * 16)
    rig.hear(B, TxnOutcome(first, True))
    rig.hear(B, Forget([first.txid]))
    rig.hear(C, Forget([first.txid]))

    rig.pass_time(REQUESTS_KEPT_MS / 1000 + 1)
    rig.hear(B, TxnOutcome(second, True), Forget([second.txid]))

    assert [second.txid] == list(rig.commit.voter.records)


def test_expired_task_is_not_started() -> None:
    """A transaction whose deadline passed during a process pause fails: its client may have retried elsewhere."""
    near: list[NodeId] = []
    rig = CommitRig(near=near)
    rig.turn(lambda turn: rig.commit.begin(turn, TxnTask("r", (), (KeyWrite((1, b"k"), b"v"),), 2.0)))

    near += [B, C]
    rig.now_s += 5
    rig.turn(rig.commit.tick)

    assert rig.recipients_of(Prepare) == []
    assert [type(response) for response in rig.responses] == [RequestError]


def test_accept_is_sent_only_to_prepared_voters() -> None:
    """A voter that got no `Prepare` gets no `Accept`, as no node would wait for it before forgetting the outcome."""
    rig = CommitRig(near=(B,))
    rig.turn(lambda turn: rig.commit.begin(turn, TxnTask("r", (), (KeyWrite((1, b"k"), b"v"),), 2.0)))
    (txid,) = [header.txid for header in rig.commit.coordinator.attempts]

    rig.hear(B, Vote(txid, 0, True))
    rig.pass_time(0.1)

    assert rig.recipients_of(Accept) == [B]


def test_future_timestamp_does_not_delay_takeover() -> None:
    """A transaction aborted for its future timestamp is still taken over on time, so that it can be forgotten."""
    rig = CommitRig()
    rig.hear(B, TxnOutcome(header_of(1, ahead_ms=600_000), False), TxnOutcome(header_of(2), True))
    rig.sent.clear()

    rig.pass_time(2 * OUTCOME_TAKEOVER_S + 1)

    taken_over = {step.header.txid.counter for _, step in rig.sent if isinstance(step, TxnOutcome)}
    assert {1, 2} == taken_over


@pytest.mark.parametrize(("last_ms", "votes"), [(WALL_MS + 3_600_000, True), (WALL_MS, False)])
def test_voter_keeps_voting_after_clock_rollback(last_ms: int, votes: bool) -> None:
    """A voter accepts a future timestamp only if its own hybrid clock has already reached it.

    A standalone node can thus keep voting after its wall clock is rolled back, but peers cannot advance its clock.
    """
    rig = CommitRig()
    rig.clock.observe(last_ms << COUNTER_BITS)
    header = header_of(1, ahead_ms=3_600_000)

    rig.hear(B, Prepare(header, [[Op(b"k", None, True, b"v")]]))

    assert [votes] == [step.yes for _, step in rig.sent if isinstance(step, Vote)]


def test_key_with_future_timestamp_can_be_overwritten() -> None:
    """After all clocks are corrected by an hour, a key is writable at once, without advancing any clock."""
    future = (WALL_MS + 3_600_000) << COUNTER_BITS
    coordinator, voter = CommitRig(), CommitRig()
    for rig in (coordinator, voter):
        rig.host.stored = Entry(1, b"k", future, C, 1, 1, b"old")
    task = TxnTask("r", (), (KeyWrite((1, b"k"), b"new"),), 2.0)
    coordinator.turn(lambda turn: coordinator.commit.begin(turn, task))
    (timestamp,) = [header.timestamp for header in coordinator.commit.coordinator.attempts]

    voter.hear(
        B,
        Prepare(TxnHeader(TxnId(B, 1, 1), timestamp, None, [VOTER_GROUP]), [[Op(b"k", None, True, b"new")]]),
    )

    assert [step.yes for _, step in voter.sent if isinstance(step, Vote)] == [True]
    assert max(coordinator.clock.last, voter.clock.last) < future < timestamp


def test_recovery_contacts_reconnected_voter_immediately() -> None:
    """A recovery that lacks a majority contacts a voter on link-up, instead of seconds later at its next ballot."""
    rig = CommitRig()
    rig.turn(lambda turn: rig.commit.recoveries.begin(turn, header_of(1)))
    rig.sent.clear()

    rig.turn(lambda _: rig.commit.on_link_up(C))

    assert rig.recipients_of(RequestPromise) == [C]


def test_no_ballot_is_used_again_after_a_restart() -> None:
    """A restarted node uses higher ballots, because it may propose a different value than it did before."""
    former = CommitRig()
    former.turn(lambda turn: former.commit.recoveries.begin(turn, header_of(1)))

    rig = CommitRig(disk=former.disk)
    rig.turn(lambda turn: rig.commit.recoveries.begin(turn, header_of(1)))

    before, after = (
        {step.ballot for _, step in it.sent if isinstance(step, RequestPromise)} for it in (former, rig)
    )
    assert max(before) < min(after)


def test_response_to_previous_run_is_ignored() -> None:
    """A delayed response to a read from before a restart must not complete a new read of another key."""
    former, rig = CommitRig(seed=1), CommitRig(seed=2)
    former.turn(lambda turn: former.commit.read(turn, ReadTask("r", ((1, b"k"),), 2.0)))
    ((number, *_), *_) = [(step.read_id, to) for to, step in former.sent if isinstance(step, ReadRequest)]
    rig.turn(lambda turn: rig.commit.read(turn, ReadTask("r", ((1, b"other"),), 2.0)))

    for voter in (B, C):
        rig.hear(voter, ReadResponse(number, [(7, b"of k")]))

    assert len(rig.commit.reads) == 1


def test_snapshot_of_constantly_changing_keys_times_out() -> None:
    """If the voters respond but the keys keep changing, the error is `timeout`, not a misleading `unavailable`."""
    rig = CommitRig()
    rig.turn(lambda turn: rig.commit.read(turn, ReadTask("r", ((1, b"k"), (1, b"l")), 2.0)))
    for timestamp in range(1, 10):
        ((_, read), *_) = [(to, step) for to, step in rig.sent if isinstance(step, ReadRequest)]
        rig.sent.clear()
        rig.hear(B, ReadResponse(read.read_id, [(timestamp, b"v"), (0, None)]))
        rig.hear(C, ReadResponse(read.read_id, [(timestamp, b"v"), (0, None)]))
    rig.pass_time(3.0)

    (error,) = rig.responses
    assert isinstance(error, RequestError)
    assert error.code == "timeout"


def test_disowning_empty_store_stages_nothing() -> None:
    """`reset_voter` without transaction records needs no commit, so later responses must not wait for one."""
    rig = CommitRig()
    rig.turn(rig.commit.reset_voter)

    rig.hear(B, ReadRequest(1, VOTER_GROUP, [b"k"]))

    assert rig.recipients_of(ReadResponse) == [B]


def test_orphaned_promise_is_dropped_without_deciding() -> None:
    """A voter with only a recovery promise queries the others, and drops the record if none has a vote."""
    rig = CommitRig()
    header = header_of(1)
    rig.hear(C, RequestPromise(header, 0, 4))
    rig.sent.clear()

    rig.pass_time(3 * OUTCOME_TAKEOVER_S)
    asked = {(to, step.ballot) for to, step in rig.sent if isinstance(step, RequestPromise)}
    for voter in (B, C):
        rig.hear(voter, Promise(header.txid, 0, QUERY_BALLOT, None, None))

    assert asked == {(B, QUERY_BALLOT), (C, QUERY_BALLOT)}
    assert rig.commit.voter.records == {}


def test_promise_is_kept_while_any_voter_has_a_vote() -> None:
    """A promise can still matter while any voter holds a vote, so its record is kept."""
    rig = CommitRig()
    header = header_of(1)
    rig.hear(C, RequestPromise(header, 0, 4))

    rig.pass_time(3 * OUTCOME_TAKEOVER_S)
    rig.hear(B, Promise(header.txid, 0, QUERY_BALLOT, True, None))
    rig.hear(C, Promise(header.txid, 0, QUERY_BALLOT, None, None))

    assert [header.txid] == list(rig.commit.voter.records)


def test_delayed_vote_starts_recovery() -> None:
    """A voter that votes no on a `Prepare` that arrives during a recovery then runs recovery like any voter."""
    rig = CommitRig()
    header = header_of(1)
    rig.hear(C, RequestPromise(header, 0, 4))
    rig.pass_time(2.0)
    rig.sent.clear()

    rig.hear(B, Prepare(header, [[Op(b"k", None, True, b"v")]]))
    rig.pass_time(2.0)

    assert rig.recipients_of(Vote) == [B]
    assert rig.recipients_of(RequestPromise) == [B, C]


def test_abandoned_reads_do_not_accumulate() -> None:
    """Reads blocked by an in-doubt transaction expire. Without a majority, clients could add them for days."""
    rig = CommitRig()
    rig.hear(B, Prepare(header_of(1), [[Op(b"k", None, True, b"v")]]))
    for number in range(50):
        rig.hear(C, ReadRequest(number, VOTER_GROUP, [b"k"]))
        rig.hear(C, ReadRequest(number, VOTER_GROUP, [b"k"]))
        rig.pass_time(1.0)

    (waiting,) = rig.commit.voter._waiters.values()
    assert len(waiting) <= 2


def test_timed_out_writes_leave_no_waiters() -> None:
    """Writes queued after a transaction that has lost its majority are removed when they time out."""
    rig = CommitRig()
    for number in range(50):
        task = TxnTask(number, (), (KeyWrite((1, b"k"), b"v"),), 2.0)
        rig.turn(lambda turn, task=task: rig.commit.begin(turn, task))
        rig.pass_time(1.0)
    rig.pass_time(2.0)

    assert len(rig.responses) == 50
    assert not rig.commit.coordinator.has_waiters({(1, b"k")})


def test_query_ballot_stores_no_promise() -> None:
    """A `RequestPromise` with `QUERY_BALLOT` gets a response but leaves no record."""
    rig = CommitRig()
    rig.hear(C, RequestPromise(header_of(1), 0, QUERY_BALLOT))

    assert rig.recipients_of(Promise) == [C]
    assert rig.commit.voter.records == {}


def test_contested_outcome_is_sent_to_all_voters() -> None:
    """A voter involved in a recovery forwards the outcome to all voters, as the coordinator may omit some."""
    rig = CommitRig()
    header = header_of(1)
    rig.hear(C, RequestPromise(header, 0, 4))
    rig.sent.clear()

    rig.hear(B, TxnOutcome(header, True))

    assert rig.recipients_of(TxnOutcome) == [B, C]


def test_outcome_can_be_queried_after_forget() -> None:
    """A client that timed out can still query the outcome after all nodes were allowed to forget it."""
    for committed in (True, False):
        rig = CommitRig()
        header = header_of(1)
        rig.hear(B, TxnOutcome(header, committed), Forget([header.txid]), StatusRequest(1, header.txid))

        ((state,),) = [step.states for _, step in rig.sent if isinstance(step, StatusResponse)]
        assert (state.header, state.outcome) == (header, committed)


def test_outcome_is_not_forgotten_during_delivery() -> None:
    """A `Forget` from a non-coordinator is ignored while this node awaits acknowledgements of the outcome."""
    rig = CommitRig()
    header = header_of(1)
    rig.hear(C, RequestPromise(header, 0, 4))

    rig.hear(B, TxnOutcome(header, True))
    rig.hear(C, Forget([header.txid]))

    assert [header.txid] == list(rig.commit.voter.records)


def test_forget_from_coordinator_ends_outcome_delivery() -> None:
    """The coordinator's `Forget` is final: only it knows which voters took part, and the others may be dead."""
    rig = CommitRig()
    header = header_of(1)
    rig.hear(C, RequestPromise(header, 0, 4))

    rig.hear(B, TxnOutcome(header, True), Forget([header.txid]))
    rig.pass_time(1.0)

    assert (len(rig.commit.outcome_delivery), len(rig.commit.voter.records)) == (0, 0)


def test_coordinator_does_not_wait_for_uninvolved_voter() -> None:
    """When another node finishes its transaction, the coordinator awaits only the voters that it had involved."""
    rig = CommitRig(near=(B,))
    rig.turn(lambda turn: rig.commit.begin(turn, TxnTask("r", (), (KeyWrite((1, b"k"), b"v"),), 2.0)))
    (header,) = rig.commit.coordinator.attempts

    rig.hear(B, TxnOutcome(header, True), OutcomeAck([header.txid]))
    rig.pass_time(1.0)

    assert B in rig.recipients_of(Forget)
    assert (len(rig.commit.outcome_delivery), len(rig.commit.voter.records)) == (0, 0)


def test_unstored_outcome_is_not_acknowledged() -> None:
    """Outcome acknowledgements are batched, and a pending one is dropped if the local commit fails."""
    rig = CommitRig()
    header = header_of(1)
    rig.hear(B, Prepare(header, [[Op(b"k", None, True, b"v")]]))

    rig.hear(C, TxnOutcome(header, True))  # that of the coordinator would wait for its values
    rig.turn(lambda turn: rig.commit.on_commit_failed(turn, []))
    rig.pass_time(1.0)

    assert rig.recipients_of(OutcomeAck) == []


@pytest.mark.parametrize("voters", [(A, B, C), (B, C)])
def test_abandoned_transaction_is_reported_in_doubt(voters: tuple[NodeId, ...]) -> None:
    """If voters are replaced by force during a transaction, its client gets `InDoubt`, not a definite failure.

    The transaction also stops blocking others, whether or not its coordinator is a voter.
    """
    rig = CommitRig()
    rig.host.configured_voters = voters
    rig.turn(lambda turn: rig.commit.begin(turn, TxnTask("r", (), (KeyWrite((1, b"k"), b"v"),), 2.0)))
    (header,) = rig.commit.coordinator.attempts

    rig.host.has_abandoned_groups = True
    rig.pass_time(3.0)

    assert [InDoubt(header.txid)] == rig.responses
    assert rig.commit.coordinator.attempts == []


def test_unresponsive_voters_are_reported_as_no_majority() -> None:
    """A write queued after a stuck transaction reports the missing majority, not contention.

    The voters are linked but do not respond, as if they had lost their stores.
    """
    rig = CommitRig()
    rig.host.configured_voters = (B, C)
    task = TxnTask("r", (), (KeyWrite((1, b"k"), b"v"),), 2.0)
    for _ in range(2):
        rig.turn(lambda turn: rig.commit.begin(turn, task))
        rig.pass_time(3.0)

    _, error = rig.responses
    assert isinstance(error, RequestError)
    assert (error.code, "no majority" in error.message) == ("unavailable", True)


def test_retry_of_in_doubt_request_reports_unknown_outcome() -> None:
    """While the first attempt is in doubt, a failed retry must not report that nothing was written."""
    rig = CommitRig()
    task = TxnTask("r", (), (KeyWrite((1, b"k"), b"v"),), 2.0, request_id=b"r" * 16)
    rig.hear(B, Prepare(header_of(1, request=task.request_id), [[Op(b"k", None, True, b"v")]]))

    rig.turn(lambda turn: rig.commit.begin(turn, task))
    while not rig.responses:
        for header in rig.commit.coordinator.attempts:
            rig.hear(B, Vote(header.txid, 0, False, "repeated"))
        rig.pass_time(0.1)

    (error,) = rig.responses
    assert isinstance(error, RequestError)
    assert error.code == "unknown_outcome"


def test_retry_completes_once_original_write_is_local() -> None:
    """A retry of a request that committed elsewhere first fetches the written value.

    The client may read from this node next, or use this node's session token on another.
    """
    rig = CommitRig()
    task = TxnTask("r", (), (KeyWrite((1, b"k"), b"v"),), 2.0, request_id=b"r" * 16)
    first = header_of(1, request=task.request_id)
    rig.turn(lambda turn: rig.commit.begin(turn, task))

    rig.hear(B, TxnOutcome(first, True))
    assert rig.responses == []
    (read,) = (step for node, step in rig.sent if isinstance(step, ReadRequest) and node == C)
    rig.hear(B, ReadResponse(read.read_id, [(first.timestamp, b"v")]))
    rig.hear(C, ReadResponse(read.read_id, [(0, None)]))

    assert rig.host.recorded == [((1, b"k"), b"v", first.timestamp)]
    assert rig.responses == [TxnCommitted(first.txid, first.timestamp)]


def test_an_outcome_that_contradicts_the_first_changes_nothing() -> None:
    """A contradictory outcome, which implies a faulty member, is ignored without a crash."""
    rig = CommitRig()
    header = header_of(1)

    rig.hear(B, TxnOutcome(header, True))
    rig.hear(C, TxnOutcome(header, False))

    assert rig.commit.voter.records.outcome_of(header.txid) is True


def test_voter_abstains_on_corrupt_value() -> None:
    """A voter abstains and serves no reads for a corrupt key, which would otherwise look absent."""
    rig = CommitRig()
    rig.host.corrupt = {(1, b"k")}
    header = header_of(1)

    rig.hear(B, Prepare(header, [[Op(b"k", 0, True, b"v")]]), ReadRequest(1, VOTER_GROUP, [b"k"]))
    assert (rig.recipients_of(Abstain), rig.recipients_of(Vote), rig.recipients_of(ReadResponse)) == (
        [B],
        [],
        [],
    )

    rig.hear(B, Prepare(header_of(2), [[Op(b"other", 0, True, b"v")]]))
    assert rig.recipients_of(Vote) == [B]


@pytest.mark.parametrize("numbers", ["1.2", f"{(1 << 63) - 1:x}.0"])
def test_txn_id_text_round_trip(numbers: str) -> None:
    """A transaction id parses back from its text form, because users paste it from error messages."""
    name = f"{node_text(A)}.{numbers}"
    assert str(TxnId.parse(name)) == name


@pytest.mark.parametrize(
    "text", ["", "a.b.c", "aaaa.1.2", f"{node_text(A)}.{1 << 64:x}.1", f"{node_text(A)}.1.-1"]
)
def test_invalid_txn_id_is_rejected(text: str) -> None:
    """A malformed or out-of-range transaction id parses to None. Sending it to peers would crash the node."""
    assert TxnId.parse(text) is None


@pytest.mark.parametrize("text", ["", "x", "-1", f"{1 << 62:x}", "f" * 5000])
def test_invalid_txn_version_is_rejected(text: str) -> None:
    """A malformed or out-of-range version string parses to None instead of raising."""
    assert parse_txn_version(text) is None


@pytest.mark.parametrize("key", [b"expired", b"other"])
def test_write_that_expires_during_a_pause_does_not_block_other_writes(key) -> None:
    """The expired write holds no key, and does not take down the batch that it would have joined."""
    near: list[NodeId] = []
    rig = CommitRig(near=near)
    for name, timeout_s in (b"expired", 2.0), (key, 60.0):
        task = TxnTask(timeout_s, (), (KeyWrite((1, name), b"v"),), timeout_s)
        rig.turn(lambda turn, task=task: rig.commit.begin(turn, task))

    near += [B, C]
    rig.now_s += 5
    rig.turn(rig.commit.tick)

    (header,) = rig.commit.coordinator.attempts
    for voter in near:
        rig.hear(voter, Vote(header.txid, 0, True))
    assert [type(response) for response in rig.responses] == [RequestError, TxnCommitted]
