"""A peer that violates the protocol, using the real keys of a stopped node over a blocking TLS socket."""

import socket
import ssl
import time
from collections.abc import Callable
from pathlib import Path
from random import Random

import msgspec

from peernode.daemon.serve import root_pem
from peernode.net.tls import TlsContexts
from peernode.protocol.identity.certificates import certificate_identity
from peernode.protocol.identity.keys import Ed25519Keys
from peernode.protocol.membership.record import MemberRecord
from peernode.protocol.types import NodeId, Payload
from peernode.protocol.versions import PROTOCOL_MAX, PROTOCOL_MIN
from peernode.protocol.wire.envelope import DOMAIN, Envelope, EnvelopeHeader
from peernode.protocol.wire.frames import FrameDecoder, FrameKind, frame
from peernode.protocol.wire.hello import HELLO_DOMAIN, Close, Handshake, Hello, SignedBody, read_close
from peernode.protocol.wiring import build_registry
from peernode.runtime.data_dir import DataDir

from ...waiting import DEADLINE_S

encode = msgspec.msgpack.encode


class HostilePeer:
    """A misbehaving peer that dials one daemon. `directory` is the data directory of a stopped member."""

    def __init__(self, directory: Path, address: str, timeout_s: float = DEADLINE_S) -> None:
        opened = DataDir(directory)
        self.keys = Ed25519Keys(opened.node_key(b""), opened.chains())
        self.context = TlsContexts(opened.chain_file, opened.key_file, root_pem(opened)).dial
        opened.close()
        self._address, self._timeout_s = address, timeout_s
        self._registry = build_registry()
        self._framer = FrameDecoder()
        self._frames: list[tuple[FrameKind, bytes]] = []
        self.run = time.time_ns() // 1_000_000
        self.seq = 0
        self.sock: socket.socket | None = None

    def __enter__(self) -> HostilePeer:
        return self

    def __exit__(self, *_: object) -> None:
        if self.sock is not None:
            self.sock.close()

    # Connecting

    def connect(self) -> NodeId:
        """Establish the TCP and TLS connection, and return the daemon's node id."""
        plain = dial(self._address, self._timeout_s)
        self.sock = secured = self.context.wrap_socket(plain)
        certificate = secured.getpeercert(binary_form=True)
        assert certificate is not None
        return certificate_identity(certificate, self.keys.cluster_id)

    def hello(self, **changes: object) -> Hello:
        """Return a valid HELLO message with the fields in `changes` replaced."""
        nonce = Random(self.run).randbytes(16)
        cluster, node = self.keys.cluster_id, self.keys.node_id
        honest = Hello(PROTOCOL_MIN, PROTOCOL_MAX, cluster, node, self.run, self.run - 1, self.run, nonce)
        return msgspec.structs.replace(honest, **changes)

    def send_hello(self, hello: Hello, sign: Callable[[bytes], bytes] | None = None) -> None:
        body = encode(hello)
        self.send(
            frame(FrameKind.HELLO, encode(SignedBody(body, (sign or self.keys.sign)(HELLO_DOMAIN + body))))
        )

    def handshake(self) -> None:
        """Connect and complete the link handshake like a correct member."""
        handshake = Handshake(self.keys, self._registry, self.hello(), self.connect(), dialled=True)
        self.send(handshake.hello())
        established = None
        while established is None:
            answer, established = handshake.receive(*self.receive())
            self.send(answer)

    # Sending

    def send(self, raw: bytes) -> None:
        assert self.sock is not None
        self.sock.sendall(raw)

    def record(self, address: str, **changes: object) -> MemberRecord:
        """Return a valid member record with the fields in `changes` replaced."""
        credential = list(self.keys.credential)
        honest = MemberRecord(
            "mallory", address, "0", 1, 1, self.run, False, [], credential, [], bytes(16), True
        )
        return msgspec.structs.replace(honest, **changes)

    def signed_frame(
        self, message: Payload, sign: Callable[[bytes], bytes] | None = None, **changes: object
    ) -> bytes:
        """Return `message` as the link's next signed frame, with the header fields in `changes` replaced."""
        self.seq += 1
        honest = EnvelopeHeader(
            v=1,
            cluster_id=self.keys.cluster_id,
            type=self._registry.route_of(message).number,
            author=self.keys.node_id,
            run=self.run,
            seq=self.seq,
            hlc=0,
            policy_epoch=0,
            payload=msgspec.Raw(encode(message)),
        )
        body = encode(msgspec.structs.replace(honest, **changes))
        return frame(FrameKind.ENVELOPE, encode(Envelope(body, (sign or self.keys.sign)(DOMAIN + body))))

    # Receiving

    def receive(self) -> tuple[FrameKind, bytes]:
        """Return the next frame. Raise `ConnectionError` if the daemon has closed the connection."""
        assert self.sock is not None
        while not self._frames:
            chunk = self.sock.recv(65536)
            if not chunk:
                raise ConnectionError("the daemon hung up")
            self._frames = self._framer.feed(chunk)
        return self._frames.pop(0)

    def receive_close(self) -> Close:
        """Return the daemon's CLOSE message, discarding all earlier frames."""
        while True:
            kind, payload = self.receive()
            if kind is FrameKind.CLOSE:
                return read_close(payload)

    def await_disconnect(self) -> bool:
        """Discard input until the daemon closes the connection, and then return True."""
        assert self.sock is not None
        try:
            while self.sock.recv(65536):
                pass
        except ConnectionError, ssl.SSLError:
            pass
        return True


def dial(address: str, timeout_s: float = DEADLINE_S) -> socket.socket:
    host, _, port = address.rpartition(":")
    return socket.create_connection((host, int(port)), timeout=timeout_s)
