"""Imitates shops towards the server, each with its own certificate, and the real dialer and link over real TLS.

An imitated shop stores nothing. On each connection, it compares all its ranges as a leaf does that is up to date,
and sends the summary of a healthy shop. It uploads the sales that it is given, and answers each request at once.
"""

import io
import time
from _thread import interrupt_main
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from queue import SimpleQueue
from threading import Thread
from types import SimpleNamespace

import msgspec
import trio

from peernode.client.tunnel.client_certificate import Credential
from peernode.features.leaves.dialer import LeafDialer
from peernode.features.leaves.link import LeafLink, decode
from peernode.features.leaves.summary import Summary, encode_summary
from peernode.features.leaves.switchboard import SWITCHBOARD
from peernode.log import Log
from peernode.protocol.clock import COUNTER_BITS
from peernode.protocol.config import Config
from peernode.protocol.features.events.messages import (
    Answer,
    Bid,
    FromLeaf,
    OfferOutcome,
    OfferStatus,
    PermitRequest,
)
from peernode.protocol.features.leaves import messages
from peernode.protocol.features.leaves.ranges import Ranges
from peernode.protocol.features.leaves.requests import ToLeaf
from peernode.protocol.network_profile import Network
from peernode.runtime.time_and_random import RealEnvironment

CORE_CHANNEL, NEWS_CHANNEL, SUMMARY_CHANNEL, REQUEST_CHANNEL = 0, 1, 2, 4
DIALS_PER_S = 40
"""Real shops return at random times. One process could not finish all handshakes in time if they began at once."""


class ImitatedShop:
    """The handler of a link's core channel.

    All shops share `heads`, the version vector that the server has told any of them. The first few to connect thus
    download some rows, and the others only get the digests of their pages, as a real leaf does.
    """

    def __init__(self, name: str, credential: Credential, heads: dict[tuple[bytes, int], int]) -> None:
        self.name, self._credential, self._heads = name, credential, heads
        self._run, self._seq = time.time_ns() // 1_000_000, 0
        self._link: LeafLink | None = None
        self._ranges, self._spans = Ranges(), deque[tuple[int, bytes]]()
        self._outbox = deque[tuple[bytes, bytes]]()
        self._summary = b""
        self._is_pushing = self.is_compared = False
        self.changed_s = 0.0
        """When the server has last sent a changed row."""

    def dialer(self, nursery: trio.Nursery) -> LeafDialer:
        runtime = SimpleNamespace(
            nursery=nursery, log=Log("error", int, io.StringIO()), environment=RealEnvironment()
        )
        runtime.links = SimpleNamespace(inject_faults=lambda sock, peer, dialled: None)
        config = Config("", "", network=Network.METERED)
        api = SimpleNamespace(runtime=runtime, node=SimpleNamespace(config=config))
        api.shared = SimpleNamespace(runtime=runtime, feature_states={}, root_view=lambda: api)
        SWITCHBOARD.get(api).handlers = {CORE_CHANNEL: self, REQUEST_CHANNEL: Responder()}
        (dialer := LeafDialer(api)).configure(self._credential)
        return dialer

    def upload(self, key: bytes, value: bytes) -> None:
        """Write a row to the till's keyspace, as soon as the link allows."""
        self._outbox.append((key, value))
        self._push()

    def report(self, summary: Summary) -> None:
        self._summary = encode_summary(summary)
        if self._link is not None:
            self._link.send(SUMMARY_CHANNEL, self._summary)

    def on_up(self, link: LeafLink) -> None:
        self._link = link
        link.send(NEWS_CHANNEL, b"")
        self._send(messages.Open(self._run, self._origins(), (self._run, 0)))
        if self._summary:
            link.send(SUMMARY_CHANNEL, self._summary)

    def on_payload(self, link: LeafLink, payload: bytes) -> None:
        update = messages.decode_update(payload)
        for node, lineage, head in update.heads:
            self._heads[node, lineage] = max(head, self._heads.get((node, lineage), 0))
        if update.rows:
            self.changed_s = time.monotonic()
        if update.opened:
            self._ranges = Ranges(update.opened.ranges)
            self._spans = deque(self._ranges.spans)
            self._pull(messages.START)
        if update.page:
            if update.page.until is None:
                self._spans.popleft()
            self._pull(update.page.until or messages.START)
        if update.pushed:
            assert update.pushed.count == 1, f"the server has not taken a sale: {update.pushed.problem}"
            self._outbox.popleft()
            self._is_pushing = False
        self._push()

    def on_down(self, link: LeafLink) -> None:
        self._link, self._is_pushing, self.is_compared = None, False, False

    def _pull(self, after: messages.Position) -> None:
        if self._spans:
            self._send(messages.Pull(*self._spans[0], after, False, self._origins(), True))
        else:
            self._send(messages.Compared(0))
            self.is_compared = True

    def _push(self) -> None:
        if self._outbox and self.is_compared and not self._is_pushing:
            self._seq, self._is_pushing = self._seq + 1, True
            ((till, _),), (key, value) = self._ranges.writable, self._outbox[0]
            row = messages.Row(
                till, key, self._seq, (time.time_ns() // 1_000_000 - 10) << COUNTER_BITS, value
            )
            upload = messages.Upload(self._run, self._seq, [row])
            self._send(messages.Push([upload], self._run, self._seq, len(self._outbox) == 1))

    def _origins(self) -> messages.HeldOrigins:
        return [(*origin, head, head) for origin, head in self._heads.items()]

    def _send(self, request: messages.Request) -> None:
        self._link.send(CORE_CHANNEL, messages.encode(request))


class Responder:
    """Answers each request with the messages of a leaf that has one responder."""

    def on_up(self, link: LeafLink) -> None:
        pass

    on_down = on_up

    def on_payload(self, link: LeafLink, payload: bytes) -> None:
        received, replies = decode(payload, ToLeaf), []
        if offer := received.offer:
            bid = Bid(offer.run, offer.seq, True, offer.body.topic, (1, offer.seq), 0, 1)
            replies = [
                OfferStatus(offer.run, offer.seq, OfferOutcome.ACCEPTED, False),
                PermitRequest(bid, 1),
            ]
        elif received.permit.valid_ms:
            replies = [Answer(received.permit.bid, b"ok\n")]
        for reply in replies:
            link.send(REQUEST_CHANNEL, msgspec.msgpack.encode(FromLeaf.of(received.requester, reply)))


@contextmanager
def dialing(shops: Iterable[ImitatedShop]) -> Iterator[trio.lowlevel.TrioToken]:
    """Keep the shops connected during the block, in a thread. Their methods must be called through the token."""
    started = SimpleQueue[tuple[trio.lowlevel.TrioToken, trio.CancelScope]]()

    async def dial() -> None:
        async with trio.open_nursery() as nursery:
            started.put((trio.lowlevel.current_trio_token(), nursery.cancel_scope))
            for shop in shops:
                nursery.start_soon(shop.dialer(nursery).run)
                await trio.sleep(1 / DIALS_PER_S)

    def run() -> None:
        try:
            trio.run(dial)
        except BaseException:
            interrupt_main()  # which would otherwise wait for the shops
            raise

    (thread := Thread(target=run)).start()
    token, scope = started.get()
    try:
        yield token
    finally:
        with suppress(trio.RunFinishedError):
            token.run_sync_soon(scope.cancel)
        thread.join()
