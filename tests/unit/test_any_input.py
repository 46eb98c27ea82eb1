"""A stateful fuzz test: a node keeps its invariants for any input in any state.

Peers send arbitrary messages in any order, including invalid ones. Links open and close, commits succeed and fail,
and clients send requests. The node must raise no exception, emit only known effects, advertise and acknowledge only
durable data, and keep its deadline in the future.
"""

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule
from msgspec.structs import replace

from peernode.protocol.access.rights import Level, Permission, Scope
from peernode.protocol.access.rows import AccessRow
from peernode.protocol.antientropy.snapshot.blocks import BlockRequest
from peernode.protocol.antientropy.snapshot.transfer import BlockFetched
from peernode.protocol.collections.layout import CollectionKind
from peernode.protocol.commit.cuts.component import CloseCut, OpenCut, ReadCut
from peernode.protocol.commit.lock_waiters import AnnounceWaiter, FirstWaiter
from peernode.protocol.config import ConditionMode
from peernode.protocol.core.disk import DiskState
from peernode.protocol.core.effects import DialOutcome, Effect, Reply
from peernode.protocol.core.rows import Entry
from peernode.protocol.errors import CloseReason
from peernode.protocol.features.blobs.rules import NeedLinks
from peernode.protocol.features.claims.overrides import AcknowledgeDamage
from peernode.protocol.features.claims.survey import SurveyStores
from peernode.protocol.features.conditions.inputs import ConditionExecuted, Decide
from peernode.protocol.features.conditions.messages import Fate
from peernode.protocol.features.events.bus import Publish, PublishLocal, Unsubscribe
from peernode.protocol.features.events.deliveries import SendBid
from peernode.protocol.features.events.messages import Answer, PermitRequest
from peernode.protocol.features.events.request_reply import EndRequest, PublishRequest, Respond
from peernode.protocol.features.events.selected import RequestMembers
from peernode.protocol.features.leaves.link import (
    AnswerLeaf,
    AskMember,
    ChargeLeafChunk,
    LeafBlobFetched,
    LeafConnected,
    LeafLinkDown,
    LeafLinkDrained,
    LeafPayloadReceived,
    SetLeafSummary,
    UplinkConnected,
)
from peernode.protocol.features.leaves.messages import Standing
from peernode.protocol.features.leaves.requests import (
    ForwardFromLeaf,
    ReceiveFromRequester,
    ResendBids,
    ToLeaf,
)
from peernode.protocol.features.sharding.forwarding.inputs import RequestServed, RouteRequest
from peernode.protocol.features.sharding.placement.departure import CancelHandoff, HandOffShards
from peernode.protocol.features.sharding.placement.planner import Rebalance
from peernode.protocol.identity.tickets import JoinRequest
from peernode.protocol.inputs import (
    AddressChanged,
    Assign,
    Barrier,
    CreateKeyspace,
    Delete,
    DialFailed,
    DiskChecked,
    DropKeyspace,
    Durable,
    Expect,
    ExpireCollection,
    FrameDropped,
    Increment,
    Input,
    KeepKeyspace,
    LinkDown,
    LinkUp,
    MeasureLag,
    OwnerDisconnected,
    PersistFailed,
    Probed,
    Put,
    PutMany,
    QueryTxnStatus,
    QuorumRead,
    ReadFresh,
    ReadRepair,
    Received,
    Resolve,
    SetExpiry,
    SetPrimary,
    SetVoters,
    ShardInput,
    SkipFirstSync,
    Start,
    Tick,
    Touch,
    Transact,
    Vouch,
    WaitForHeads,
    WaitForReplicas,
    WaitUntilDurable,
    WaitUntilWritable,
    Woke,
    WriteKeys,
    WriteMembers,
)
from peernode.protocol.invalidation import Invalidate
from peernode.protocol.keyspaces.definitions import define
from peernode.protocol.keyspaces.placement import Placement
from peernode.protocol.keyspaces.policies import FWW, MANUAL, POLICIES
from peernode.protocol.kv.history.inputs import Author, EraseHistory, KeepValues, RecordedWrite, SetRetention
from peernode.protocol.kv.history.records import KeyRange
from peernode.protocol.lifecycle.drain import Leave
from peernode.protocol.lifecycle.invitations import CreateTicket, RedeemTicket, RevokeTicket
from peernode.protocol.lifecycle.known_peers import Join, SeedsResolved
from peernode.protocol.lifecycle.removal import ForgetMember, Revoke
from peernode.protocol.lifecycle.users import ChangeAccess
from peernode.protocol.links.bulk_dial import RequestBulkDial
from peernode.protocol.membership.admission.cert_renewal import CertificatesInstalled
from peernode.protocol.membership.record import Heartbeat
from peernode.protocol.membership.relays.relayed_links import RelayJoinFailed, RequestRelayedBulk
from peernode.protocol.membership.tags import ChangeTags
from peernode.protocol.membership.voting_status import SetVotingStatus
from peernode.protocol.outcomes import Written
from peernode.protocol.replica.messages import Batch, Chunk, DurableAck, Pull
from peernode.protocol.replica.seq_ranges import NO_COVERAGE
from peernode.protocol.types import LinkId, Payload

