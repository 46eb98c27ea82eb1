"""Tests of the peer listener on a network path that drops large packets (an MTU black hole)."""

import array
import io
import socket
import struct

import pytest
import trio
import trio.testing

from peernode.limits import HANDSHAKE_S
from peernode.log import Log
from peernode.net.listener import TLS_HANDSHAKE, PeerListener, open_listener
from peernode.runtime.fault_injection import (
    CANNOT_FILTER_PACKETS,
    DROP,
    JUMP_IF_AT_LEAST,
    KEEP,
    RETURN,
    SO_ATTACH_FILTER,
    can_filter_packets,
)

from ...waiting import DEADLINE_S

LOAD_LENGTH = 0x80


def lose_large_packets(sock: trio.socket.SocketType) -> None:
    program = [
        (LOAD_LENGTH, 0, 0, 0),
        (JUMP_IF_AT_LEAST, 0, 1, 500),
        (RETURN, 0, 0, DROP),
        (RETURN, 0, 0, KEEP),
    ]
    instructions = array.array("B", b"".join(struct.pack("HBBI", *it) for it in program))
    at, _ = instructions.buffer_info()
    sock.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", len(program), at))


@pytest.mark.skipif(not can_filter_packets(), reason=CANNOT_FILTER_PACKETS)
@pytest.mark.trio
async def test_handshake_timeout_resets_the_connection(mock_clock: trio.testing.MockClock) -> None:
    """A dialer that cannot receive the large certificate packet gets a reset when the handshake times out.

    Otherwise it would assume that the peer is paused, and would not redial after the path is repaired.
    """

    async def greet(sock: trio.socket.SocketType) -> None:
        await sock.recv(1)
        await sock.send(bytes(1400))
        mock_clock.jump(HANDSHAKE_S)
        mock_clock.rate = 1
        await trio.sleep_forever()

    listener = PeerListener(
        {TLS_HANDSHAKE: greet}, lambda *_: None, Log("info", lambda: 0, io.StringIO()), 64
    )
    with await open_listener("127.0.0.1", 0) as port, trio.socket.socket() as dialling:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(listener.serve, port)
            lose_large_packets(dialling)
            await dialling.connect(port.getsockname())
            await dialling.send(TLS_HANDSHAKE)
            with trio.fail_after(DEADLINE_S), pytest.raises(ConnectionResetError):
                await dialling.recv(1)
            nursery.cancel_scope.cancel()
