"""Tests of state transfer from old to new voters, on one complete node with scripted peers."""

from peernode.protocol.clock import COUNTER_BITS
from peernode.protocol.commit.messages import (
    Abstain,
    EpochEnded,
    Prepare,
    Promise,
    ReadRequest,
    ReadResponse,
    RequestPromise,
    StateRequest,
    StateResponse,
    Step,
    Steps,
    TxnOutcome,
    Vote,
)
from peernode.protocol.commit.orphaned_promises import QUERY_BALLOT
from peernode.protocol.commit.transaction import Op, TxnHeader, TxnId
from peernode.protocol.core.effects import Effect
from peernode.protocol.core.rows import Entry
from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import SetVoters
from peernode.protocol.keyspaces.definitions import SYSTEM_KEYSPACE, define
from peernode.protocol.keyspaces.definitions import encode as encode_definition
from peernode.protocol.keyspaces.epochs import ForcedChange, NextVoters, encode, epoch_key
from peernode.protocol.keyspaces.policies import COORDINATED
from peernode.protocol.keyspaces.voter_identity import VoterId
from peernode.protocol.limits import OUTCOME_TAKEOVER_S
from peernode.protocol.outcomes import VotersChanged
from peernode.protocol.replica.entry import to_rows
from peernode.protocol.replica.messages import Batch, Chunk, OriginRows, Pull
from peernode.protocol.types import NodeId

from ...sim.cluster.fakes import Disk, FakeKeys
from ..fixtures.node import (
    AUTHORITY,
    EPOCH_MS,
    Peer,
    Rig,
    heartbeat,
    outcomes,
    payloads,
    sent_messages,
    store_id,
)

PEERS = B, C, D = Peer("b"), Peer("c"), Peer("d")
LINEAGE = 7
TIMESTAMP = (EPOCH_MS + 100_000) << COUNTER_BITS
ME = FakeKeys(AUTHORITY, "me").node_id
VOTERS = {"me": VoterId(ME, store_id("me"))} | {p.name: VoterId(p.node_id, store_id(p.name)) for p in PEERS}
BANK = define("bank", COORDINATED, [VOTERS[name] for name in ("me", "b", "c")])
DEFINITION = Entry(SYSTEM_KEYSPACE, BANK.key, 1, B.node_id, LINEAGE, 1, encode_definition(BANK))
SECOND_GROUP = (BANK.id, 2)


def next_voters_entry(*names: str, lost: tuple[str, ...] = ()) -> Entry:
    """Return the entry that makes `names` the voters of epoch 2. If `lost` is given, the change is forced."""
    voters = tuple(sorted(VOTERS[name] for name in names))
    forced = ForcedChange(1, "b", tuple(VOTERS[name] for name in lost)) if lost else None
    value = encode(NextVoters(voters, forced))
    return Entry(SYSTEM_KEYSPACE, epoch_key(*SECOND_GROUP), TIMESTAMP, B.node_id, LINEAGE, 20, value)


def linked(*stored: Entry) -> Rig:
    """Return a node that has the keyspace definition and `stored`, and has synced with all peers."""
    disk = Disk()
    disk.apply((DEFINITION, *stored))
    rig = Rig(disk=disk).start()
    for number, peer in enumerate(PEERS, start=1):
        rig.join(peer)
        rig.receive(peer, peer.envelope(Chunk(number, 0, LINEAGE, [], [], None, True)))
    rig.commit()
    return rig


def receive_steps(rig: Rig, peer: Peer, *steps: Step) -> list[Effect]:
    return rig.receive(peer, peer.envelope(Steps(list(steps)))) + rig.commit()


def wait_with_heartbeats(rig: Rig, seconds: float) -> list[Effect]:
    """Advance time while every linked peer sends heartbeats, and return the effects of the timers."""
    effects = []
    for _ in range(round(seconds / 0.25)):
        for peer in PEERS:
            if peer.name in rig.links:
                rig.receive(peer, peer.envelope(heartbeat()))
        effects += rig.wait(0.25)
    return effects


