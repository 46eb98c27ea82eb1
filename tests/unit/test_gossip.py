"""Tests that gossip delivers each signed message to every node once and unchanged, with bounded resources."""

import tracemalloc

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from peernode.protocol.config import CacheSizes, Config
from peernode.protocol.core.effects import Disconnect, Effect, Invalidated, Send
from peernode.protocol.core.turn import Outgoing, Turn
from peernode.protocol.errors import CloseReason
from peernode.protocol.gossip import (
    FRAME_OVERHEAD_BYTES,
    Gossip,
    GossipHeads,
    Prune,
    ReceivedSeqs,
    StreamId,
    Want,
)
from peernode.protocol.inputs import Put, Tick
from peernode.protocol.invalidation import Invalidate, Invalidation
from peernode.protocol.limits import (
    GOSSIP_AHEAD_MAX,
    GOSSIP_KEPT_BYTES_MAX,
    GOSSIP_KEPT_BYTES_MIN,
    GOSSIP_KEPT_S,
    GOSSIP_RESPONSE_BYTES_MAX,
    GOSSIP_STREAMS_MAX,
    GOSSIP_WANT_MAX,
    HEARTBEAT_STREAMS_MAX,
)
from peernode.protocol.membership.record import Heartbeat
from peernode.protocol.types import CommitNumber, Instant, LinkId, NodeId
from peernode.protocol.wire.envelope import DOMAIN, Envelope, read_header
from peernode.protocol.wire.fields import Head
from peernode.protocol.wire.frames import HEADER
from peernode.protocol.wire.registry import GOSSIP_TYPES_FROM

from .fixtures.node import Peer, Rig, effects_of, heartbeat, link_to, payloads, sent_messages

seq_lists = st.lists(st.integers(1, 12), max_size=20)


def stream_with(seqs: list[int]) -> ReceivedSeqs:
    stream = ReceivedSeqs(0)
    for number in seqs:
        stream.add(number)
    return stream


# One stream


@given(seq_lists.flatmap(lambda came: st.tuples(st.just(came), st.permutations(came))))
def test_stream_tracks_set_of_received_seqs(orders: tuple[list[int], list[int]]) -> None:
    """The received, highest and missing sequence numbers do not depend on the arrival order."""
    came = set(orders[0])
    for stream in map(stream_with, orders):
        assert [number for number in range(1, 20) if stream.has(number)] == sorted(came)
        assert stream.max_seq == max(came, default=0)
        assert stream.missing(15) == [number for number in range(1, 16) if number not in came]
        assert not stream.has(stream.head + 1)


@given(seq_lists, st.integers(0, 15))
def test_skipped_seqs_are_no_longer_missing(came: list[int], head: int) -> None:
    """`skip_to` returns the number of skipped messages, and keeps those received beyond them.

    A skipped number counts as received only if a higher one has arrived.
    """
    stream = stream_with(came)
    missing = stream.missing(head)
    assert stream.skip_to(head) == len(missing)
    assert not stream.has(stream.head + 1)
    assert stream.missing(head) == []
    had = {*came, *range(1, min(head, max(came, default=0)) + 1)}
    assert [number for number in range(1, 20) if stream.has(number)] == sorted(had)


def test_gap_is_skipped_when_too_many_messages_follow() -> None:
    """Exceeding `GOSSIP_AHEAD_MAX` skips only the first gap. The stream then waits at the next one."""
    stream = ReceivedSeqs(0)
    for number in range(GOSSIP_AHEAD_MAX):
        stream.add(10 + 2 * number)
    assert (stream.head, stream.has(9)) == (0, False)
    stream.add(10 + 2 * GOSSIP_AHEAD_MAX)
    assert (stream.head, stream.has(9), stream.has(11)) == (10, True, False)


def test_missing_list_is_bounded() -> None:
    """`missing` is limited in length and in distance from the head, and skipping a huge range is fast."""
    stream = stream_with([2])
    assert stream.missing(2**62) == [1, *range(3, GOSSIP_WANT_MAX + 2)]
    stream = stream_with(list(range(2, GOSSIP_AHEAD_MAX + 1)))
    assert stream.missing(2**62) == [1]
    assert stream.skip_to(2**62) == 2**62 - (GOSSIP_AHEAD_MAX - 1)


