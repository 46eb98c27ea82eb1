"""Tests of request/reply events, which collect replies from responding subscribers on all nodes."""

from peernode.protocol.core.effects import Effect
from peernode.protocol.errors import RequestError
from peernode.protocol.features.events.bus import Unsubscribe
from peernode.protocol.features.events.messages import EventBatch, EventBody, EventReply, RelayedEventReply
from peernode.protocol.features.events.replay_buffer import EventCursor
from peernode.protocol.features.events.request_reply import PublishRequest, Respond
from peernode.protocol.limits import VALUE_BYTES_MAX
from peernode.protocol.outcomes import CollectedReplies, Done, SubscriberReply

from ..fixtures.node import Peer, Rig, outcomes, payloads, sent_messages
from .subscriptions import linked, read_seqs, subscribe


def rig_with_request(*peers: Peer, want: int = 0) -> Rig:
    """Return a node that has just published a request as its first event."""
    rig = linked(*peers)
    rig.handle(PublishRequest("asker", "q", b"?", 1000, want))
    return rig


def deliver_reply(rig: Rig, peer: Peer, data: bytes | None, total: int = 1, error: str = "") -> list[object]:
    """Deliver one of a peer's `total` replies, and return the outcomes that the requester gets, if any."""
    return outcomes(rig.receive(peer, peer.envelope(EventReply(1, 1, total, data, error))))


def test_request_completes_when_all_have_replied() -> None:
    """A request is complete once every member has sent its replies or errors, or reported having no responder."""
    ann, bob, cat = Peer("ann"), Peer("bob"), Peer("cat")
    rig = rig_with_request(ann, bob, cat)
    assert deliver_reply(rig, ann, None, total=0) == []
    assert deliver_reply(rig, bob, b"1", total=2) == []
    assert deliver_reply(rig, cat, None, error="exit 3") == []
    assert deliver_reply(rig, bob, b"2", total=2) == [
        CollectedReplies(
            (
                SubscriberReply(bob.node_id, b"1", ""),
                SubscriberReply(cat.node_id, None, "exit 3"),
                SubscriberReply(bob.node_id, b"2", ""),
            )
        )
    ]


def test_request_completes_with_enough_replies() -> None:
    """Error replies do not count towards the number of replies requested."""
    ann, bob, cat = Peer("ann"), Peer("bob"), Peer("cat")
    rig = rig_with_request(ann, bob, cat, want=1)
    assert deliver_reply(rig, ann, None, error="no") == []
    (gathered,) = deliver_reply(rig, bob, b"yes")
    assert isinstance(gathered, CollectedReplies)
    assert [reply.data for reply in gathered.replies] == [None, b"yes"]
    assert deliver_reply(rig, cat, b"late") == []


def test_request_completes_at_timeout() -> None:
    """At its timeout, a request returns the replies received so far."""
    ann, bob = Peer("ann"), Peer("bob")
    rig = rig_with_request(ann, bob)
    deliver_reply(rig, ann, b"yes")
    assert outcomes(rig.wait(0.9)) == []
    assert outcomes(rig.wait(0.2)) == [CollectedReplies((SubscriberReply(ann.node_id, b"yes", ""),))]


def test_request_does_not_wait_for_departed_member() -> None:
    """A request does not wait for a member that has left."""
    rig = linked(ann := Peer("ann"))
    rig.handle(PublishRequest("asker", "q", b"?", 1000))
    rig.receive(ann, ann.signed_record(1, left=True))
    assert outcomes(rig.wait(0.5)) == [CollectedReplies(())]


# Replying


def deliver_request(peer: Peer, rig: Rig) -> list[Effect]:
    return rig.receive(peer, peer.envelope(EventBatch(1, [EventBody("q", b"?", True)]), seq=1))


def test_node_without_responders_sends_empty_reply() -> None:
    """A node without responders notifies only the requester, at once. Ordinary subscribers still get the event."""
    ann = Peer("ann")
    rig = linked(ann, Peer("bob"))
    reader = subscribe(rig)
    assert sent_messages(deliver_request(ann, rig)) == [
        ((rig.links["ann"],), EventReply(ann.run, 1, 0, None, ""))
    ]
    assert read_seqs(reader) == [1]


def add_responder(rig: Rig) -> EventCursor:
    return subscribe(rig, is_responder=True)