def sent_steps[S: Step](effects: list[Effect], kind: type[S]) -> list[tuple[NodeId, S]]:
    """Return (recipient, step) for each sent step of type `kind`."""
    steps = [
        (links, step) for links, it in sent_messages(effects) if isinstance(it, Steps) for step in it.steps
    ]
    return [
        (PEERS[link - 1].node_id, step) for links, step in steps if isinstance(step, kind) for link in links
    ]


def is_active_voter(rig: Rig) -> bool:
    return rig.node.components.transactions.voter_sets.is_active_voter(SECOND_GROUP)


def state_response(
    *values: tuple[bytes, int, bytes],
    head: int = 0,
    commits: tuple[tuple[TxnHeader, bool], ...] = (),
    is_active: bool = False,
) -> StateResponse:
    return StateResponse(
        SECOND_GROUP, list(commits), None, [(B.node_id, LINEAGE, head)], list(values), is_active
    )


# Outgoing voters


def begin_session(rig: Rig, entry: Entry) -> None:
    """Deliver `entry` in a sync session with B that stays unfinished."""
    rig.receive(B, B.envelope(heartbeat((B.node_id, LINEAGE, entry.seq))))
    (pull,) = payloads(rig.wait(0.7), Pull)
    assert isinstance(pull, Pull)
    group, cut = OriginRows(B.node_id, LINEAGE, to_rows([entry])), (B.node_id, LINEAGE, entry.seq)
    rig.receive(B, B.envelope(Chunk(pull.session, 0, LINEAGE, [group], [cut], cut, False)))
    rig.commit()


def test_state_response_includes_uncovered_values() -> None:
    """A state response carries committed values that the sender's version vector does not cover.

    Here an unfinished sync session delivered the value before its outcome, so the voter stored no copy of its own.
    """
    rig = linked()
    header = TxnHeader(TxnId(B.node_id, B.run, 1), TIMESTAMP, None, [(BANK.id, 1)])
    assert len(sent_steps(receive_steps(rig, B, Prepare(header, [[Op(b"k", 0, True, b"v")]])), Vote)) == 1
    begin_session(rig, Entry(BANK.id, b"k", TIMESTAMP, B.node_id, LINEAGE, 9, b"v"))
    receive_steps(rig, B, TxnOutcome(header, True))
    rig.receive(B, B.envelope(Batch(LINEAGE, 20, 20, to_rows([next_voters_entry("d")]))))
    rig.commit()

    ((to, response),) = sent_steps(receive_steps(rig, D, StateRequest(SECOND_GROUP, None)), StateResponse)
    assert (to, response.values) == (D.node_id, [(b"k", TIMESTAMP, b"v")])
    assert (B.node_id, LINEAGE, 0) in response.heads


def test_state_is_withheld_while_a_transaction_is_in_doubt() -> None:
    """A voter with an unresolved yes vote sends no state, because it may lack a committed value."""
    rig = linked()
    header = TxnHeader(TxnId(B.node_id, B.run, 1), TIMESTAMP, None, [(BANK.id, 1)])
    receive_steps(rig, B, Prepare(header, [[Op(b"k", 0, True, b"v")]]))
    rig.receive(B, B.envelope(Batch(LINEAGE, 20, 20, to_rows([next_voters_entry("d")]))))
    rig.commit()
    assert sent_steps(receive_steps(rig, D, StateRequest(SECOND_GROUP, None)), StateResponse) == []

    receive_steps(rig, B, TxnOutcome(header, False))
    assert len(sent_steps(receive_steps(rig, D, StateRequest(SECOND_GROUP, None)), StateResponse)) == 1


def test_state_transfer_is_paginated() -> None:
    """Several new voters can page through a large state concurrently, each at its own pace."""
    rig = linked()
    headers = [TxnHeader(TxnId(B.node_id, B.run, n), TIMESTAMP, None, [(BANK.id, 1)]) for n in range(1100)]
    for some in (headers[:600], headers[600:]):
        receive_steps(rig, B, *(TxnOutcome(header, True) for header in some))
    rig.receive(B, B.envelope(Batch(LINEAGE, 20, 20, to_rows([next_voters_entry("c", "d", "b")]))))
    rig.commit()

    received: dict[Peer, list[TxnHeader]] = {C: [], D: []}
    after: dict[Peer, TxnId | None] = {C: None, D: None}
    for peer in (C, D, D, D, C, C):
        ((_, response),) = sent_steps(
            receive_steps(rig, peer, StateRequest(SECOND_GROUP, after[peer])), StateResponse
        )
        received[peer] += [header for header, _ in response.commits]
        after[peer] = response.cursor
        assert bool(response.heads) == (response.cursor is None)
    assert received == {C: headers, D: headers}


