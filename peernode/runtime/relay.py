"""The connections of relayed links: those that this node copies for others, and its own ends.

Whichever of an end and its relay dials the other sends `RELAY_PREFIX` and a token. Everything after that is the TLS
connection of the two ends. The relay reads from one side only when the other has taken the last chunk, so a slow end
delays only its own stream, and a stream holds at most one chunk in each direction.
"""

import socket
from contextlib import suppress
from functools import partial
from typing import Protocol

import trio
from msgspec.structs import replace

from peernode.protocol.errors import CloseReason, ProtocolViolation
from peernode.protocol.membership.relays.messages import TOKEN_BYTES, DialRelayEnd, JoinRelay, OpenRelay
from peernode.protocol.membership.relays.relayed_links import RelayJoinFailed
from peernode.protocol.queries import NodeQueries
from peernode.protocol.types import LinkId, NodeId

from ..limits import HANDSHAKE_S, RECEIVE_BYTES_MAX, RELAYED_STREAMS_MAX
from ..log import Log
from ..net.address import connect
from ..net.handshake import perform_handshake
from ..net.link import Link
from ..net.listener import RELAY_PREFIX, ServeConnection
from ..net.tls import peer_of
from ..net.tls_stream import TlsStream, limit_send_delay
from ..system.resource_limits import files_max
from .bulk import BulkOwner, BulkTransport
from .outbound import DIAL_ERRORS


class RelayOwner(BulkOwner, Protocol):
    """What both roles in a relayed connection need from `PeerLinks`."""

    node: NodeQueries
    log: Log
    by_id: dict[LinkId, Link]
    bulk: BulkTransport
    relay: Relay


class RelayedStream:
    """The two connections between which a relay copies bytes. Either is None until it has arrived."""

    def __init__(self, effect: OpenRelay) -> None:
        self.effect = effect
        self.sockets: list[trio.socket.SocketType | None] = [None, None]
        self.is_complete = trio.Event()
        self.scope = trio.CancelScope()


