"""The member's end of leaf links: admits leaves as their users, and closes the links that have lost their access.

Leaves wait for their handshakes apart from members and remote clients, so a thousand that reconnect at once displace
neither. They also have a limit of their own, and share the file descriptors with all other clients.

The thief of a leaf learns the members' addresses. Until the leaf's removal has reached every member, the thief can
also forge its tags, status and answers, and make a resumed watch start over in a keyspace that the leaf may write.
"""

from functools import partial
from math import inf

import trio

from peernode.protocol.errors import CloseReason, ProtocolViolation, RequestError
from peernode.protocol.features.leaves.link import LeafCloseReason
from peernode.protocol.identity.certificates import ClientIdentity
from peernode.protocol.types import NodeId, node_text

from ...api.access.control import ACCESS, ClientOrigin, Login
from ...api.api import Api
from ...limits import LEAVES_MAX
from ...net.address import join_address
from ...net.lingering_close import reject_plain_connection
from ...net.listener import TLS_HANDSHAKE, PeerListener, ServeConnection
from ...net.tls import credential_of, remote_client_of
from ...net.tls_stream import TlsStream
from ...runtime.connection_limit import ClientPort, Slot, user_client
from ...runtime.inbound import InboundHandler
from ...runtime.time_and_random import sleep_aligned
from ...system.resource_limits import files_max
from ..access.client_login import log_in_client
from .limits import (
    LEAF_BUFFERS_BYTES_MAX,
    LEAF_HANDSHAKE_S,
    LEAF_HANDSHAKE_WAIT_S,
    LEAF_HANDSHAKES_MAX,
    LEAF_HANDSHAKES_PER_S,
    LEAF_LINKS_MAX,
)
from .link import LeafLink
from .switchboard import SWITCHBOARD

SWEEP_S = 1.0
BUSY_ALERT = b"\x15\x03\x03\x00\x02\x02\x50"
"""The TLS alert internal_error, which a member sends if it is too busy for a leaf's handshake.

If it closed the connection silently, the leaf would connect again to find out the member's version.
"""
UNAVAILABLE, REVOKED = LeafCloseReason.UNAVAILABLE, LeafCloseReason.REVOKED