def test_voter_abstains_if_another_voter_group_is_unknown() -> None:
    """A voter that does not know all voter groups of a transaction abstains, as it could not recover it."""
    rig = linked()
    header = TxnHeader(TxnId(B.node_id, B.run, 1), TIMESTAMP, None, [(BANK.id, 1), (BANK.id + 1, 2)])
    effects = receive_steps(rig, B, Prepare(header, [[Op(b"k", 0, True, b"v")], []]))
    assert [(to, step.group_index) for to, step in sent_steps(effects, Abstain)] == [
        (B.node_id, 0),
        (B.node_id, 1),
    ]
    assert sent_steps(effects, Vote) == []


def in_doubt(rig: Rig) -> TxnHeader:
    """Leave a transaction in doubt: B sends `Prepare` and nothing more. Return its header."""
    header = TxnHeader(TxnId(B.node_id, B.run, 1), TIMESTAMP, None, [(BANK.id, 1)])
    receive_steps(rig, B, Prepare(header, [[Op(b"k", 0, True, b"v")]]))
    return header


def take_over(rig: Rig, *commits: tuple[TxnHeader, bool]) -> list[Effect]:
    """Replace voter B with D, and activate this node in the new epoch with D's state."""
    rig.receive(B, B.envelope(Batch(LINEAGE, 20, 20, to_rows([next_voters_entry("me", "c", "d")]))))
    rig.commit()
    effects = (
        wait_with_heartbeats(rig, 0.5)
        + receive_steps(rig, D, state_response(commits=commits, is_active=True))
        + wait_with_heartbeats(rig, 0.5)
    )
    assert is_active_voter(rig)
    return effects


def test_state_transfer_resolves_in_doubt_transactions() -> None:
    """An old in-doubt transaction commits if the transferred state lists it, and aborts otherwise.

    This needs no response from the old voters, most of which may be gone.
    """
    for is_committed in (False, True):
        rig = linked()
        header = in_doubt(rig)
        effects = take_over(rig, *([(header, False)] if is_committed else []))
        assert {step.committed for _, step in sent_steps(effects, TxnOutcome)} == {is_committed}
        voter = rig.node.components.transactions.commit.voter
        assert len(voter.locks) == 0
        stored = rig.disk.get(BANK.id, b"k")
        assert (stored.value if stored is not None else None) == (b"v" if is_committed else None)


def test_recovery_in_old_epoch_gets_epoch_ended() -> None:
    """A current voter responds to an old epoch's recovery with `EpochEnded`, or the outcome if it committed."""
    rig = linked()
    committed = TxnHeader(TxnId(C.node_id, C.run, 1), TIMESTAMP, None, [(BANK.id, 1)])
    take_over(rig, (committed, False))
    other = TxnHeader(TxnId(C.node_id, C.run, 2), TIMESTAMP, None, [(BANK.id, 1)])
    assert sent_steps(receive_steps(rig, C, RequestPromise(other, 0, 7)), EpochEnded) == [
        (C.node_id, EpochEnded(other.txid, 0))
    ]
    effects = receive_steps(rig, C, RequestPromise(other, 0, QUERY_BALLOT))
    assert (len(sent_steps(effects, EpochEnded)), len(sent_steps(effects, Promise))) == (1, 1)
    effects = receive_steps(rig, C, RequestPromise(committed, 0, 7))
    assert (
        sent_steps(effects, EpochEnded),
        [step.committed for _, step in sent_steps(effects, TxnOutcome)],
    ) == (
        [],
        [True],
    )