# All streams of a node

ME: StreamId = (NodeId(b"m" * 32), 1)
AUTHOR = NodeId(b"a" * 32)
STREAM: StreamId = (AUTHOR, 5)
ONE, OTHER = LinkId(1), LinkId(2)


class GossipRig:
    """A `Gossip` component without the rest of the node."""

    def __init__(self, kept_bytes: int = GOSSIP_KEPT_BYTES_MAX) -> None:
        self.config = Config("me", "me:1", caches=CacheSizes(gossip_bytes=kept_bytes))
        self.gossip = Gossip(self.config, ME)
        self.now_s = 0.0

    @property
    def now(self) -> Instant:
        return Instant(self.now_s, 0)

    def turn(self) -> Turn:
        return Turn(self.now, CommitNumber(1))

    def keep(self, *messages: int, stream: StreamId = STREAM, frame: bytes = b"frame") -> None:
        for number in messages:
            self.gossip.retain(*stream, number, frame)

    def announce(self, *streams: Head, link: LinkId = ONE) -> None:
        self.gossip.on_announced(self.turn(), link, list(streams))

    def wants_within(self, seconds: float) -> list[tuple[LinkId, list[int]]]:
        """Advance time, and return (link, sequence numbers) for each `Want` sent meanwhile."""
        until_s, turn = self.now_s + seconds, self.turn()
        while (due_s := max(self.gossip.deadline_s, self.now_s)) <= until_s:
            self.now_s = due_s
            turn.now = self.now
            self.gossip.tick(turn)
        self.now_s = until_s
        outgoing = [message for message in turn.effects if isinstance(message, Outgoing)]
        return [
            (message.links[0], message.payload.seqs)
            for message in outgoing
            if isinstance(message.payload, Want)
        ]

    def request(self, *messages: int, stream: StreamId = STREAM) -> list[Send]:
        turn = self.turn()
        self.gossip.on_want(turn, ONE, Want(*stream, list(messages)))
        return [effect for effect in turn.effects if isinstance(effect, Send)]


def test_announced_messages_are_requested() -> None:
    """After a grace period, messages that are still missing are requested from the last peer to announce them."""
    rig = GossipRig()
    rig.announce((*STREAM, 3))
    assert rig.wants_within(rig.config.gossip_grace_s - 0.01) == []
    rig.keep(2)
    assert rig.wants_within(0.02) == [(ONE, [1, 3])]

    rig = GossipRig()
    rig.announce((*STREAM, 3))
    rig.announce((*STREAM, 3), link=OTHER)
    assert rig.wants_within(0.1) == [(OTHER, [1, 2, 3])]

    rig = GossipRig()
    rig.announce((*STREAM, 3))
    rig.keep(1, 2, 3)
    assert rig.wants_within(1.0) == []
    assert rig.gossip.deadline_s == float("inf")


def test_unanswered_want_is_retried_then_abandoned() -> None:
    """Retries are limited even if the announcement is repeated. Anti-entropy recovers the missing data."""
    rig = GossipRig()
    rig.keep(1, 3)
    rig.announce((*STREAM, 4))
    wait_s = rig.config.gossip_grace_s
    for _ in range(rig.config.gossip_tries):
        assert rig.wants_within(wait_s - 0.01) == []
        rig.announce((*STREAM, 4))
        assert rig.wants_within(0.02) == [(ONE, [2, 4])]
        wait_s = rig.config.gossip_retry_s - 0.01
    assert (rig.gossip.lost, rig.gossip.check_duplicate(*STREAM, 2, ONE)) == (0, False)
    assert rig.wants_within(10.0) == []
    assert (rig.gossip.lost, rig.gossip.check_duplicate(*STREAM, 2, ONE)) == (2, True)


@pytest.mark.parametrize(
    "how", ["no peer supplies it", "too much waits behind it", "before a link, in a new run"]
)
def test_lost_message_invalidates_all_cached_keys(how: str) -> None:
    """A lost message may have been an invalidation, so all keys are invalidated once, in its author's name."""
    rig = GossipRig()
    rig.keep(1)
    turn = rig.turn()
    if how == "no peer supplies it":
        rig.announce((*STREAM, 3))
        rig.wants_within(10.0)
    elif how == "too much waits behind it":
        rig.keep(*range(4, 5 + GOSSIP_AHEAD_MAX))
    else:
        rig.gossip.on_heads(turn, ONE, GossipHeads([(AUTHOR, STREAM[1] + 1, 2)]))
    rig.gossip.end_turn(turn)
    rig.gossip.end_turn(turn)
    assert turn.effects == [Invalidated(AUTHOR, b"*", is_glob=True)]


