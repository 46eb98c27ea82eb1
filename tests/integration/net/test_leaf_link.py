"""Tests of the leaf link's frames, bounds and pings, over real TLS on a socket pair."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import pairwise
from pathlib import Path

import pytest
import trio
import trio.testing

from peernode.features.leaves.link import Hello, LeafLink
from peernode.net.tls import TlsContexts
from peernode.net.tls_stream import TlsStream
from peernode.protocol.features.leaves.link import PAYLOAD_BYTES_MAX, LeafCloseReason
from peernode.protocol.identity.certificates import issue_first_chains, to_pem
from peernode.protocol.identity.keys import NodeKey
from peernode.protocol.network_profile import Network
from peernode.protocol.types import LinkId
from peernode.protocol.wire.frames import FrameKind, frame

METERED = Hello(Network.METERED, compresses=True)


class End:
    """A link that records the payloads that it receives, and the size and time of each write."""

    def __init__(self, stream: TlsStream, key: NodeKey, nursery: trio.Nursery) -> None:
        self.link = LeafLink(stream, LinkId(1), key.node_id, nursery)
        self.payloads, self.received = trio.open_memory_channel[tuple[int, bytes]](10)
        self.has_ended = trio.Event()
        self.writes: list[tuple[float, int]] = []
        write = stream.send_now
        stream.send_now = lambda data: self.writes.append((trio.current_time(), len(data))) or write(data)

    async def serve(self, hello: Hello, task_status: trio.TaskStatus[None]) -> None:
        task_status.started()
        await self.link.stream.do_handshake()
        await self.link.greet(hello)
        await self.payloads.send((-1, b""))
        await self.link.run(lambda _, channel, payload: self.payloads.send((channel, payload)))
        self.has_ended.set()


@asynccontextmanager
async def linked(directory: Path, hello: Hello = METERED) -> AsyncIterator[tuple[End, End]]:
    key = NodeKey.from_seed(bytes(32))
    chain = issue_first_chains(NodeKey.from_seed(b"c" * 32).private, key.node_id).chain
    (directory / "chain").write_bytes(to_pem(chain))
    (directory / "key").write_bytes(key.to_pem())
    contexts = TlsContexts(directory / "chain", directory / "key", to_pem(chain[-1:]).decode())
    one, two = trio.socket.socketpair()
    with one, two:
        async with trio.open_nursery() as nursery:
            leaf = End(TlsStream(one, contexts.dial), key, nursery)
            member = End(TlsStream(two, contexts.accept, server_side=True), key, nursery)
            await nursery.start(leaf.serve, hello)
            await nursery.start(member.serve, Hello(Network.LAN, compresses=True))
            for end in (leaf, member):
                await end.received.receive()
            yield leaf, member
            nursery.cancel_scope.cancel()


@pytest.mark.trio
async def test_a_small_payload_overtakes_a_large_one_of_another_channel(tmp_path: Path) -> None:
    """Within a channel, the order is kept."""
    async with linked(tmp_path) as (leaf, member):
        large = os.urandom(1 << 20)
        for channel, payload in ((2, large), (2, b""), (0, b"small")):
            leaf.link.send(channel, payload)
        assert [await member.received.receive() for _ in range(3)] == [(0, b"small"), (2, large), (2, b"")]


@pytest.mark.parametrize(
    ("hello", "is_compressed"),
    [(METERED, True), (Hello(Network.METERED, False), False), (Hello(Network.LAN, True), False)],
)
@pytest.mark.trio
async def test_compression_follows_the_options(tmp_path: Path, hello: Hello, is_compressed: bool) -> None:
    """The leaf's options also decide about what the member sends."""
    async with linked(tmp_path, hello) as (leaf, member):
        member.link.send(0, b"price" * 1000)
        assert await leaf.received.receive() == (0, b"price" * 1000)
        assert (member.writes[0][1] < 100) == is_compressed


@pytest.mark.parametrize(
    "sent",
    [
        frame(FrameKind.JOIN, b""),
        frame(FrameKind.CLOSE, b"\xc1"),
        frame(FrameKind.COMPRESSED, b"\xff" * 9),
        frame(FrameKind.PART, bytes(1 << 20)) * (PAYLOAD_BYTES_MAX >> 20) + frame(FrameKind.PART, bytes(99)),
    ],
    ids=["kind", "close", "compressed", "size"],
)
@pytest.mark.trio
async def test_invalid_input_ends_the_link(tmp_path: Path, sent: bytes) -> None:
    """Nothing is raised."""
    async with linked(tmp_path) as (leaf, member):
        await leaf.link.stream.send_all(sent)
        await member.has_ended.wait()
        assert member.link.end.reason is LeafCloseReason.PROTOCOL


def test_idle_metered_ends_ping_in_turns(tmp_path: Path) -> None:
    """The link is never idle for a minute, and a day's pings and their ACKs take under 0.4 MB even with IPv6."""
    clock = trio.testing.MockClock()

    async def idle_for_20_minutes() -> list[tuple[float, int]]:
        async with linked(tmp_path) as (leaf, member):
            for _ in range(1200):
                clock.jump(1)
                leaf.link.keep_alive(trio.current_time())
                member.link.keep_alive(trio.current_time(), 1)
                await trio.testing.wait_all_tasks_blocked()
            assert (leaf.link.end, member.link.end) == (None, None)
        return sorted(leaf.writes + member.writes)

    pings = trio.run(idle_for_20_minutes, clock=clock)
    assert max(later - earlier for (earlier, _), (later, _) in pairwise([(0, 0), *pings, (1200, 0)])) < 60
    packet_bytes, record_bytes = 72, 22
    assert sum(size + record_bytes + 2 * packet_bytes for _, size in pings) * 72 < 400_000