def test_former_voter_queries_new_voters_for_outcome() -> None:
    """A replaced voter aborts an in-doubt transaction on a single `EpochEnded` from a new voter."""
    rig = linked()
    header = in_doubt(rig)
    rig.receive(B, B.envelope(Batch(LINEAGE, 20, 20, to_rows([next_voters_entry("b", "c", "d")]))))
    rig.commit()
    assert D.node_id in {to for to, _ in sent_steps(wait_with_heartbeats(rig, 1.0), RequestPromise)}

    effects = receive_steps(rig, D, EpochEnded(header.txid, 0))
    assert {step.committed for _, step in sent_steps(effects, TxnOutcome)} == {False}


def test_orphaned_promise_of_old_epoch_is_dropped() -> None:
    """A promise without a vote is dropped once a current voter confirms that its epoch has ended.

    That voter may be this node. The old voter B has lost its store and never responds.
    """
    header = TxnHeader(TxnId(C.node_id, C.run, 1), TIMESTAMP, None, [(BANK.id, 1)])
    for is_named_again in (True, False):
        rig = linked()
        receive_steps(rig, C, RequestPromise(header, 0, 7))
        assert rig.node.components.transactions.commit.voter.records
        if is_named_again:
            take_over(rig)
            wait_with_heartbeats(rig, 3 * OUTCOME_TAKEOVER_S)
        else:
            rig.receive(B, B.envelope(Batch(LINEAGE, 20, 20, to_rows([next_voters_entry("b", "c", "d")]))))
            rig.commit()
            assert D.node_id in {
                to for to, _ in sent_steps(wait_with_heartbeats(rig, 3 * OUTCOME_TAKEOVER_S), RequestPromise)
            }
            receive_steps(rig, D, EpochEnded(header.txid, 0))
        assert rig.node.components.transactions.commit.voter.records == {}


def test_transaction_spanning_dropped_keyspace_is_recovered() -> None:
    """Recovery continues after one keyspace is dropped, or the keys in the other would stay locked forever."""
    shop = define("shop", COORDINATED, BANK.voters)
    rig = linked(Entry(SYSTEM_KEYSPACE, shop.key, 1, B.node_id, LINEAGE, 2, encode_definition(shop)))
    header = TxnHeader(TxnId(B.node_id, B.run, 1), TIMESTAMP, None, sorted([(BANK.id, 1), (shop.id, 1)]))
    receive_steps(rig, B, Prepare(header, [[Op(b"k", 0, True, b"v")]] * 2))

    drop = Entry(SYSTEM_KEYSPACE, shop.key, TIMESTAMP, B.node_id, LINEAGE, 20, None)
    rig.receive(B, B.envelope(Batch(LINEAGE, 20, 20, to_rows([drop]))))
    rig.commit()

    assert rig.node.components.keyspaces.by_id(shop.id) is None
    assert {step.group_index for _, step in sent_steps(wait_with_heartbeats(rig, 2.0), RequestPromise)} == {
        0,
        1,
    }


# Incoming voters


def test_new_voter_activates_after_catching_up_with_majority() -> None:
    """A new voter first syncs up to the heads that a majority of the old voters reported.

    Values that those heads do not cover come in the responses, and are stored as the new voter's own entries.
    """
    rig = linked(next_voters_entry("me", "b", "d"))
    assert {to for to, _ in sent_steps(wait_with_heartbeats(rig, 0.5), StateRequest)} >= {
        B.node_id,
        C.node_id,
    }
    receive_steps(rig, B, state_response((b"k", TIMESTAMP, b"v"), head=9))
    receive_steps(rig, C, state_response(head=9))
    wait_with_heartbeats(rig, 0.5)
    assert not is_active_voter(rig)

    rig.receive(B, B.envelope(Batch(LINEAGE, 1, 9, [])))
    rig.commit()
    wait_with_heartbeats(rig, 0.5)
    assert is_active_voter(rig)
    stored = rig.disk.get(BANK.id, b"k")
    assert stored is not None
    assert (stored.node, stored.hlc, stored.value) == (rig.keys.node_id, TIMESTAMP, b"v")


def test_state_from_one_active_voter_suffices() -> None:
    """An active voter has the complete state, so later voters do not need the old ones, which may be gone."""
    rig = linked(next_voters_entry("me", "c", "d"))
    wait_with_heartbeats(rig, 0.5)
    receive_steps(rig, D, state_response(is_active=False))
    wait_with_heartbeats(rig, 0.5)
    assert not is_active_voter(rig)

    rig = linked(next_voters_entry("me", "c", "d"))
    assert D.node_id in {to for to, _ in sent_steps(wait_with_heartbeats(rig, 0.5), StateRequest)}
    receive_steps(rig, D, state_response((b"k", TIMESTAMP, b"v"), is_active=True))
    wait_with_heartbeats(rig, 0.5)
    assert is_active_voter(rig)