def test_newer_announcement_resets_retries() -> None:
    """Requests continue while a stream's announced head advances. An older announcement has no effect."""
    rig = GossipRig()
    rig.announce((*STREAM, 2))
    for top in range(3, 20):
        assert rig.wants_within(rig.config.gossip_retry_s) != []
        rig.announce((*STREAM, top))
        rig.announce((*STREAM, 1), link=OTHER)
    assert [link for link, _ in rig.wants_within(10.0)] == [ONE] * rig.config.gossip_tries
    assert rig.gossip.lost == 19


def test_no_want_is_sent_on_closed_link() -> None:
    """When the announcing peer disconnects, requests stop until another peer announces the message."""
    rig = GossipRig()
    rig.announce((*STREAM, 1))
    rig.gossip.on_link_down(rig.turn(), link_to(AUTHOR, ONE))
    assert rig.wants_within(1.0) == []
    rig.announce((*STREAM, 1), link=OTHER)
    assert rig.wants_within(1.0)[0] == (OTHER, [1])


def test_only_recent_messages_of_new_stream_are_requested() -> None:
    """A new stream's recent messages are requested. Those from before the link came up are left to sync."""
    rig = GossipRig()
    rig.announce((*STREAM, 2))
    assert rig.wants_within(0.1) == [(ONE, [1, 2])]

    rig = GossipRig()
    rig.announce((*STREAM, 500))
    assert rig.wants_within(0.1) == [(ONE, list(range(500 - GOSSIP_WANT_MAX + 1, 501)))]

    rig = GossipRig()
    rig.gossip.on_heads(rig.turn(), ONE, GossipHeads([(*STREAM, 2)]))
    assert rig.wants_within(0.1) == []
    rig.gossip.on_heads(rig.turn(), ONE, GossipHeads([(*STREAM, 4)]))
    assert rig.wants_within(0.1) == [(ONE, [3, 4])]


def test_new_link_receives_all_stream_heads() -> None:
    """A new peer gets every stream's contiguous head, including ours. It may still request messages after a gap."""
    rig = GossipRig()
    rig.keep(1, 2, stream=ME)
    rig.gossip.on_heads(rig.turn(), ONE, GossipHeads([(*STREAM, 3)]))
    rig.keep(4, 6)
    turn = rig.turn()
    rig.gossip.on_link_up(turn, link_to(AUTHOR, OTHER))
    assert turn.effects == [Outgoing((OTHER,), GossipHeads([(*STREAM, 4), (*ME, 2)]))]


def test_changed_stream_is_announced_for_limited_time() -> None:
    """A stream's highest number is announced for `head_announce_s`, counted from the next heartbeat."""
    rig = GossipRig()
    rig.keep(1, 3)
    rig.now_s = 60.0
    assert rig.gossip.heads_to_announce(rig.now) == [(*STREAM, 3)]
    rig.now_s += rig.config.head_announce_s - 0.01
    assert rig.gossip.heads_to_announce(rig.now) == [(*STREAM, 3)]
    rig.now_s += 0.01
    assert rig.gossip.heads_to_announce(rig.now) == []
    rig.keep(2)
    assert rig.gossip.heads_to_announce(rig.now) == [(*STREAM, 3)]


def test_streams_that_do_not_fit_wait_for_the_next_heartbeat() -> None:
    """Streams that exceed the limit per heartbeat are announced in round-robin order."""
    rig = GossipRig()
    for n in range(2 * HEARTBEAT_STREAMS_MAX):
        rig.keep(1, stream=(NodeId(bytes([n]) * 32), 1))
    one, other = (rig.gossip.heads_to_announce(rig.now) for _ in range(2))
    assert len(one) == len(other) == HEARTBEAT_STREAMS_MAX
    assert len({*one, *other}) == 2 * HEARTBEAT_STREAMS_MAX
    assert rig.gossip.heads_to_announce(rig.now) == one


