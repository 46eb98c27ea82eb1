"""A client of the leaf link that follows no rules, and uses the certificate in a leaf's data directory."""

import socket
import ssl
from collections import deque
from contextlib import suppress
from itertools import count
from pathlib import Path

import msgspec

from peernode.client.tunnel.client_certificate import Credential
from peernode.features.leaves.link import LEAF_PREFIX, Hello, LinkEnd
from peernode.net.address import split_address
from peernode.net.tls import ALPN, LEAF_ALPN
from peernode.protocol.clock import COUNTER_BITS
from peernode.protocol.features.leaves import messages
from peernode.protocol.features.leaves.messages import (
    Open,
    Page,
    Position,
    Pull,
    Push,
    Pushed,
    Row,
    Update,
    Upload,
)
from peernode.protocol.network_profile import Network
from peernode.protocol.wire.frames import FrameDecoder, FrameKind, frame

from ...waiting import DEADLINE_S
from ..harness.daemons import Daemon

CORE, NEWS, SUMMARY, BLOBS, REQUESTS = range(5)
PART_BYTES = 1 << 19
RUNS = count(1)


class Closed(Exception):
    """The member has closed the link. The text is its reason, if it gave one."""


def dial(directory: Path, member: Daemon, *, as_leaf: bool) -> ssl.SSLSocket:
    """Connect to this member, whatever addresses the stolen directory lists."""
    (enrollment,) = (directory / "uplink").glob("*/chain.pem")
    context = Credential(enrollment.parent, ()).context
    context.set_alpn_protocols([LEAF_ALPN if as_leaf else ALPN])
    sock = socket.create_connection(split_address(member.address), DEADLINE_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.sendall(LEAF_PREFIX if as_leaf else b"")
    return context.wrap_socket(sock)


def call_as_remote_client(directory: Path, member: Daemon, method: str, **params: object) -> bytes:
    """Send one request as an ordinary remote client, and return the first bytes of the response."""
    with dial(directory, member, as_leaf=False) as sock:
        sock.sendall(msgspec.msgpack.encode((0, 1, method, params)))
        return sock.recv(1 << 16)


class Thief:
    """One link. `received` has every byte that the member has sent on it."""

    def __init__(self, directory: Path, member: Daemon) -> None:
        self.sock, self.received = dial(directory, member, as_leaf=True), bytearray()
        self.keyspaces: dict[str, int] = {}
        self.now = 0
        """A timestamp from just before the member's last response."""
        self._decoder, self._frames = FrameDecoder(), deque[tuple[FrameKind, bytes]]()
        self._seqs = count(1)
        self.write(frame(FrameKind.HELLO, msgspec.msgpack.encode(Hello(Network.WAN, compresses=False))))

    def __enter__(self) -> Thief:
        return self

    def __exit__(self, *_: object) -> None:
        self.sock.close()

    def open(self) -> Thief:
        opened = self.ask(Open(next(RUNS), [], (0, 0)), "opened").opened
        self.keyspaces = {it.name: it.keyspace for it in opened.ranges}
        return self

    def pull(self, keyspace: int, prefix: bytes, after: Position = messages.START) -> Page:
        return self.ask(Pull(keyspace, prefix, after, is_whole=True), "page").page

    def push(self, *uploads: list[Row]) -> Pushed:
        seq = next(self._seqs)
        return self.ask(Push([Upload(1, seq, it) for it in uploads], 1, seq, is_last=True), "pushed").pushed

    def ask(self, request: object, response: str) -> Update:
        self.send(CORE, messages.encode(request))
        while not getattr(update := messages.decode_update(self.receive(CORE)), response):
            pass
        self.now = (update.time_ms << COUNTER_BITS) - 1
        return update

    def write(self, data: bytes) -> None:
        with suppress(OSError):  # the next read reports why
            self.sock.sendall(data)

    def send(self, channel: int, payload: bytes) -> None:
        for start in range(0, len(payload) or 1, PART_BYTES):
            kind = FrameKind.PART if start + PART_BYTES < len(payload) else FrameKind.ENVELOPE
            self.write(frame(kind, bytes([channel]) + payload[start : start + PART_BYTES]))

    def receive(self, channel: int | None) -> bytes:
        """Return the next payload of a channel. Raises `Closed`."""
        payload = b""
        while True:
            kind, content = self._next_frame()
            if kind is FrameKind.CLOSE:
                raise Closed(msgspec.msgpack.decode(content, type=LinkEnd).reason)
            if kind is not FrameKind.HELLO and content and content[0] == channel:
                payload += content[1:]
                if kind is FrameKind.ENVELOPE:
                    return payload

    def await_close(self) -> str:
        try:
            while True:
                self.receive(None)
        except Closed as closed:
            return str(closed)

    def _next_frame(self) -> tuple[FrameKind, bytes]:
        while not self._frames:
            chunk = b""
            with suppress(ConnectionError, ssl.SSLError):
                chunk = self.sock.recv(1 << 16)
            if not chunk:
                raise Closed
            self.received += chunk
            self._frames.extend(self._decoder.feed(chunk))
        return self._frames.popleft()