def test_active_voter_serves_state_requests() -> None:
    """An active voter sends its state even while a transaction of its own epoch is in doubt."""
    rig = linked()
    take_over(rig)
    header = TxnHeader(TxnId(B.node_id, B.run, 2), rig.now.wall_ms << COUNTER_BITS, None, [SECOND_GROUP])
    assert len(sent_steps(receive_steps(rig, B, Prepare(header, [[Op(b"l", 0, True, b"v")]])), Vote)) == 1

    ((_, response),) = sent_steps(receive_steps(rig, C, StateRequest(SECOND_GROUP, None)), StateResponse)
    assert response.is_active


def test_state_is_requested_again_after_failed_commit() -> None:
    """Transferred outcomes and values that could not be stored do not activate a new voter."""
    rig = linked(next_voters_entry("me", "c", "d"))
    wait_with_heartbeats(rig, 0.5)
    header = TxnHeader(TxnId(B.node_id, B.run, 1), TIMESTAMP, b"sixteen random b", [(BANK.id, 1)])
    rig.receive(
        D,
        D.envelope(
            Steps([state_response((b"k", TIMESTAMP, b"v"), commits=((header, True),), is_active=True)])
        ),
    )
    rig.fail()
    assert D.node_id in {to for to, _ in sent_steps(wait_with_heartbeats(rig, 0.5), StateRequest)}
    assert not is_active_voter(rig)


def test_forced_voters_wait_for_all_that_can_be_reached() -> None:
    """After a forced change, a new voter waits for every reachable old voter, however slow, but not for others."""
    rig = linked(next_voters_entry("me", lost=("b",)))
    wait_with_heartbeats(rig, 5.0)
    receive_steps(rig, B, state_response())
    wait_with_heartbeats(rig, 0.5)
    assert not is_active_voter(rig)  # C has not answered

    receive_steps(rig, C, state_response((b"k", TIMESTAMP, b"v")))
    wait_with_heartbeats(rig, 0.5)
    assert is_active_voter(rig)

    rig = linked(next_voters_entry("me", lost=("b",)))
    wait_with_heartbeats(rig, 2.0)
    rig.drop_link(C)
    wait_with_heartbeats(rig, 0.5)
    assert is_active_voter(rig)


# Forced changes


def force(rig: Rig, *names: str) -> list[Effect]:
    return rig.handle(SetVoters(None, "bank", names, force=True)) + rig.commit()


def test_force_is_refused_while_a_majority_answers() -> None:
    """Voters that can serve a quorum read can replace themselves. Forcing the current set is a no-op."""
    for names, outcome in ((("me",), "conflict"), (("me", "b", "c"), VotersChanged(is_new=False))):
        rig = linked()
        wait_with_heartbeats(rig, 0.5)
        reads = dict(sent_steps(force(rig, *names), ReadRequest))
        effects = receive_steps(rig, B, ReadResponse(reads[B.node_id].read_id, [(0, None)]))
        (result,) = outcomes(effects)
        assert outcome == (result.code if isinstance(result, RequestError) else result)


def test_voters_that_cannot_take_over_are_replaced_by_force() -> None:
    """Reachable voters can be replaced by force if the previous majority was lost before any had caught up."""
    rig = linked(next_voters_entry("me", "c", "d"))
    rig.drop_link(B)
    wait_with_heartbeats(rig, 0.5)
    force(rig, "me")
    assert [VotersChanged(is_new=True)] == outcomes(wait_with_heartbeats(rig, 4.0))

    voter_sets = rig.node.components.transactions.voter_sets
    latest = voter_sets.latest_change(BANK.id)
    assert latest is not None and latest.forced is not None
    assert (voter_sets.epoch(BANK.id), latest.voters, latest.forced.lost) == (
        3,
        (VOTERS["me"],),
        (VOTERS["b"],),
    )
