"""Tests of TLS streams and peer links on real sockets: data arrives intact and in order at slow readers."""

import socket
import struct
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import nullcontext
from pathlib import Path

import pytest
import trio

from peernode.limits import LINK_CONTROL_BYTES_MAX, LINK_QUEUE_BYTES_MAX
from peernode.net.lingering_close import lingering_close
from peernode.net.link import Link, TrafficCounters
from peernode.net.read_loop import ReadLoop
from peernode.net.tls import TlsContexts
from peernode.net.tls_stream import UNSENT_BYTES_MAX, TlsStream
from peernode.protocol.identity.certificates import to_pem
from peernode.protocol.identity.keys import NodeKey
from peernode.protocol.types import CertificateChains, LinkId, NodeId
from peernode.protocol.wire.frames import FrameDecoder, FrameKind, frame

from ...unit.fixtures.messages import ALICE_CHAINS, BOB_CHAINS, key
from ...waiting import DEADLINE_S

Ends = tuple[TlsStream, TlsStream]
DATA = bytes(range(256)) * 12_000
"""A payload that is larger than the kernel's socket buffers."""


def contexts(directory: Path, node: NodeKey, chains: CertificateChains) -> TlsContexts:
    directory.mkdir()
    (directory / "chain").write_bytes(to_pem(chains.chain))
    (directory / "key").write_bytes(node.to_pem())
    return TlsContexts(directory / "chain", directory / "key", to_pem(chains.chain[-1:]).decode())


@pytest.fixture
def ends(tmp_path: Path) -> Ends:
    """Return the dialing and the accepting end of a TLS connection, before the handshake."""
    near, far = (trio.socket.from_stdlib_socket(end) for end in loopback())
    alice = contexts(tmp_path / "alice", key(1), ALICE_CHAINS)
    bob = contexts(tmp_path / "bob", key(2), BOB_CHAINS)
    return TlsStream(near, alice.dial), TlsStream(far, bob.accept, server_side=True)


