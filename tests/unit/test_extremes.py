"""Tests that extreme inputs and very long waits raise no exception, which would crash the daemon."""

import msgspec
import pytest

from peernode.protocol.commit.messages import (
    Nack,
    OutcomeAck,
    Prepare,
    RequestPromise,
    StatusRequest,
    StatusResponse,
    TxnState,
    Vote,
)
from peernode.protocol.commit.request_types import (
    KeyWrite,
    StatusTask,
    TxnCommitted,
    TxnConflicted,
    TxnStatusResult,
    TxnTask,
)
from peernode.protocol.commit.transaction import Op
from peernode.protocol.core.effects import Disconnect
from peernode.protocol.keyspaces import definitions
from peernode.protocol.keyspaces.definitions import SYSTEM_KEYSPACE, define
from peernode.protocol.keyspaces.definitions import encode as encode_definition
from peernode.protocol.keyspaces.epochs import Epochs, NextVoters, encode, epoch_key
from peernode.protocol.keyspaces.index import Keyspaces
from peernode.protocol.keyspaces.voter_identity import VoterId
from peernode.protocol.limits import NESTING_MAX
from peernode.protocol.replica.entry import WireEntry
from peernode.protocol.replica.messages import Batch
from peernode.protocol.wire.fields import COUNTER_MAX

from .fixtures.commit import VOTER_GROUP, A, B, C, CommitRig, header_of
from .fixtures.node import Peer, Rig, effects_of

HOURS_S = 2 * 3600.0


def test_a_transaction_may_be_in_doubt_for_hours() -> None:
    """Recovery keeps starting new ballots for as long as the other voters are down, even after a restart."""
    rig = CommitRig()
    rig.hear(B, Prepare(header_of(1), [[Op(b"k", 0, True, b"v")]]))
    rig.pass_time(HOURS_S)
    restarted = CommitRig(disk=rig.disk)
    restarted.pass_time(10.0)
    assert restarted.recipients_of(RequestPromise) == [B, C]


def test_a_client_may_wait_for_hours() -> None:
    """The backoff stays bounded over more than a thousand attempts on a locked key."""
    rig = CommitRig()
    rig.turn(lambda turn: rig.commit.begin(turn, TxnTask("r", (), (KeyWrite((1, b"k"), b"v"),), HOURS_S)))
    for _ in range(1100):
        (header,) = rig.commit.coordinator.attempts
        for step in (Vote(header.txid, 0, False, "locked"), OutcomeAck([header.txid])):
            rig.hear(B, step)
            rig.hear(C, step)
        rig.pass_time(0.5)
    assert rig.responses == []


def test_ballot_never_exceeds_wire_limit() -> None:
    """A malicious `Nack` with the maximum ballot must not cause a higher one, which honest voters would reject."""
    rig = CommitRig()
    header = header_of(1)
    rig.turn(lambda turn: rig.commit.recoveries.begin(turn, header))
    rig.hear(B, Nack(header.txid, 0, COUNTER_MAX))
    rig.pass_time(10.0)
    assert all(step.ballot <= COUNTER_MAX for _, step in rig.sent if isinstance(step, RequestPromise))


@pytest.mark.parametrize(
    "junk", [b"\x92\x90\x93\x01\xa1\xff\x90", b"\x93\x90\xc0" + b"\x91" * 100_000], ids=["text", "depth"]
)
def test_unreadable_epoch_entry_is_ignored(junk: bytes) -> None:
    """Junk in the system keyspace is stored by every member and reread at each start, so it must be harmless."""
    mallory, rig = Peer("mallory"), Rig().start()
    rig.join(mallory)
    row = WireEntry(1, SYSTEM_KEYSPACE, epoch_key(7, 2), 1, junk)
    rig.receive(mallory, mallory.envelope(Batch(1, 1, 1, [row])))
    rig.commit()
    assert rig.disk.get(SYSTEM_KEYSPACE, row.key) is not None
    assert Rig(disk=rig.disk).node.components.transactions.voter_sets.epoch(7) == 1


def test_many_concurrent_voter_changes_do_not_recurse(monkeypatch: pytest.MonkeyPatch) -> None:
    """One of 500 concurrent voter changes commits. The others fail in a loop, not through nested calls."""
    rig = CommitRig()
    change = KeyWrite((SYSTEM_KEYSPACE, epoch_key(*VOTER_GROUP)), b"voters")
    task = TxnTask("r", (), (change,), 4.0, reconfigures=VOTER_GROUP)
    for _ in range(500):
        rig.turn(lambda turn: rig.commit.begin(turn, task))
    (header,) = rig.commit.coordinator.attempts
    monkeypatch.setattr(rig.host, "epoch", lambda _: VOTER_GROUP[1] + 1)
    rig.hear(B, Vote(header.txid, 0, True))
    rig.hear(C, Vote(header.txid, 0, True))
    rig.pass_time(1.0)
    assert [type(response) for response in rig.responses] == [TxnCommitted] + [TxnConflicted] * 499


def test_huge_epoch_number_is_handled() -> None:
    """A member can invent a huge epoch number, so listing later epochs must not iterate over the range."""
    epochs = Epochs()
    for epoch in (0, 2, 1 << 62, (1 << 64) - 1):
        epochs.apply_entry(epoch_key(7, epoch), encode(NextVoters((VoterId(B, bytes(16)),))))
    assert epochs.after((7, 1)) == [(7, 2), (7, 1 << 62)]


def test_status_query_ignores_other_transactions() -> None:
    """A status query returns only the requested transaction, even if a peer's response includes others."""
    rig, (queried, other) = CommitRig(), (header_of(1), header_of(2))
    rig.turn(lambda turn: rig.commit.query_status(turn, StatusTask("r", queried.txid, 1.0), [B]))
    ((_, request),) = rig.sent
    assert isinstance(request, StatusRequest)
    states = [TxnState(header, [], None, []) for header in (other, queried)]
    rig.hear(B, StatusResponse(request.query_id, states))
    assert rig.responses == [TxnStatusResult({A: (), B: (states[1],)})]


def test_two_keyspaces_may_have_one_id(monkeypatch: pytest.MonkeyPatch) -> None:
    """Dropping two keyspaces with the same id works. Ids are 63-bit hashes, so a member can find a collision."""
    monkeypatch.setattr(definitions, "_hash", lambda _: 7)
    table, pair = Keyspaces(), [define("a"), define("b")]
    for value in (True, False):
        for one in pair:
            table.apply_entry(one.key, encode_definition(one) if value else None)
    assert table.all() == []


@pytest.mark.parametrize("levels", [NESTING_MAX, 5000, 100_000])
@pytest.mark.parametrize("place", ["payload", "envelope"])
def test_relay_of_deeply_nested_record_is_not_disconnected(place: str, levels: int) -> None:
    """Every Python version drops an overly nested record and keeps the link, whichever node added the nesting."""
    ann, bob, mallory = Peer("ann"), Peer("bob"), Peer("mallory")
    rig = Rig().start()
    rig.join(ann)
    nested = b"\x91" * levels + b"\xc0"
    if place == "payload":
        deep = mallory.extended_record(msgspec.Raw(nested))
    else:
        deep = (
            b"\x93" + mallory.signed_record()[1:] + nested
        )  # a third element, which the signature does not cover
    assert effects_of(rig.receive(ann, deep), Disconnect) == []
    rig.receive(ann, bob.signed_record())
    assert [it.record.name for it in rig.node.components.membership.table.members.values()] == ["ann", "bob"]
