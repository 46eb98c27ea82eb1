"""The channel on which a leaf receives requests and answers them. See protocol/features/leaves/requests.py.

Requests travel in one direction only. The channel has no message with which a leaf could send a request, publish an
event, or receive an answer.
"""

import msgspec

from peernode.protocol.features.events.messages import (
    Answer,
    FromLeaf,
    LeafOffer,
    OfferStatus,
    Permit,
)
from peernode.protocol.features.leaves.link import SetLeafSummary
from peernode.protocol.features.leaves.requests import (
    ForwardFromLeaf,
    ForwardToLeaves,
    ReceiveFromRequester,
    ResendBids,
    SendToRequester,
    ToLeaf,
)
from peernode.protocol.limits import REQUESTS_INCOMING_MAX
from peernode.protocol.types import NodeId

from ...api.api import Api
from .limits import LEAF_ANSWER_BURST_BYTES, LEAF_ANSWER_BYTES_PER_S
from .link import LeafLink, decode
from .summary import decode_summary, encode_summary
from .switchboard import SWITCHBOARD, ChannelHandler
from .token_bucket import TokenBucket
from .topic_grants import may_receive

MESSAGE_COST_BYTES = 2048
"""The fixed cost that a leaf's rate limit adds to the size of each message, because the member has to sign it."""
MESSAGES_PER_OFFER = 4
TAG_CHANGE_INTERVAL_S, TAG_CHANGE_BURST = 30.0, 64
"""How often a link may change its leaf's tags. Each change costs the members a replicated write."""


class RequestForwarder(ChannelHandler):
    """On a member: forwards requests to leaves, and their answers back to the requesters.

    It drops the messages beyond a leaf's rate limit, and the leaf repeats those that matter.
    """

    def __init__(self, api: Api, channel: int) -> None:
        self._api, self._channel = api, channel
        self._links: dict[NodeId, dict[LeafLink, TokenBucket]] = {}
        """For each link, the bytes that it may still send to requesters.

        Each forwarded request adds enough for its answer.
        """
        self._tag_rates: dict[LeafLink, TokenBucket] = {}
        self._shares: dict[tuple[bytes, int, int], int] = {}
        """For each recent request, by (requester, run, seq), how many bytes of an answer its requester keeps."""
        api.runtime.subscribe(ForwardToLeaves, self._forward)

    def on_up(self, link: LeafLink) -> None:
        self._links.setdefault(link.peer, {})[link] = TokenBucket(
            1 / LEAF_ANSWER_BYTES_PER_S, LEAF_ANSWER_BURST_BYTES
        )

    def on_payload(self, link: LeafLink, payload: bytes) -> None:
        message = decode(payload, FromLeaf)
        content = message.content
        if message.node_tags is not None:
            self._store_tags(link, message.node_tags.tags)
        if isinstance(content, Answer):
            content = self._shortened(message.requester, content)
        if content is None:
            return
        forwarded = FromLeaf.of(message.requester, content)
        size_bytes = len(msgspec.msgpack.encode(forwarded)) + MESSAGE_COST_BYTES
        if not self._links[link.peer][link].take(self._api.now().mono_s, size_bytes):
            return
        if not (isinstance(content, OfferStatus) or may_receive(self._api, link.peer, content.bid.topic)):
            refusal = ToLeaf(message.requester, None, Permit(content.bid, 0, 0, 0))
            link.send(self._channel, msgspec.msgpack.encode(refusal))
        else:
            self._api.runtime.dispatch(ForwardFromLeaf(link.peer, forwarded))

    def on_down(self, link: LeafLink) -> None:
        self._tag_rates.pop(link, None)
        self._links.get(link.peer, {}).pop(link, None)
        if not self._links.get(link.peer):
            self._links.pop(link.peer, None)

    def _store_tags(self, link: LeafLink, tags: dict[str, str]) -> None:
        """Update the tags in the stored status report (summary) of a leaf.

        A leaf without a stored report needs no update: its tags are unknown, so every request that selects by tags is
        sent to it.
        """
        summary = decode_summary(self._api.node.leaf_summary(link.id))
        if summary is None or summary.tags == tags:
            return
        rate = self._tag_rates.setdefault(link, TokenBucket(TAG_CHANGE_INTERVAL_S, TAG_CHANGE_BURST))
        if rate.take(self._api.now().mono_s):
            encoded = encode_summary(msgspec.structs.replace(summary, tags=tags))
            self._api.runtime.dispatch(SetLeafSummary(link.id, encoded, is_urgent=True))
        else:  # the next link brings the tags again
            link.close(None, "the leaf changes its tags too often")

    def _shortened(self, requester: bytes, answer: Answer) -> Answer:
        """Return an answer without the data that its requester would discard.

        One extra byte is kept, so that the requester still notices and reports the truncation.
        """
        share_bytes = self._shares.get((requester, answer.bid.run, answer.bid.seq))
        end = None if share_bytes is None else share_bytes + 1
        if answer.data is None:
            return msgspec.structs.replace(answer, stdout=answer.stdout[:end])
        return msgspec.structs.replace(answer, data=answer.data[:end], stdout=b"")

    def _forward(self, effect: ForwardToLeaves) -> None:
        if isinstance(effect.message, LeafOffer):
            self._offer(effect.requester, effect.message)
            return
        payload = msgspec.msgpack.encode(ToLeaf(effect.requester, None, effect.message.permit))
        for link in self._links.get(NodeId(effect.message.leaf), {}):
            link.send(self._channel, payload)

    def _offer(self, requester: NodeId, message: LeafOffer) -> None:
        offer = message.offer
        self._shares[requester, offer.run, offer.seq] = message.share_bytes
        if len(self._shares) > REQUESTS_INCOMING_MAX:
            del self._shares[next(iter(self._shares))]
        payload = msgspec.msgpack.encode(ToLeaf(requester, offer, None))
        for leaf in map(NodeId, message.leaves):
            if may_receive(self._api, leaf, offer.body.topic):
                for link, allowance in self._links.get(leaf, {}).items():
                    allowance.refund(message.share_bytes + MESSAGES_PER_OFFER * MESSAGE_COST_BYTES)
                    link.send(self._channel, payload)


class RequestReceiver(ChannelHandler):
    """On a leaf: passes requests and the permissions to start them to the core, and sends the answers."""

    def __init__(self, api: Api, channel: int) -> None:
        self._dispatch = api.runtime.dispatch
        self._board = SWITCHBOARD.get(api)
        self._channel = channel
        api.runtime.subscribe(SendToRequester, self._send)

    def on_up(self, link: LeafLink) -> None:
        self._dispatch(ResendBids())

    def on_payload(self, link: LeafLink, payload: bytes) -> None:
        self._dispatch(ReceiveFromRequester(decode(payload, ToLeaf)))

    def _send(self, effect: SendToRequester) -> None:
        for link in self._board.links.values():
            link.send(self._channel, msgspec.msgpack.encode(effect.message.as_sent()))