class LeafAcceptor:
    """Serves the connections to a member's port that begin with `LEAF_PREFIX`."""

    def __init__(self, api: Api, inbound: InboundHandler) -> None:
        self._api = api
        self._runtime = api.runtime
        self._board = SWITCHBOARD.get(api)
        self._port = ClientPort(api.shared.connection_limit, "the port for leaves", LEAVES_MAX)
        self._handshakes = PeerListener(
            {TLS_HANDSHAKE: self._handshake},
            inbound.on_refused,
            api.runtime.log,
            min(LEAF_HANDSHAKES_MAX, files_max() // 8),
            LEAF_HANDSHAKE_S,
        )
        self._handshake_turn = trio.Lock()
        self._links: dict[NodeId, list[LeafLink]] = {}
        """The links of each client id, oldest first, including those that have not exchanged HELLO frames yet."""
        self._due_s: dict[LeafLink, float] = {}
        """When each link may next need a ping, or may have to be closed for silence."""
        self._is_sweeping = False

    async def accept(self, sock: trio.socket.SocketType) -> ServeConnection | None:
        """Pass a leaf's new connection from the peer port's listener to the separate queue for leaves' handshakes."""
        try:
            address = join_address(*sock.getpeername()[:2])
        except OSError:  # the leaf has disconnected already
            return None
        return partial(self._handshakes.serve_accepted, sock, address)

    async def _handshake(self, sock: trio.socket.SocketType) -> ServeConnection:
        await self._await_turn(sock)
        stream = TlsStream(sock, self._runtime.links.contexts.accept, server_side=True)
        await stream.do_handshake()
        client = remote_client_of(stream, self._runtime.keys.cluster_id)
        if client is None or client.ticket_id is None:
            raise ProtocolViolation(
                CloseReason.NOT_A_MEMBER, "a leaf needs the certificate of a user's ticket"
            )
        return partial(self._serve, stream, client)

    async def _await_turn(self, sock: trio.socket.SocketType) -> None:
        with trio.move_on_after(LEAF_HANDSHAKE_WAIT_S) as waiting:
            async with self._handshake_turn:
                waiting.deadline = inf
                await trio.sleep(1 / LEAF_HANDSHAKES_PER_S)
        if waiting.cancelled_caught:
            await reject_plain_connection(sock, BUSY_ALERT)
            raise ProtocolViolation(
                CloseReason.TIMEOUT, "too many leaves connect at once; this one will retry"
            )

    async def _serve(self, stream: TlsStream, client: ClientIdentity) -> None:
        link = self._board.new_link(stream, client.id)
        watch = self._runtime.revocation_watch
        try:
            with watch.watching(client, credential_of(stream), partial(link.close, REVOKED)):
                if link.end is None and (login := self._log_in(link, client)) is not None:
                    await self._serve_user(link, login)
        finally:
            await link.aclose()

    def _log_in(self, link: LeafLink, client: ClientIdentity) -> Login | None:
        if self._api.node.config.is_witness:
            link.close(UNAVAILABLE, "this member is a witness, which stores no keys")
            return None
        login = log_in_client(self._api, client, ClientOrigin("leaf", link.stream.peer_host))
        if isinstance(login, RequestError):
            link.close(REVOKED if login.code == "not_allowed" else UNAVAILABLE, login.message)
            return None
        return login

    async def _serve_user(self, link: LeafLink, login: Login) -> None:
        access = ACCESS.get(self._api)
        log = self._runtime.log
        name = node_text(link.peer)[:8]
        link.user = login.user
        slot = self._admit(link)
        access.track(login, partial(self._on_login_ended, link, login))
        try:
            if await link.greet(self._board.hello):
                self._due_s[link] = 0.0  # the greeting may have shortened its intervals
                log.event("leaf.connected", user=link.user, id=name)
                await self._board.serve(link)
                log.event(
                    "leaf.disconnected", user=link.user, id=name, why=link.end.detail if link.end else ""
                )
        finally:
            access.untrack(login)
            slot.release()
            del self._due_s[link]
            self._links[link.peer].remove(link)
            if not self._links[link.peer]:
                del self._links[link.peer]

    def _admit(self, link: LeafLink) -> Slot:
        """Count a new link against the connection limits, and close it or another one if there is no room."""
        siblings = self._links.setdefault(link.peer, [])
        siblings.append(link)
        self._due_s[link] = 0.0
        for old in siblings[:-LEAF_LINKS_MAX]:
            old.close(UNAVAILABLE, "newer connections use the same identity")
        make_room = partial(link.close, UNAVAILABLE, "the member has too many connections")
        slot = self._port.admit(Slot(user_client(link.user), (link.stream.socket.fileno(),), make_room))
        if (refusal := slot.log_in(slot.client)) is not None:
            self._runtime.log.repeated("client.not_accepted", why=refusal.message)
            make_room()
        if not self._is_sweeping:
            self._is_sweeping = True
            self._runtime.start_task(self._sweep)
        return slot

    def _on_login_ended(self, link: LeafLink, login: Login) -> None:
        """Close a link because its user's login has ended.

        The reason is `REVOKED` only if the leaf has no user any more. A leaf that has only lost a grant connects
        again, and then learns which keys it may still hold.
        """
        is_known = self._api.node.users.owner_of(link.peer) is not None
        link.close(UNAVAILABLE if is_known else REVOKED, login.end_reason)

    async def _sweep(self) -> None:
        """Send the pings of all links, close the silent ones, and bound their buffers, while there are any."""
        while self._links:
            await sleep_aligned(SWEEP_S)
            now_s, links = trio.current_time(), self._due_s
            for link in [link for link, due_s in links.items() if due_s <= now_s]:
                links[link] = min(link.keep_alive(now_s, SWEEP_S), link.received_s + link.silence_s)
            if (excess := sum(link.buffered_bytes for link in links) - LEAF_BUFFERS_BYTES_MAX) > 0:
                for link in sorted(links, key=lambda link: link.buffered_bytes, reverse=True):
                    if excess > 0:
                        excess -= link.buffered_bytes
                        link.close(UNAVAILABLE, "the member has no memory left for large payloads")
        self._is_sweeping = False
