"""The DNS server: receives queries over UDP and TCP (RFC 7766), and shares the daemon's time among their senders.

Each pass of the event loop works on one query and one page of a service, so peers, timers and the other ports never
wait for more. The hosts that have queries waiting take turns. A flood therefore fills only its sender's share of the
queue.
"""

import socket
from contextlib import closing, suppress
from typing import Any
from weakref import WeakValueDictionary

import trio

from ...api.api import Api
from ...limits import (
    DNS_CLIENTS_MAX,
    DNS_DATAGRAM_BYTES_MAX,
    DNS_IDLE_S,
    DNS_QUEUED_MAX,
    DNS_READS_PER_PASS,
    DNS_SEND_BUFFER_BYTES,
)
from ...net.address import STREAM_ERRORS
from ...net.listener import accept
from ...runtime.client_memory import Account
from ...runtime.connection_limit import ClientPort, Permits, Slot, host_client
from .config import DnsConfig
from .host_names import HostNames
from .messages import parse_query, render
from .zone import Found, Zone

PKTINFO_SPACE = socket.CMSG_SPACE(20)

Ancillary = list[tuple[int, int, bytes]]


async def serve(config: DnsConfig, api: Api, is_offline: bool) -> None:
    """Serve DNS until cancelled. If `is_offline`, every name in the zone gets SERVFAIL."""
    async with trio.open_nursery() as nursery:
        hosts = HostNames(nursery, api.runtime.log)
        server = DnsServer(api, Zone(api, config.domain, hosts, is_offline=is_offline), hosts, nursery)
        for sock in config.datagrams:
            nursery.start_soon(server.serve_udp, sock)
        for sock in config.listener.sockets:
            nursery.start_soon(server.serve_tcp, sock)


class DnsServer:
    """Runs a task for each datagram and each connection."""

    def __init__(self, api: Api, zone: Zone, hosts: HostNames, nursery: trio.Nursery) -> None:
        self._api = api
        self._zone = zone
        self._hosts = hosts
        self._nursery = nursery
        self._port = ClientPort(api.shared.connection_limit, "the DNS port", DNS_CLIENTS_MAX)
        self._queued = Permits(DNS_QUEUED_MAX)
        self._turn = trio.Lock()
        self._sender_turns = WeakValueDictionary[str, trio.Lock]()

    async def serve_udp(self, sock: socket.socket) -> None:
        while True:
            await trio.lowlevel.wait_readable(sock)
            with suppress(OSError):  # the socket is empty, or reports the failure of an earlier response
                for _ in range(DNS_READS_PER_PASS):
                    wire, ancillary, flags, sender = sock.recvmsg(DNS_DATAGRAM_BYTES_MAX, PKTINFO_SPACE)
                    if not flags & socket.MSG_TRUNC.value and self._queued.take(
                        permit := object(), sender[0]
                    ):
                        self._nursery.start_soon(self._serve_datagram, sock, wire, ancillary, sender, permit)

    async def serve_tcp(self, sock: socket.socket) -> None:
        def on_error(error: OSError) -> None:
            self._api.runtime.log.repeated("dns.not_accepted", why=str(error))

        with trio.socket.from_stdlib_socket(sock.dup()) as listener:
            while True:
                self._nursery.start_soon(self._serve_connection, *await accept(listener, on_error))

    async def _serve_datagram(
        self, sock: socket.socket, wire: bytes, ancillary: Ancillary, sender: tuple[Any, ...], permit: object
    ) -> None:
        response = await self._respond(wire, sender[0], is_tcp=False)
        self._queued.release(permit)
        if response is not None:
            with suppress(OSError):  # like any lost datagram, it makes the client ask again
                sock.sendmsg([response], reply_source(ancillary), 0, sender)

    async def _serve_connection(self, sock: trio.socket.SocketType, address: str) -> None:
        host = address.rpartition(":")[0].strip("[]")
        with sock, trio.CancelScope() as scope, suppress(OSError, EOFError, *STREAM_ERRORS):
            slot = self._port.admit(Slot(host_client(host), (sock.fileno(),), scope.cancel))
            try:
                with closing(
                    Account(self._api.shared.client_memory, lambda: slot.client, scope.cancel)
                ) as account:
                    await self._serve_stream(trio.SocketStream(sock), host, account, scope)
            finally:
                slot.release()

    async def _serve_stream(
        self, stream: trio.SocketStream, host: str, account: Account, scope: trio.CancelScope
    ) -> None:
        """Answer queries in their order, until one is malformed or an exchange takes too long."""
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, DNS_SEND_BUFFER_BYTES)
        while True:
            scope.deadline = trio.current_time() + DNS_IDLE_S
            if (size := int.from_bytes(await receive_exactly(stream, 2))) > DNS_DATAGRAM_BYTES_MAX:
                return
            if (
                response := await self._respond(await receive_exactly(stream, size), host, is_tcp=True)
            ) is None:
                return
            account.pin(len(response))
            await stream.send_all(len(response).to_bytes(2) + response)
            account.pin(-len(response))

    async def _respond(self, wire: bytes, sender: str, *, is_tcp: bool) -> bytes | None:
        self._api.runtime.notice_suspend()
        sender_turn = self._sender_turns.get(sender) or self._sender_turns.setdefault(sender, trio.Lock())
        async with sender_turn, self._turn:
            if (query := parse_query(wire)) is None:
                return None
            found = self._zone.find_nowait(query)
            if found is not None and not (isinstance(found, Found) and found.host_names):
                return render(query, self._zone.respond(query, found), is_tcp=is_tcp)
        # Other queries go ahead during these two waits.
        if found is None:
            found = await self._zone.find(query)
        if isinstance(found, Found):
            await self._hosts.refresh(found.owner, found.host_names)
        async with sender_turn, self._turn:
            return render(query, self._zone.respond(query, found), is_tcp=is_tcp)


async def receive_exactly(stream: trio.SocketStream, size: int) -> bytes:
    data = b""
    while len(data) < size:
        if not (part := await stream.receive_some(size - len(data))):
            raise EOFError
        data += part
    return data


def reply_source(received: Ancillary) -> Ancillary:
    """Return the control message that sends a response from the address at which its query arrived.

    On a wildcard address the kernel might choose another one, and the client would ignore the response. The interface
    is left to the routing table, except for a link-local address. See `in_pktinfo` in ip(7), and RFC 3542.
    """
    [(level, kind, info)] = received
    if level == socket.IPPROTO_IP:
        return [(level, kind, bytes(4) + info[4:])]
    return [(level, kind, info if info.startswith(b"\xfe\x80") else info[:16] + bytes(4))]