from ..sim.cluster.fakes import Authority
from .fixtures.messages import payloads, texts
from .fixtures.node import EPOCH_MS, Peer, Rig, effects_of, revocation, sent_messages
from .fixtures.request_messages import bids, from_leaves


def new_peers() -> list[Peer]:
    """Return two members, one of them in two different runs, and a node of another cluster."""
    return [Peer("b"), Peer("c"), Peer("b", run=2_000), Peer("d", authority=Authority(b"elsewhere"))]


addresses = st.sampled_from(["b:1", "c:1", "me:1", "moved:1"])
seeds = st.lists(addresses, max_size=2).map(tuple)
written_keys = st.sampled_from([b"", b"a", b"counter"])
expiries = st.sampled_from((0, 1, EPOCH_MS + 200_000))
some_keys = st.sampled_from([b"", b"a", b"b"])
any_payload = st.deferred(lambda: payloads)
"""A strategy for any message. It is deferred because its full repr is too long for Hypothesis to print."""
peer_indexes = st.integers(0, len(new_peers()) - 1)
links = st.integers(1, 6).map(LinkId)
node_ids = st.sampled_from([peer.node_id for peer in new_peers()])
ref, ticket_id, nonce = st.none(), st.just(b"8 bytes."), st.just(bytes(16))
NAMES = ("default", "bank", "notes", "claims")
keyspace = st.sampled_from(NAMES)
IN_MEMORY = "may be answered before it is durable"
acks, waits_ms = st.integers(0, 2), st.sampled_from([0, 300])
requests = st.none() | st.sampled_from([b"short", b"sixteen bytes a.", b"sixteen bytes b."])
b32s, b64s = st.binary(min_size=32, max_size=32), st.binary(min_size=64, max_size=64)
ttls_ms = st.integers(-1, 500)
deadlines_ms = st.sampled_from((0, -1, 1, EPOCH_MS + 100_500))
UNKNOWN_SHARDED = replace(define("big"), placement=Placement(2))
shards = st.tuples(st.just(UNKNOWN_SHARDED.id), st.integers(0, 2))
INPUTS: dict[type[Input], st.SearchStrategy[Input]] = {
    Start: st.builds(Start, seeds),
    Tick: st.builds(Tick),
    Woke: st.builds(Woke, st.floats(0.5, 1e6)),
    FrameDropped: st.builds(FrameDropped, links),
    LinkDown: st.builds(LinkDown, links, texts, st.none() | st.sampled_from(CloseReason)),
    Probed: st.builds(Probed, addresses, node_ids, st.sampled_from([1_000, 2_000])),
    DialFailed: st.builds(
        DialFailed, addresses, ref | node_ids, st.sampled_from(DialOutcome), texts, st.booleans()
    ),
    AddressChanged: st.builds(AddressChanged, addresses),
    ChangeTags: st.builds(
        ChangeTags,
        ref,
        st.lists(st.tuples(texts, texts), max_size=2).map(tuple),
        st.lists(texts, max_size=1).map(tuple),
    ),
    Received: st.builds(Received, links, st.lists(st.binary(max_size=60), max_size=2).map(tuple)),
    Put: st.builds(
        Put,
        ref,
        keyspace,
        some_keys,
        st.binary(max_size=2),
        ref | ttls_ms,
        ref | st.just("x"),
        st.booleans(),
        acks,
        waits_ms,
        requests,
    )
    | st.builds(Put, st.just(IN_MEMORY), keyspace, some_keys, st.binary(max_size=2), in_memory=st.just(True)),
    Touch: st.builds(Touch, ref, keyspace, some_keys, st.sampled_from((0, 1, 5_000))),
    WriteKeys: st.builds(
        lambda name, writes: WriteKeys(None, name, *zip(*writes, strict=True)),
        keyspace,
        st.lists(st.tuples(written_keys, ref | st.just(b"7"), expiries), min_size=1, max_size=4),
    ),
    SetExpiry: st.builds(SetExpiry, ref, keyspace, written_keys, expiries),
    WriteMembers: st.builds(
        WriteMembers,
        ref,
        keyspace,
        some_keys,
        st.sampled_from(CollectionKind),
        st.lists(st.tuples(some_keys, ref | st.sampled_from([b"7", b"x"]), deadlines_ms), max_size=2).map(
            tuple
        ),
        st.booleans(),
        deadlines_ms,
    ),
    ExpireCollection: st.builds(ExpireCollection, ref, keyspace, some_keys, deadlines_ms),
    Resolve: st.builds(Resolve, ref, keyspace, some_keys, ref | st.just("x"), st.just(b"v"), ref | texts),
    Increment: st.builds(Increment, ref, keyspace, st.just(b"counter"), st.integers(-2, 2)),
    PutMany: st.builds(
        PutMany,
        ref,
        keyspace,
        st.lists(st.tuples(some_keys, st.binary(max_size=2), ref | ttls_ms), min_size=1, max_size=3).map(
            tuple
        ),
        acks,
        waits_ms,
        requests,
    ),
    Delete: st.builds(Delete, ref, keyspace, some_keys, ref, acks, waits_ms, requests),
    Transact: st.builds(
        Transact,
        ref,
        st.lists(st.builds(Expect, keyspace, some_keys, st.just("version"), texts), max_size=2).map(tuple),
        st.lists(st.builds(Assign, keyspace, some_keys, ref | st.binary(max_size=2)), max_size=2).map(tuple),
        waits_ms,
        requests,
    ),
    QuorumRead: st.builds(
        QuorumRead, ref, st.lists(st.tuples(keyspace, some_keys), max_size=2).map(tuple), waits_ms
    ),
    OpenCut: st.builds(OpenCut, ref, st.booleans(), st.none() | st.tuples(keyspace), may_hold=st.booleans()),
    ReadCut: st.builds(ReadCut, ref, st.booleans()),
    CloseCut: st.builds(CloseCut, st.booleans()),
    ReadRepair: st.builds(
        ReadRepair,
        ref,
        st.tuples(
            st.tuples(
                st.just(define("bank").id), some_keys, st.integers(0, EPOCH_MS << 16), ref | st.just(b"v")
            )
        ),
    ),
    QueryTxnStatus: st.builds(QueryTxnStatus, ref, ref | texts),
    CreateKeyspace: st.builds(
        CreateKeyspace,
        ref,
        keyspace | texts,
        st.sampled_from([*POLICIES, "none"]),
        st.lists(st.sampled_from(["me", "b", "c"]), max_size=3).map(tuple),
    ),
    SetVoters: st.builds(
        SetVoters,
        ref,
        keyspace | texts,
        st.lists(st.sampled_from(["me", "b", "c"]), max_size=3).map(tuple),
        st.booleans(),
        waits_ms,
    ),
    SetPrimary: st.builds(SetPrimary, ref, keyspace | texts, st.sampled_from(["me", "b", "e"]), waits_ms),
    ReadFresh: st.builds(ReadFresh, ref, keyspace, some_keys, st.integers(0, 100), waits_ms),
    MeasureLag: st.builds(MeasureLag, ref, st.sampled_from([define(name).id for name in NAMES])),
    KeepKeyspace: st.builds(
        KeepKeyspace, ref, keyspace, st.sampled_from([define(name).id for name in NAMES])
    ),
    OwnerDisconnected: st.builds(OwnerDisconnected, ref),
    WaitUntilWritable: st.builds(WaitUntilWritable, ref),
    SkipFirstSync: st.builds(SkipFirstSync, ref),
    DropKeyspace: st.builds(
        DropKeyspace, ref, keyspace, st.sampled_from([define(name).id for name in NAMES])
    ),
    WaitForHeads: st.builds(WaitForHeads, ref, st.tuples(st.tuples(node_ids, st.just(7), st.integers(0, 3)))),
    Barrier: st.builds(Barrier, ref),
    WaitUntilDurable: st.builds(WaitUntilDurable, ref),
    WaitForReplicas: st.builds(WaitForReplicas, ref, acks, waits_ms),
    RouteRequest: st.builds(
        RouteRequest, ref, shards, some_keys, st.booleans(), st.booleans(), st.booleans()
    ),
    Decide: st.builds(Decide, ref, some_keys, st.sampled_from(ConditionMode), st.booleans()),
    ConditionExecuted: st.builds(ConditionExecuted, st.integers(0, 3), st.sampled_from(Fate), some_keys),
    RequestServed: st.builds(RequestServed, st.integers(0, 3), ref | some_keys),
    ShardInput: st.builds(ShardInput, shards, st.builds(Put, ref, st.just("big"), some_keys, some_keys)),
    Rebalance: st.builds(Rebalance, ref, st.just(UNKNOWN_SHARDED), st.booleans()),
    CancelHandoff: st.builds(CancelHandoff, ref),
    HandOffShards: st.builds(HandOffShards, ref, ref, st.booleans()),
    Vouch: st.builds(Vouch, ref),
    RequestBulkDial: st.builds(RequestBulkDial, st.integers(0, 4)),
    RequestRelayedBulk: st.builds(RequestRelayedBulk, node_ids),
    RelayJoinFailed: st.builds(RelayJoinFailed, node_ids),
    NeedLinks: st.builds(NeedLinks, st.tuples(node_ids)),
    BlockFetched: st.builds(
        BlockFetched,
        st.builds(BlockRequest, st.integers(0, 3), st.none(), st.none() | shards),
        st.binary(max_size=4),
        st.sampled_from(["", "no link"]),
    ),
    Invalidate: st.builds(Invalidate, st.just(b"k*"), st.booleans()),
    Publish: st.builds(
        Publish, ref, st.sampled_from(["a", "", "peernode.a"]), st.binary(max_size=2), st.integers(0, 1)
    ),
    PublishRequest: st.builds(
        PublishRequest, ref, st.just("a"), st.binary(max_size=2), waits_ms, st.integers(0, 2)
    ),
    Respond: st.builds(
        Respond, ref, ref, st.tuples(node_ids, st.just(1_000), st.integers(1, 3)), st.none() | st.just(b"")
    ),
    RequestMembers: st.builds(RequestMembers, ref, st.just("a"), st.just(b""), st.tuples(node_ids), waits_ms),
    EndRequest: st.builds(EndRequest, ref),
    SendBid: st.builds(
        SendBid,
        ref,
        node_ids,
        st.builds(PermitRequest, bids, st.just(1)) | st.builds(Answer, bids, st.none()),
    ),
    ForwardFromLeaf: st.builds(ForwardFromLeaf, node_ids, from_leaves(node_ids)),
    ReceiveFromRequester: st.builds(ReceiveFromRequester, st.builds(ToLeaf, node_ids, st.none(), st.none())),
    ResendBids: st.builds(ResendBids),
    LeafConnected: st.builds(LeafConnected, links, node_ids, st.sampled_from(["a", "nosuch"])),
    LeafPayloadReceived: st.builds(LeafPayloadReceived, links, st.binary(max_size=8)),
    LeafLinkDrained: st.builds(LeafLinkDrained, links),
    AnswerLeaf: st.builds(AnswerLeaf, links, st.builds(Standing, texts, st.booleans(), st.just([]))),
    LeafLinkDown: st.builds(LeafLinkDown, links),
    ChargeLeafChunk: st.builds(ChargeLeafChunk, ref, links, *[st.integers(0, 1 << 40)] * 3),
    LeafBlobFetched: st.builds(LeafBlobFetched, links, texts),
    SetLeafSummary: st.builds(SetLeafSummary, links, st.binary(max_size=8)),
    Unsubscribe: st.builds(Unsubscribe, ref),
    PublishLocal: st.builds(PublishLocal, st.just("peernode.a"), st.binary(max_size=2)),
    Join: st.builds(Join, seeds),
    SeedsResolved: st.builds(SeedsResolved, seeds),
    Leave: st.builds(Leave, st.floats(0, 1), st.floats(0, 1)),
    CreateTicket: st.builds(CreateTicket, ref, ticket_id, nonce, ttls_ms, st.integers(0, 2)),
    ChangeAccess: st.builds(
        ChangeAccess,
        ref,
        st.uuids().map(lambda it: it.bytes),
        st.builds(
            AccessRow,
            st.sampled_from("ab"),
            st.booleans(),
            st.sampled_from([None, Permission(Level.READ, Scope.STATUS)]),
        ),
    ),
    RevokeTicket: st.builds(RevokeTicket, ref, ticket_id),
    CertificatesInstalled: st.builds(CertificatesInstalled),
    DiskChecked: st.builds(
        DiskChecked, st.builds(DiskState, texts, texts, *[st.booleans()] * 4, st.integers(0, 1 << 40))
    ),
    **{it: st.builds(it, ref) for it in (SurveyStores, AcknowledgeDamage)},
    SetVotingStatus: st.builds(SetVotingStatus, texts),
    ForgetMember: st.builds(ForgetMember, ref, st.sampled_from(["b", "c", "me", "d"])),
    Revoke: st.sampled_from([revocation(peer) for peer in new_peers()]).map(
        lambda signed: Revoke(None, signed.statement, signed.signature)
    ),
    RedeemTicket: st.builds(
        RedeemTicket, ref, st.builds(JoinRequest, ticket_id, b32s, nonce, b32s, b64s), nonce, b32s
    ),
}
authors = st.builds(Author, texts, st.booleans())
INPUTS |= {
    RecordedWrite: st.builds(RecordedWrite, ref, INPUTS[Put] | INPUTS[Delete] | INPUTS[WriteKeys], authors),
    KeepValues: st.builds(KeepValues, ref, st.just(()), authors),
    EraseHistory: st.builds(
        EraseHistory, ref, st.builds(KeyRange, st.just(0), some_keys, st.booleans()), ref
    ),
    SetRetention: st.builds(SetRetention, ref, keyspace, some_keys, ref | waits_ms),
    AnnounceWaiter: st.builds(AnnounceWaiter, st.builds(FirstWaiter, some_keys, acks)),
}
INPUTS_WITH_OWN_RULES: set[type[Input]] = {LinkUp, Durable, PersistFailed}
INPUTS_OF_LEAVES: set[type[Input]] = {UplinkConnected, AskMember}
"""A member has no handler for these. tests/sim/leaves generates them."""