def loopback() -> tuple[socket.socket, socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        near = socket.create_connection(listener.getsockname())
        return near, listener.accept()[0]


@pytest.fixture
async def secured(ends: Ends) -> AsyncIterator[Ends]:
    """Yield both ends of a TLS connection after the handshake."""
    async with trio.open_nursery() as nursery:
        for end in ends:
            nursery.start_soon(end.do_handshake)
    yield ends
    for end in ends:
        end.socket.close()


@pytest.fixture
async def arrivals() -> AsyncIterator[ReadLoop]:
    served = ReadLoop(nullcontext())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(served.serve)
        yield served
        nursery.cancel_scope.cancel()


@pytest.fixture
def patient_close(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give a closing connection enough time to deliver megabytes on a busy machine."""
    for module in ("link", "lingering_close"):
        monkeypatch.setattr(f"peernode.net.{module}.CLOSE_S", DEADLINE_S)


async def read(stream: TlsStream, until: Callable[[bytes], bool] = lambda _: False) -> bytes:
    """Read until `until` accepts the last 64 bytes or the connection ends, and return all bytes read."""
    received = bytearray()
    with trio.fail_after(DEADLINE_S):
        try:
            while not until(bytes(received[-64:])) and (chunk := await stream.receive_some()):
                received += chunk
        except trio.BrokenResourceError:
            pass
    return bytes(received)


@pytest.mark.trio
@pytest.mark.usefixtures("patient_close")
async def test_cancelled_write_does_not_corrupt_the_final_frame(secured: Ends) -> None:
    """A cancelled write is completed before the final frame, as half a TLS record would corrupt the stream."""
    near, far = secured
    with trio.move_on_after(0.01) as scope:
        await near.send_all(DATA)
    assert scope.cancelled_caught

    async with trio.open_nursery() as nursery:
        nursery.start_soon(lingering_close, near, b"the last words")
        assert await read(far) == DATA + b"the last words"
        far.socket.close()


@pytest.mark.trio
async def test_partial_send_is_completed_in_order(secured: Ends) -> None:
    """Bytes that `send_now` could not send are sent by the next `send_all`, before its own data."""
    near, far = secured
    assert near.send_now(b"before, ")
    assert not near.send_now(DATA)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(near.send_all, b"behind")
        assert await read(far, lambda end: end.endswith(b"behind")) == b"before, " + DATA + b"behind"


@pytest.mark.long
@pytest.mark.trio
async def test_bytes_may_come_one_by_one(ends: Ends) -> None:
    """The TLS handshake and the data transfer work when bytes arrive one at a time."""
    near, far = ends
    inner, outer = loopback()
    direct, far.socket = far.socket, trio.socket.from_stdlib_socket(inner)
    relayed = trio.socket.from_stdlib_socket(outer)

    async def forward(source: trio.socket.SocketType, target: trio.socket.SocketType) -> None:
        while byte := await source.recv(1):
            await target.send(byte)

    with direct, relayed, near.socket, far.socket:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(forward, direct, relayed)
            nursery.start_soon(forward, relayed, direct)
            async with trio.open_nursery() as handshakes:
                for end in ends:
                    handshakes.start_soon(end.do_handshake)
            await near.send_all(DATA[:5000])
            received = b""
            while len(received) < 5000:
                received += await far.receive_some()
            assert received == DATA[:5000]
            nursery.cancel_scope.cancel()


@pytest.mark.trio
async def test_close_notify_closes_only_one_direction(secured: Ends) -> None:
    """TLS close_notify ends the stream in one direction, while the other direction remains usable."""
    near, far = secured
    await near.send_all(b"all")
    with pytest.raises(OSError, match="did not complete"):
        near.tls.unwrap()
    await near.send_all(b"")

    assert await read(far) == b"all"
    await far.send_all(b"I see")
    assert await near.receive_some() == b"I see"


@pytest.mark.trio
async def test_data_before_a_corrupt_record_is_delivered(secured: Ends) -> None:
    """Data that precedes a corrupt TLS record is delivered, because it may be the peer's close reason."""
    near, far = secured
    await near.send_all(b"the reason")
    await near.socket.send(b"\x17\x03\x03\x00\x20" + bytes(32))
    while len(await far.socket.recv(1000, socket.MSG_PEEK)) < 60:
        await trio.lowlevel.checkpoint()

    assert await far.receive_some() == b"the reason"
    with pytest.raises(trio.BrokenResourceError):
        await far.receive_some()


@pytest.mark.trio
async def test_receive_all_delivers_data_before_a_corrupt_record(secured: Ends, arrivals: ReadLoop) -> None:
    """`receive_all` delivers the data before a corrupt TLS record, then fails without awaiting more input."""
    near, far = secured
    received = trio.Event()
    data = b""

    def take(chunk: bytes) -> None:
        nonlocal data
        data += chunk
        received.set()

    async def speak() -> None:
        await near.send_all(b"hello, ")
        await received.wait()
        assert near.tls.write(b"the reason")
        await near.socket.send(near._outgoing.read() + b"\x17\x03\x03\x00\x20" + bytes(32))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(speak)
        with trio.fail_after(DEADLINE_S), pytest.raises(trio.BrokenResourceError):
            await far.receive_all(arrivals, take, lambda: None)
    assert data == b"hello, the reason"


@pytest.mark.trio
async def test_receive_all_reports_eof_on_close_notify(secured: Ends, arrivals: ReadLoop) -> None:
    """`receive_all` reports EOF on close_notify, even if it arrives with data and TCP stays open."""
    near, far = secured
    received = trio.Event()
    data: list[bytes] = []

    def take(chunk: bytes) -> None:
        data.append(chunk)
        received.set()
        if not chunk:
            raise ValueError("all")

    async def speak() -> None:
        await near.send_all(b"hello")
        await received.wait()
        near.tls.write(b"goodbye")
        with pytest.raises(OSError, match="did not complete"):
            near.tls.unwrap()
        await near.send_all(b"")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(speak)
        with trio.fail_after(DEADLINE_S), pytest.raises(ValueError, match="all"):
            await far.receive_all(arrivals, take, lambda: None)
    assert data == [b"hello", b"goodbye", b""]


@pytest.mark.trio
async def test_reset_during_handshake_is_kept_as_the_cause(ends: Ends) -> None:
    """A reset during the handshake is the error's cause, so a dialer can distinguish it from a non-member."""
    near, far = ends
    far.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    far.socket.close()
    with near.socket, pytest.raises(trio.BrokenResourceError) as broken:
        await near.do_handshake()
    assert isinstance(broken.value.__cause__, ConnectionResetError)


@pytest.mark.trio
async def test_unsent_bytes_in_the_kernel_are_limited(ends: Ends) -> None:
    """A TLS stream sets TCP_NOTSENT_LOWAT, which limits the unsent data in the kernel."""
    with ends[0].socket as near, ends[1].socket:
        assert near.getsockopt(socket.IPPROTO_TCP, 25) == UNSENT_BYTES_MAX


@pytest.mark.trio
async def test_slow_peer_loses_only_bulk_messages(secured: Ends, arrivals: ReadLoop) -> None:
    """The send queue to a slow peer is bounded by dropping bulk messages.

    Control messages overtake bulk messages, and each class keeps its own order.
    """
    near, far = secured
    link = Link(LinkId(1), NodeId(bytes(32)), near, FrameDecoder(), [], TrafficCounters(), arrivals)
    size = 10_000
    count = 3 * LINK_QUEUE_BYTES_MAX // size

    def say(kind: bytes, number: int) -> None:
        payload = kind + number.to_bytes(4, "big") + bytes(size if kind == b"b" else 0)
        assert link.send(frame(FrameKind.ENVELOPE, payload), bulk=kind == b"b")
        link.flush()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(link.run, lambda *_: None, lambda *_: None)
        for number in range(count):
            say(b"b", number)
            say(b"c", number)
            await trio.lowlevel.checkpoint()
        assert link.outbox.shed * size > LINK_QUEUE_BYTES_MAX
        say(b"c", count)

        framer, received = FrameDecoder(), []
        with trio.fail_after(DEADLINE_S):
            while sum(data[:1] == b"b" for data in received) < count - link.outbox.shed:
                received += [payload[:5] for _, payload in framer.feed(await far.receive_some())]
        far.socket.close()

    bulk = [data for data in received if data[:1] == b"b"]
    control = [int.from_bytes(data[1:], "big") for data in received if data[:1] == b"c"]
    assert bulk == sorted(bulk)
    assert control == list(range(count + 1))
    assert received.index(b"c" + count.to_bytes(4, "big")) < received.index(bulk[-1])


@pytest.mark.trio
@pytest.mark.usefixtures("patient_close")
async def test_stuck_peer_still_receives_the_close_reason(secured: Ends, arrivals: ReadLoop) -> None:
    """Control messages are never dropped: if too many are queued, the link is closed.

    A peer that resumes reading still receives the close reason.
    """
    near, far = secured
    link = Link(LinkId(1), NodeId(bytes(32)), near, FrameDecoder(), [], TrafficCounters(), arrivals)
    message = frame(FrameKind.ENVELOPE, bytes(10_000))
    sent = 0
    async with trio.open_nursery() as nursery:
        nursery.start_soon(link.run, lambda *_: None, lambda *_: None)
        while link.send(message, bulk=False):
            link.flush()
            sent += len(message)
            await trio.lowlevel.checkpoint()
        assert LINK_CONTROL_BYTES_MAX < sent < 10 * LINK_CONTROL_BYTES_MAX

        link.close(frame(FrameKind.CLOSE, b"stuck"))
        frames = FrameDecoder().feed(await read(far))
        far.socket.close()
    assert frames[-1] == (FrameKind.CLOSE, b"stuck")
    assert {payload for _, payload in frames[:-1]} == {bytes(10_000)}


def test_unsent_limit_is_set_without_the_python_constant() -> None:
    """TCP_NOTSENT_LOWAT is set even if Python lacks the constant, as conda's builds do.

    Without the option, heartbeats would queue behind all bulk data.
    """
    program = """if True:
        import socket, ssl, trio
        vars(socket).pop("TCP_NOTSENT_LOWAT", None)
        vars(trio.socket).pop("TCP_NOTSENT_LOWAT", None)
        from peernode.net.tls_stream import TlsStream
        sock = trio.socket.from_stdlib_socket(socket.socket())
        TlsStream(sock, ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), server_side=True)
        print(sock.getsockopt(socket.IPPROTO_TCP, 25))
    """
    assert subprocess.check_output([sys.executable, "-P", "-c", program]) == b"16384\n"