def test_each_responder_replies_once() -> None:
    """Each reply carries the number of responders on its node. A responder's second reply is rejected."""
    ann = Peer("ann")
    rig = linked(ann)
    one, other = add_responder(rig), add_responder(rig)
    name = (ann.node_id, ann.run, 1)
    assert sent_messages(deliver_request(ann, rig)) == []
    first = rig.handle(Respond("client", one, name, b"fine"))
    again = rig.handle(Respond("client", one, name, b"fine"))
    failed = rig.handle(Respond("client", other, name, None, "exit 3"))

    assert (payloads(first, EventReply), outcomes(first)) == (
        [EventReply(ann.run, 1, 2, b"fine", "")],
        [Done()],
    )
    assert payloads(failed, EventReply) == [EventReply(ann.run, 1, 2, None, "exit 3")]
    (error,) = outcomes(again)
    assert isinstance(error, RequestError)
    assert (error.code, sent_messages(again)) == ("not_found", [])


def test_disconnected_responder_is_reported_as_failed() -> None:
    """A responder that unsubscribes causes an error reply, so that the requester need not wait for it."""
    ann = Peer("ann")
    rig = linked(ann)
    one = add_responder(rig)
    deliver_request(ann, rig)
    (reply,) = payloads(rig.handle(Unsubscribe(one)), EventReply)
    assert reply == EventReply(ann.run, 1, 1, None, "the subscriber disconnected without replying")


def test_responders_receive_only_requests() -> None:
    """A responding subscriber does not receive ordinary events."""
    ann = Peer("ann")
    rig = linked(ann)
    one = add_responder(rig)
    deliver_request(ann, rig)
    rig.receive(ann, ann.envelope(EventBatch(2, [EventBody("q", b"")])))
    assert read_seqs(one) == [1]


def test_local_responder_replies_to_local_request() -> None:
    """Responders on the requesting node count like remote ones."""
    rig = linked()
    one = add_responder(rig)
    rig.handle(PublishRequest("asker", "q", b"?"))
    effects = rig.handle(Respond("client", one, (rig.keys.node_id, 1, 1), b"me"))
    assert outcomes(effects) == [CollectedReplies((SubscriberReply(rig.keys.node_id, b"me", ""),)), Done()]


def test_reply_is_relayed_without_direct_link() -> None:
    """Without a link to the requester, a reply is gossiped. All nodes relay it, but only the requester uses it."""
    ann, bob = Peer("ann"), Peer("bob")
    rig = linked(ann, bob)
    rig.drop_link(ann)
    effects = rig.receive(bob, ann.envelope(EventBatch(1, [EventBody("q", b"?", True)]), seq=1))
    relayed = RelayedEventReply(ann.run, 1, 0, None, "", ann.node_id)
    assert sent_messages(effects) == [((rig.links["bob"],), relayed)]

    requester = rig_with_request(ann, bob)
    mine = RelayedEventReply(1, 1, 1, b"far", "", requester.keys.node_id)
    deliver_reply(requester, bob, None, total=0)
    assert outcomes(requester.receive(bob, ann.envelope(relayed, seq=1))) == []
    assert outcomes(requester.receive(bob, ann.envelope(mine, seq=2))) == [
        CollectedReplies((SubscriberReply(ann.node_id, b"far", ""),))
    ]


def test_empty_reply_is_not_gossiped_in_large_cluster() -> None:
    """In a sparsely linked cluster, gossiping every empty reply would cause all-to-all traffic."""
    ann, bob = Peer("ann"), Peer("bob")
    rig = linked(bob)
    rig.receive(bob, *(Peer(name).signed_record() for name in ("ann", "cat", "dan", "eve")))
    rig.commit()
    assert sent_messages(rig.receive(bob, ann.envelope(EventBatch(1, [EventBody("q", b"?", True)])))) == []


def test_oversized_reply_can_be_retried() -> None:
    """An oversized reply is rejected, and the request stays open for a smaller one."""
    ann = Peer("ann")
    rig = linked(ann)
    one = add_responder(rig)
    deliver_request(ann, rig)
    name = (ann.node_id, ann.run, 1)
    (error,) = outcomes(rig.handle(Respond("client", one, name, bytes(VALUE_BYTES_MAX + 1))))
    assert isinstance(error, RequestError)
    assert error.code == "too_large"
    assert outcomes(rig.handle(Respond("client", one, name, b""))) == [Done()]