class AnyInput(RuleBasedStateMachine):
    """One node, driven at random."""

    def __init__(self) -> None:
        super().__init__()
        self.rig = Rig()
        self.peers = new_peers()
        self.up = 0

    def _check(self, effects: list[Effect]) -> None:
        assert all(isinstance(effect, Effect) for effect in effects)
        for reply in effects_of(effects, Reply):
            if isinstance(reply.outcome, Written):
                for entry in reply.outcome.entries:
                    assert self._is_durable(entry) or reply.ref == IN_MEMORY
        durable = self.rig.disk.coverage()
        for _, payload in sent_messages(effects):
            match payload:
                case (
                    Heartbeat(heads=heads)
                    | Pull(vector=heads)
                    | Chunk(cut=list(heads))
                    | DurableAck(heads=heads)
                ):
                    assert all(head <= durable[node, lineage].head for node, lineage, head in heads)
                case Batch(lineage=lineage, last=last):
                    assert last <= durable[self.rig.keys.node_id, lineage].head

    def _is_durable(self, entry: Entry) -> bool:
        """Return whether `entry` is stored or superseded. After a retraction, an older version may supersede it."""
        is_covered = self.rig.disk.coverage().get(entry.origin, NO_COVERAGE).covers(entry.seq)
        held = self.rig.disk.get(entry.keyspace, entry.key)
        is_held = held is not None and held.version >= entry.version
        return is_covered and (is_held or self.rig.node.components.replica.retractions.earliest_cutoff > 0)

    def _handle(self, event: Input) -> None:
        self._check(self.rig.handle(event))

    @initialize(seeds=seeds)
    def it_starts(self, seeds: tuple[str, ...]) -> None:
        self._handle(Start(seeds))
        for name, policy in (("notes", MANUAL), ("claims", FWW)):
            self._handle(CreateKeyspace(None, name, policy))

    @rule(event=st.one_of(INPUTS.values()))
    def something_happens(self, event: Input) -> None:
        self._handle(event)

    @rule(write=st.one_of(INPUTS[Put], INPUTS[PutMany], INPUTS[Delete]))
    def a_client_writes(self, write: Input) -> None:
        self._handle(write)

    @rule(seconds=st.sampled_from([0.1, 0.3, 1.0, 20.0]))
    def time_passes(self, seconds: float) -> None:
        self.rig.now_s += seconds
        self._handle(Tick())
        assert self.rig.node.deadline_s > self.rig.now_s

    @rule(peer=peer_indexes, dialled=st.none() | addresses, seed=st.booleans())
    def a_link_comes_up(self, peer: int, dialled: str | None, seed: bool) -> None:
        self.up += 1
        self._handle(LinkUp(LinkId(self.up), self.peers[peer].established(), dialled, seed))

    @rule(peer=peer_indexes, link=links, incarnation=st.integers(0, 2), left=st.booleans(), address=addresses)
    def a_record_comes(self, peer: int, link: LinkId, incarnation: int, left: bool, address: str) -> None:
        envelope = self.peers[peer].signed_record(incarnation, left=left, address=address)
        self._handle(Received(link, (envelope,)))

    @rule(
        peer=peer_indexes, link=links, messages=st.lists(any_payload, max_size=3), version=st.integers(1, 9)
    )
    def messages_come(self, peer: int, link: LinkId, messages: list[Payload], version: int) -> None:
        envelope_of = self.peers[peer].envelope
        self._handle(
            Received(link, tuple(envelope_of(message, version=1 + version // 9) for message in messages))
        )

    @rule(link=links, run=st.integers(1, 3))
    def its_own_record_comes_back(self, link: LinkId, run: int) -> None:
        self._handle(Received(link, (Peer("me", run).signed_record(),)))

    @precondition(lambda self: self.rig.staged)
    @rule(stages=st.integers(1, 3))
    def commits_succeed(self, stages: int) -> None:
        self._check(self.rig.commit(min(stages, len(self.rig.staged))))

    @precondition(lambda self: self.rig.staged)
    @rule()
    def commits_fail(self) -> None:
        self._check(self.rig.fail())


TestAnyInput = AnyInput.TestCase
TestAnyInput.settings = settings(max_examples=min(60, settings().max_examples), stateful_step_count=40)


def test_every_input_type_is_generated() -> None:
    """Every `Input` subclass must be generated by the state machine, so a new one has to be added to it."""
    assert INPUTS.keys() | INPUTS_WITH_OWN_RULES | INPUTS_OF_LEAVES == set(Input.__subclasses__())