class Relay:
    """Copies bytes between members that cannot dial each other. `bytes_copied` counts both directions."""

    def __init__(self, owner: RelayOwner) -> None:
        self._owner = owner
        self.streams: dict[tuple[tuple[LinkId, LinkId], bool], RelayedStream] = {}
        self._tokens: dict[bytes, RelayedStream] = {}
        self._callbacks: dict[bytes, trio.MemorySendChannel[trio.socket.SocketType]] = {}
        """This node's own ends that wait for their relay to dial, by token."""
        self.bytes_copied = 0
        self._streams_max = min(RELAYED_STREAMS_MAX, files_max() // 8)

    def open(self, effect: OpenRelay) -> None:
        if (earlier := self.streams.pop((effect.links, effect.is_bulk), None)) is not None:
            earlier.scope.cancel()
        if len(self.streams) >= self._streams_max:
            self._owner.log.repeated("relay.full", streams=str(len(self.streams)))
            return
        stream = self.streams[effect.links, effect.is_bulk] = RelayedStream(effect)
        self._tokens |= dict.fromkeys(effect.tokens, stream)
        self._owner.nursery.start_soon(self._run, stream)

    def on_link_down(self, link: LinkId) -> None:
        for stream in self.streams.values():
            if link in stream.effect.links:
                stream.scope.cancel()

    async def accept(self, sock: trio.socket.SocketType) -> ServeConnection | None:
        """Read the token of an incoming connection, and hand the connection to its stream or waiting end."""
        token = b""
        with suppress(OSError):
            while len(token) < TOKEN_BYTES and (chunk := await sock.recv(TOKEN_BYTES - len(token))):
                token += chunk
        if (waiting := self._callbacks.pop(token, None)) is not None:
            with suppress(trio.WouldBlock):  # the end has just given up
                waiting.send_nowait(sock)
                return trio.lowlevel.checkpoint
        if (stream := self._tokens.pop(token, None)) is None:
            return None
        self._attach(stream, token, sock)
        return trio.lowlevel.checkpoint

    async def call_back(self, effect: DialRelayEnd) -> None:
        """Dial an end that cannot dial this relay. If that fails, the stream expires."""
        stream = self._tokens.get(effect.token)
        if stream is None or stream.effect.links[stream.effect.tokens.index(effect.token)] != effect.link:
            return
        del self._tokens[effect.token]
        try:
            sock = await connect(effect.address, HANDSHAKE_S)
        except (OSError, *DIAL_ERRORS) as error:
            self._owner.log.debug("dial.failed", address=effect.address, outcome="relayed", detail=str(error))
            return
        with suppress(OSError):  # the first copy fails too, and ends the stream
            await sock.send(RELAY_PREFIX + effect.token)
        if stream in self.streams.values():
            self._attach(stream, effect.token, sock)
        else:
            sock.close()

    async def await_callback(self, token: bytes) -> trio.socket.SocketType:
        """Return the connection on which a relay presents `token`. The caller must set a deadline."""
        self._callbacks[token], arrivals = trio.open_memory_channel[trio.socket.SocketType](0)
        try:
            return await arrivals.receive()
        finally:
            self._callbacks.pop(token, None)

    def _attach(self, stream: RelayedStream, token: bytes, sock: trio.socket.SocketType) -> None:
        limit_send_delay(sock)
        end = stream.effect.tokens.index(token)
        if (link := self._owner.by_id.get(stream.effect.links[end])) is not None:
            self._owner.inject_faults(sock, link.peer, None)
        stream.sockets[end] = sock
        if all(stream.sockets):
            stream.is_complete.set()

    async def _run(self, stream: RelayedStream) -> None:
        try:
            with stream.scope:
                with trio.move_on_after(2 * HANDSHAKE_S):
                    await stream.is_complete.wait()
                one, other = stream.sockets
                if one is not None and other is not None:
                    async with trio.open_nursery() as nursery:
                        nursery.start_soon(self._copy, one, other, stream.scope)
                        nursery.start_soon(self._copy, other, one, stream.scope)
        finally:
            for token in stream.effect.tokens:
                self._tokens.pop(token, None)
            if self.streams.get(key := (stream.effect.links, stream.effect.is_bulk)) is stream:
                del self.streams[key]
            for sock in filter(None, stream.sockets):
                sock.close()

    async def _copy(
        self, source: trio.socket.SocketType, target: trio.socket.SocketType, scope: trio.CancelScope
    ) -> None:
        try:
            while chunk := memoryview(await source.recv(RECEIVE_BYTES_MAX)):
                self.bytes_copied += len(chunk)
                while chunk:
                    chunk = chunk[await target.send(chunk) :]
            target.shutdown(socket.SHUT_WR)
            # The other end may still read why the link closes.
            scope.deadline = trio.current_time() + HANDSHAKE_S
        except OSError:
            scope.cancel()


async def join_relay(owner: RelayOwner, effect: JoinRelay) -> None:
    """Connect to a relay, authenticate the member at the other end, and serve the connection until it closes."""
    offer = effect.offer
    sock = None
    serve = None
    try:
        with trio.move_on_after(3 * HANDSHAKE_S) as attempt:
            on_socket = partial(owner.inject_faults, peer=effect.relay, dialled=effect.address)
            if effect.awaits_callback:
                on_socket(sock := await owner.relay.await_callback(offer.token))
            else:
                sock = await connect(effect.address, HANDSHAKE_S, on_socket, extends=attempt)
                await sock.send(RELAY_PREFIX + offer.token)
            context = owner.contexts.dial if offer.has_asked else owner.contexts.accept
            stream = TlsStream(sock, context, server_side=not offer.has_asked)
            await stream.do_handshake()
            if (peer := peer_of(stream, owner.keys.cluster_id)) != offer.peer:
                raise ProtocolViolation(CloseReason.WRONG_PEER, "another member answers through the relay")
            if offer.is_bulk:
                serve = owner.bulk.adopt(peer, stream)
            else:
                handshake = await perform_handshake(
                    stream,
                    owner.keys,
                    owner.node.registry,
                    owner.hello(),
                    peer,
                    dialled=offer.has_asked,
                )
                handshake.established = replace(handshake.established, via=effect.relay)
                dialled = effect.address if offer.has_asked else None
                serve = partial(owner.run_link, stream, handshake, dialled, seed=False)
    except (OSError, *DIAL_ERRORS) as error:
        owner.log.debug("dial.failed", address=effect.address, outcome="relayed", detail=str(error))
    finally:
        if serve is None and sock is not None:
            sock.close()
    if serve is not None:
        await serve()
    elif not offer.is_bulk:
        owner.dispatch(RelayJoinFailed(NodeId(offer.peer)))