def test_message_cache_is_bounded() -> None:
    """The oldest cached message is evicted first, but is still recognized as a duplicate."""
    rig, frame = GossipRig(), bytes(GOSSIP_KEPT_BYTES_MAX // 8 - FRAME_OVERHEAD_BYTES)
    rig.keep(*range(1, 9), frame=frame)
    assert len(rig.request(1)) == 1
    rig.keep(9, frame=frame)
    assert [len(rig.request(number)) for number in (1, 2, 9)] == [0, 1, 1]
    assert rig.gossip.check_duplicate(*STREAM, 1, ONE)


def test_old_messages_expire_down_to_the_minimum() -> None:
    """The cache follows the rate of messages instead of filling up with the node's age."""
    rig, frame = GossipRig(), bytes(GOSSIP_KEPT_BYTES_MIN // 2 - FRAME_OVERHEAD_BYTES)
    rig.keep(1, 2, 3, 4, frame=frame)
    for kept in ([1, 1, 1, 1], [0, 0, 1, 1], [0, 0, 1, 1]):
        rig.now_s += GOSSIP_KEPT_S
        rig.gossip.tick(rig.turn())
        assert [len(rig.request(number)) for number in (1, 2, 3, 4)] == kept


def test_message_cache_counts_its_index() -> None:
    """Small messages take no more memory than the limit, although their index is larger than they are."""
    rig = GossipRig(limit := 200_000)
    tracemalloc.start()
    try:
        for number in range(1, 3000):
            rig.keep(number, frame=bytes(100))
        used, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert limit / 2 < used < limit * 1.2


def test_want_response_is_bounded_and_unicast() -> None:
    """Requested messages are sent in request order as bulk traffic, up to a size limit. Absent ones are skipped."""
    rig = GossipRig()
    rig.keep(1, 2, 4)
    assert rig.request(4, 3, 1, 77) == [Send((ONE,), b"frame", bulk=True)] * 2
    assert rig.request(1, stream=(AUTHOR, 6)) == []

    rig.keep(*range(5, 15), frame=bytes(GOSSIP_RESPONSE_BYTES_MAX // 4))
    assert len(rig.request(*range(5, 15))) == 4


def test_two_runs_of_an_author_are_followed() -> None:
    """Only the streams of an author's two newest runs are tracked. Older messages are no longer requested."""
    rig = GossipRig()
    for run in (5, 7, 6):
        rig.keep(1, stream=(AUTHOR, run))
    assert [rig.gossip.check_duplicate(AUTHOR, run, 1, ONE) for run in (5, 6, 7)] == [False, True, True]
    rig.announce((AUTHOR, 5, 3))
    rig.gossip.on_heads(rig.turn(), ONE, GossipHeads([(AUTHOR, 4, 3)]))
    assert rig.wants_within(1.0) == []
    assert [stream for *stream, _ in rig.gossip.heads_to_announce(rig.now)] == [[AUTHOR, 7], [AUTHOR, 6]]


def test_evicted_stream_is_not_requested() -> None:
    """A stream evicted by newer runs of its author is neither requested nor announced."""
    rig = GossipRig()
    rig.announce((AUTHOR, 5, 3))
    rig.keep(3, stream=(AUTHOR, 5))
    rig.keep(1, stream=(AUTHOR, 6))
    rig.keep(1, stream=(AUTHOR, 7))
    assert rig.wants_within(1.0) == []
    assert [run for _, run, _ in rig.gossip.heads_to_announce(rig.now)] == [6, 7]


def test_streams_are_bounded() -> None:
    """At the stream limit, a new author's first message evicts the stream that has been idle longest."""
    rig = GossipRig()
    others = [NodeId(n.to_bytes(32, "big")) for n in range(GOSSIP_STREAMS_MAX - 1)]
    for author in others:
        assert rig.gossip._track((author, 1), 1)
    rig.keep(2, stream=(others[0], 1))
    rig.announce((*STREAM, 1))
    assert rig.wants_within(1.0) == []
    rig.keep(1)
    assert len(rig.request(1)) == 1
    assert [(author, 1) in rig.gossip._streams for author in others[:3]] == [True, False, True]
    assert len(rig.gossip._streams) == GOSSIP_STREAMS_MAX


def test_peer_cannot_advance_our_own_stream() -> None:
    """Our gossip sequence numbers stay consecutive, whatever head a peer claims for our stream."""
    rig = GossipRig()
    rig.keep(1, stream=ME)
    rig.announce((*ME, 9))
    rig.gossip.on_heads(rig.turn(), ONE, GossipHeads([(*ME, 9)]))
    assert rig.wants_within(10.0) == []
    assert rig.gossip.next_seq() == 2


# In a node

B, C, D = Peer("b"), Peer("c"), Peer("d")
INVALIDATION = Invalidation(b"key", False)


def linked(*peers: Peer) -> Rig:
    """Return a node that is linked to `peers`."""
    rig = Rig().start()
    for peer in peers:
        rig.join(peer)
    return rig


def invalidation_authors(effects: list[Effect]) -> list[NodeId]:
    return [effect.node for effect in effects_of(effects, Invalidated)]


def forged(envelope: bytes) -> bytes:
    """Return `envelope` with an invalid signature."""
    body = msgspec.msgpack.decode(envelope, type=Envelope).body
    return msgspec.msgpack.encode(Envelope(body, bytes(64)))


def test_message_is_relayed_unchanged() -> None:
    """A received message is announced in the next heartbeat and relayed byte for byte, but only on request."""
    rig = linked(B, C)
    message = B.envelope(INVALIDATION, seq=1)
    effects = rig.receive(B, message)
    assert (invalidation_authors(effects), effects_of(effects, Send)) == ([B.node_id], [])

    beats = [beat.streams for beat in payloads(rig.wait(0.3), Heartbeat) if isinstance(beat, Heartbeat)]
    assert beats[0] == [(B.node_id, B.run, 1)]
    (send,) = effects_of(rig.receive(C, C.envelope(Want(B.node_id, B.run, [1]))), Send)
    assert (send.links, send.frame[HEADER.size :], send.bulk) == ((rig.links["c"],), message, True)


def test_a_message_is_announced_however_late_the_next_heartbeat_is() -> None:
    """A message's announcement period does not start in a turn that sends no heartbeat."""
    rig = linked(B, C)
    rig.handle(Tick())
    rig.receive(B, B.envelope(INVALIDATION, seq=1))
    assert payloads(rig.handle(Tick()), Heartbeat) == []
    rig.now_s += 5.0
    (beat, *_) = payloads(rig.handle(Tick()), Heartbeat)
    assert isinstance(beat, Heartbeat) and beat.streams == [(B.node_id, B.run, 1)]


def test_unknown_message_type_is_relayed() -> None:
    """Gossip of a future version is cached and relayed like any other, and its signature is still checked."""
    rig = linked(B, C)
    message = with_future_type(B.envelope(INVALIDATION, seq=1), B)
    effects = rig.receive(B, message)
    assert (invalidation_authors(effects), effects_of(effects, Disconnect)) == ([], [])
    (send,) = effects_of(rig.receive(C, C.envelope(Want(B.node_id, B.run, [1]))), Send)
    assert send.frame[HEADER.size :] == message
    (disconnect,) = effects_of(
        rig.receive(B, forged(with_future_type(B.envelope(INVALIDATION, seq=2), B))), Disconnect
    )
    assert disconnect.reason == CloseReason.BAD_SIGNATURE


def with_future_type(envelope: bytes, author: Peer) -> bytes:
    """Return `envelope` re-signed with a message type of the future protocol version 8."""
    header = read_header(envelope).header
    body = msgspec.msgpack.encode(msgspec.structs.replace(header, v=8, type=GOSSIP_TYPES_FROM + 500))
    return msgspec.msgpack.encode(Envelope(body, author.keys.sign(DOMAIN + body)))


def test_a_message_comes_over_a_third_node() -> None:
    """A message from an unlinked author is announced by a peer, requested from it, and delivered."""
    rig = linked(B)
    rig.receive(B, C.signed_record())
    rig.receive(B, B.envelope(heartbeat(streams=[(C.node_id, C.run, 1)])))
    assert payloads(rig.wait(0.1), Want) == [Want(C.node_id, C.run, [1])]
    effects = rig.receive(B, C.envelope(INVALIDATION, seq=1))
    assert (invalidation_authors(effects), effects_of(effects, Disconnect)) == ([C.node_id], [])


def test_duplicate_is_dropped_before_signature_check() -> None:
    """A duplicate from any peer is dropped unverified, so a copy with a bad signature has no effect."""
    rig = linked(B, C)
    message = B.envelope(INVALIDATION, seq=1)
    rig.receive(B, message)
    assert rig.receive(C, message, forged(message)) == []
    assert rig.node.components.gossip.duplicates == 2


def test_forged_message_closes_the_relaying_link() -> None:
    """Relays must verify signatures, so a forgery closes the link. The genuine message is still accepted."""
    rig = linked(B, C, D)
    message = B.envelope(INVALIDATION, seq=1)
    link = rig.links["c"]
    (disconnect,) = effects_of(rig.receive(C, forged(message)), Disconnect)
    assert (disconnect.link, disconnect.reason) == (link, CloseReason.BAD_SIGNATURE)
    assert invalidation_authors(rig.receive(D, message)) == [B.node_id]


def test_message_of_unknown_author_is_ignored() -> None:
    """A message is ignored until its author's member record has arrived, and accepted afterwards."""
    rig = linked(B)
    message = C.envelope(INVALIDATION, seq=1)
    assert rig.receive(B, message) == []
    rig.receive(B, C.signed_record())
    assert invalidation_authors(rig.receive(B, message)) == [C.node_id]


@pytest.mark.parametrize("bringer", [B, C])
def test_messages_are_accepted_in_any_order(bringer: Peer) -> None:
    """Gossip takes several paths and is resent on request, so a lower sequence number is not a replay attack."""
    rig = linked(B, C)
    rig.receive(B, B.envelope(GossipHeads([(B.node_id, B.run, 0)])))
    assert [
        invalidation_authors(rig.receive(bringer, B.envelope(INVALIDATION, seq=seq))) for seq in (3, 1, 2)
    ] == [[B.node_id]] * 3


def test_our_own_messages_are_one_stream() -> None:
    """A node's gossip of all types is numbered from 1, cached as signed, and advertised to new peers."""
    rig = linked(B)
    sent = effects_of(rig.handle(Invalidate(b"key", False)), Send)
    rig.handle(Put(None, "default", b"k", b"v"))
    sent += effects_of(rig.commit(), Send)

    effects = rig.join(C)
    assert GossipHeads([(rig.keys.node_id, 1, 2)]) in [payload for _, payload in sent_messages(effects)]
    resent = effects_of(rig.receive(C, C.envelope(Want(rig.keys.node_id, 1, [1, 2]))), Send)
    assert [send.frame for send in resent] == [send.frame for send in sent]


def test_peer_cannot_evict_our_own_stream() -> None:
    """A node can still gossip after a peer has announced streams of supposed newer runs of that node."""
    rig = linked(B)
    me, run = rig.keys.node_id, rig.node.components.identity.run
    rig.receive(B, B.envelope(heartbeat(streams=[(me, run + 1, 1), (me, run + 2, 1)])))
    assert payloads(rig.handle(Invalidate(b"key", False)), Invalidation) == [INVALIDATION]


def test_duplicates_prune_the_broadcast_tree() -> None:
    """A duplicate prunes its link in both directions with a single `Prune`. A `Want` restores the link."""
    rig = GossipRig()
    rig.gossip = Gossip(rig.config, ME, lambda: True)
    turn = rig.turn()
    for link in (ONE, OTHER):
        rig.gossip.on_link_up(rig.turn(), link_to(AUTHOR, link))
    rig.keep(1)
    rig.gossip.relay(turn, ONE, AUTHOR, b"frame", bulk=True)
    for _ in range(2):
        assert rig.gossip.check_duplicate(*STREAM, 1, OTHER)
        rig.gossip.send_prunes(turn)
    rig.gossip.relay(turn, ONE, AUTHOR, b"frame", bulk=True)
    rig.gossip.on_want(turn, OTHER, Want(*STREAM, []))
    rig.gossip.relay(turn, ONE, AUTHOR, b"frame", bulk=True)
    send = Send((OTHER,), b"frame", bulk=True)
    assert turn.effects == [send, Outgoing((OTHER,), Prune(AUTHOR)), send]
