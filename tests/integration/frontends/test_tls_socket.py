"""TLS records and handshakes of clients, on real sockets and with exact control over how the bytes are split."""

import os
import select
import socket
import ssl
from contextlib import ExitStack, suppress
from io import StringIO

import pytest
import trio

from peernode.frontends.tls_socket import TlsSocket
from peernode.limits import HANDSHAKE_S, RECEIVE_BYTES_MAX, TLS_HANDSHAKE_BYTES_MAX
from peernode.log import Log
from peernode.net.server_certificate import ServerCertificate
from tests.integration.net.certificates import client_context, install


class Pair:
    """A `TlsSocket`, and a client that encrypts in memory."""

    def __init__(self, sockets, certificate, version, now_s):
        self.wire, accepted = sockets
        self.wire.setblocking(False)
        accepted.setblocking(False)
        self.server, self.log = TlsSocket(accepted, certificate, "redis", "client", now_s), certificate.log
        self.incoming, self.outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.client = client_context(version).wrap_bio(
            self.incoming, self.outgoing, server_hostname="localhost"
        )

    def handshake(self):
        for _ in range(3):
            with suppress(ssl.SSLWantReadError):
                self.client.do_handshake()
            for byte in self.outgoing.read():
                self.wire.send(bytes([byte]))
                self.server.continue_handshake()
            self.deliver()
        assert not self.server.continue_handshake()
        return self

    def deliver(self):
        with suppress(BlockingIOError):
            while data := self.wire.recv(RECEIVE_BYTES_MAX):
                self.incoming.write(data)

    def read(self):
        self.deliver()
        plaintext = b""
        with suppress(ssl.SSLWantReadError):
            while True:
                plaintext += self.client.read(RECEIVE_BYTES_MAX)
        return plaintext

    @property
    def is_closed(self):
        return self.server.socket.fileno() < 0


@pytest.fixture(params=[ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3], ids=["1.2", "1.3"])
def connect(tmp_path, request):
    certificate = ServerCertificate(*install(tmp_path), Log("info", lambda: 0, StringIO()), lambda: 0)
    with ExitStack() as stack:
        yield lambda now_s=lambda: 0: Pair(
            map(stack.enter_context, socket.socketpair()), certificate, request.param, now_s
        )


def test_a_read_returns_all_complete_records(connect):
    """No plaintext stays behind, and an incomplete record is not mistaken for the end of the input."""
    pair = connect().handshake()
    for part in (b"one", b"two", b"three"):
        pair.client.write(part)
    records = pair.outgoing.read()

    pair.wire.send(records[:-2])
    assert pair.server.recv(RECEIVE_BYTES_MAX) == b"onetwo"
    pair.wire.send(records[-2:-1])
    with pytest.raises(BlockingIOError):
        pair.server.recv(RECEIVE_BYTES_MAX)
    pair.wire.send(records[-1:])
    assert pair.server.recv(RECEIVE_BYTES_MAX) == b"three"


def test_close_notify_ends_only_the_input(connect):
    """A request that arrives together with `close_notify` gets its reply, followed by `close_notify`."""
    pair = connect().handshake()
    pair.client.write(b"request")
    with suppress(ssl.SSLWantReadError):
        pair.client.unwrap()
    pair.wire.send(pair.outgoing.read() + b"ignored")
    poller = select.poll()
    poller.register(pair.server.socket, select.POLLIN)

    assert pair.server.recv(RECEIVE_BYTES_MAX) == b"request"
    assert poller.poll(0)
    assert pair.server.recv(RECEIVE_BYTES_MAX) == b""
    pair.server.send(bytearray(b"reply"))
    pair.server.close()

    pair.deliver()
    assert pair.client.read() == b"reply"
    with pytest.raises(ssl.SSLZeroReturnError):
        pair.client.read()


def test_damaged_record_gets_an_alert(connect):
    """The connection fails, and the client learns why."""
    pair = connect().handshake()
    pair.client.write(b"request")
    pair.wire.send(pair.outgoing.read()[:-8] + bytes(8))

    with pytest.raises(ssl.SSLError):
        pair.server.recv(RECEIVE_BYTES_MAX)
    pair.server.close()

    with pytest.raises(ssl.SSLError, match="BAD_RECORD_MAC"):
        pair.read()


def test_slow_reader_causes_back_pressure(connect):
    """Output stays with the caller while the client does not read, and then arrives exactly once."""
    pair, data = connect().handshake(), os.urandom(1 << 20)
    pair.server.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 10_000)
    unsent, received = bytearray(data), b""
    del unsent[: pair.server.send(unsent)]
    assert unsent
    assert pair.server.send(unsent) == 0

    unsent += b"more"
    while unsent:
        del unsent[: pair.server.send(unsent)]
        received += pair.read()

    assert received == data + b"more"


def test_handshake_size_is_limited(connect):
    """A ClientHello that is too large is not buffered to its end."""
    pair, record_header = connect(), b"\x16\x03\x01\x40\x00"
    record = record_header + b"\x01\x01\xff\xff".ljust(0x4000, b"\0")
    pair.wire.sendall(record * (TLS_HANDSHAKE_BYTES_MAX // 0x4000 + 1))

    with pytest.raises(ConnectionAbortedError, match="larger than"):
        pair.server.continue_handshake()


def test_only_the_delays_of_the_client_count(connect):
    """A ClientHello that a busy daemon reads late does not use up the client's time."""
    now_s = 0
    pair = connect(lambda: now_s)
    with suppress(ssl.SSLWantReadError):
        pair.client.do_handshake()
    pair.wire.send(pair.outgoing.read())

    now_s += 2 * HANDSHAKE_S
    pair.server.check_deadline()
    pair.server.continue_handshake()
    pair.server.check_deadline()

    now_s += HANDSHAKE_S
    with pytest.raises(ConnectionAbortedError):
        pair.server.check_deadline()


@pytest.mark.trio
async def test_handshake_times_out(connect, autojump_clock):
    """A silent client is logged and refused."""
    pair = connect(trio.current_time)

    assert not await pair.server.handshake(trio.Lock())
    assert "did not finish" in pair.log.recent[-1].fields["why"]
