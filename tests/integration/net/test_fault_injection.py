"""Tests of network fault injection on real sockets: cuts, packet loss, delay, and the fault file."""

import contextlib
import json
import select
import socket
import struct
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio
import trio.testing

from peernode.runtime import fault_injection
from peernode.runtime.fault_injection import (
    CANNOT_FILTER_PACKETS,
    DelayedReceiver,
    FaultInjectionError,
    FaultInjector,
    can_filter_packets,
    set_packet_loss,
)

from ...waiting import DEADLINE_S, wait_until

PEER, OTHER = "127.0.0.1:7001", "127.0.0.1:7002"
UNACKED_OFFSET = 24
"""The byte offset of `tcpi_unacked` in the kernel's `struct tcp_info`."""


@pytest.fixture
def listener() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as made:
        yield made


@pytest.fixture
def pair(listener: socket.socket) -> Iterator[tuple[socket.socket, socket.socket]]:
    """Both ends of a TCP connection."""
    with socket.create_connection(listener.getsockname()) as one, listener.accept()[0] as other:
        one.settimeout(DEADLINE_S)
        other.settimeout(DEADLINE_S)
        yield one, other


def unacked(sock: socket.socket) -> int:
    """Return the number of sent TCP segments that the peer's kernel has not acknowledged."""
    found: tuple[int] = struct.unpack_from(
        "I", sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 104), UNACKED_OFFSET
    )
    return found[0]


def test_a_cut_stops_the_acknowledgements_too(pair: tuple[socket.socket, socket.socket]) -> None:
    """Data sent across a network cut is neither delivered nor acknowledged, and arrives after healing."""
    one, other = pair
    one.sendall(b"before ")
    assert other.recv(100) == b"before "
    wait_until(lambda: unacked(one) == 0, what="the acknowledgement of a link that is not cut")

    set_packet_loss(other, 100)
    one.sendall(b"during")
    assert select.select([other], [], [], 0.5) == ([], [], [])
    assert unacked(one) == 1

    set_packet_loss(other, 0)
    assert other.recv(100) == b"during"
    wait_until(lambda: unacked(one) == 0, what="the acknowledgement")


@pytest.mark.parametrize(("bound", "host"), [("::ffff:127.0.0.1", "127.0.0.1"), ("::1", "::1")])
def test_cut_covers_both_versions_of_ip(bound: str, host: str) -> None:
    """An IPv6 socket drops the packets of either version of IP."""
    with socket.create_server((bound, 0), family=socket.AF_INET6, dualstack_ipv6=True) as server:
        address = (host, server.getsockname()[1])
        set_packet_loss(server, 100)
        with pytest.raises(TimeoutError):
            socket.create_connection(address, 0.05)
        set_packet_loss(server, 0)
        socket.create_connection(address, DEADLINE_S).close()


def test_cut_delays_the_peers_close(pair: tuple[socket.socket, socket.socket]) -> None:
    """A socket that drops all incoming packets sees the peer's close only after the fault is healed."""
    one, other = pair
    set_packet_loss(other, 100)
    one.close()
    assert select.select([other], [], [], 0.3) == ([], [], [])

    set_packet_loss(other, 0)
    assert other.recv(100) == b""


def test_dial_across_a_cut_times_out(listener: socket.socket) -> None:
    """A socket that drops all incoming packets times out when connecting, whether the port is open or closed."""
    with socket.create_server(("127.0.0.1", 0)) as closed:
        refusing = closed.getsockname()
    assert (dial(listener.getsockname(), 5), dial(refusing, 5)) == ("connected", "refused")

    assert (dial(listener.getsockname(), 0.3, drops_all=True), dial(refusing, 0.3, drops_all=True)) == (
        "no answer",
        "no answer",
    )


def dial(address: tuple[str, int], timeout_s: float, *, drops_all: bool = False) -> str:
    with socket.socket() as sock:
        if drops_all:
            set_packet_loss(sock, 100)
        sock.settimeout(timeout_s)
        try:
            sock.connect(address)
        except ConnectionRefusedError:
            return "refused"
        except TimeoutError:
            return "no answer"
        return "connected"


@pytest.mark.skipif(not can_filter_packets(), reason=CANNOT_FILTER_PACKETS)
def test_packet_loss_matches_the_configured_rate() -> None:
    """With 30 % injected loss, the kernel drops about that share of the packets at random."""
    with socket.socket(type=socket.SOCK_DGRAM) as receiver, socket.socket(type=socket.SOCK_DGRAM) as sender:
        receiver.bind(("127.0.0.1", 0))
        receiver.setblocking(False)
        set_packet_loss(receiver, 30)
        received = 0
        for _ in range(2000):
            sender.sendto(b"x", receiver.getsockname())
            with contextlib.suppress(BlockingIOError):
                received += len(receiver.recv(1))
    assert 1250 < received < 1550  # the mean of 1400, plus or minus seven standard deviations


@pytest.mark.trio
async def test_injected_delay_keeps_order_and_does_not_accumulate(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """Each chunk, and the end of the stream, is delayed from its own arrival, so delays do not add up."""
    one, other = trio.socket.socketpair()
    late, began_s = DelayedReceiver(other.recv, lambda: 0.5), trio.current_time()

    async def speak() -> None:
        for chunk in (b"a", b"b", b"c"):
            await one.send(chunk)
            await trio.sleep(0.2)
        one.close()

    received: list[tuple[bytes, float]] = []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(speak)
        while not received or received[-1][0]:
            chunk = await late.recv(10)
            received.append((chunk, round(trio.current_time() - began_s, 3)))
    other.close()
    assert received == [(b"a", 0.5), (b"b", 0.7), (b"c", 0.9), (b"", 1.1)]


@pytest.fixture
def holding(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FaultInjector:
    """An injector that is deaf to PEER, on a system that rejects IP_MINTTL."""
    monkeypatch.setitem(fault_injection.MINIMUM_TTL, socket.AF_INET, [(socket.IPPROTO_IP, 9999)])
    write(tmp_path / "faults.json", PEER)
    return FaultInjector(tmp_path / "faults.json")


@pytest.mark.trio
async def test_held_dial_connects_when_the_fault_is_removed(
    tmp_path: Path, holding: FaultInjector, listener: socket.socket
) -> None:
    """A system that cannot drop packets makes no connection across a cut, so the peer looks unreachable."""
    with trio.socket.socket() as sock:
        holding.watch(sock, lambda: PEER)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(sock.connect, listener.getsockname())
            await trio.testing.wait_all_tasks_blocked()
            assert select.select([listener], [], [], 0)[0] == []
            write(tmp_path / "faults.json")
            holding.reload()
        assert sock.getpeername() == listener.getsockname()


@pytest.mark.trio
async def test_held_data_arrives_in_order_when_the_fault_is_removed(
    tmp_path: Path, holding: FaultInjector, autojump_clock: trio.testing.MockClock
) -> None:
    """A system that cannot drop packets passes no data across a cut. Healing releases it and its end."""
    one, other = trio.socket.socketpair()
    with one, other:
        holding.watch(other, lambda: PEER)
        for chunk in (b"a", b"b"):
            await one.send(chunk)
            with trio.move_on_after(10) as waited:
                await other.recv(10)
            assert waited.cancelled_caught
        one.close()
        write(tmp_path / "faults.json")
        holding.reload()
        assert [await other.recv(10) for _ in range(3)] == [b"a", b"b", b""]


class ProbeSocket:
    """A listening socket that can check whether fault injection drops its incoming packets."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        self.sock = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.address: str | None = None

    @property
    def can_receive(self) -> bool:
        return dial(self.sock.getsockname(), 0.05) == "connected"


@pytest.fixture
def ears() -> Iterator[list[ProbeSocket]]:
    with contextlib.ExitStack() as stack:
        yield [ProbeSocket(stack) for _ in range(2)]


def write(file: Path, *deaf_to: str) -> None:
    file.write_text(json.dumps({"deaf_to": deaf_to}))


def test_fault_file_applies_at_start_and_on_reload(tmp_path: Path, ears: list[ProbeSocket]) -> None:
    """Only sockets to the peers in the fault file drop packets, whether opened before or after it is loaded."""
    file = tmp_path / "faults.json"
    write(file, PEER)
    point = FaultInjector(file)
    point.watch(ears[0].sock, lambda: PEER)
    point.watch(ears[1].sock, lambda: OTHER)
    assert [receiver.can_receive for receiver in ears] == [False, True]

    write(file, OTHER)
    point.reload()
    assert [receiver.can_receive for receiver in ears] == [True, False]

    file.unlink()
    point.reload()
    assert [receiver.can_receive for receiver in ears] == [True, True]


def test_cut_applies_once_the_peer_address_is_known(tmp_path: Path, ears: list[ProbeSocket]) -> None:
    """A link that was opened before its peer's address was known is cut once the address is learned."""
    file = tmp_path / "faults.json"
    write(file, PEER)
    point = FaultInjector(file)
    late = ears[0]
    point.watch(late.sock, lambda: late.address)
    assert late.can_receive

    late.address = PEER
    point.refresh()
    assert not late.can_receive


def test_healing_skips_closed_sockets(tmp_path: Path, ears: list[ProbeSocket]) -> None:
    """Healing a network cut skips sockets that were closed in the meantime, and restores the others."""
    file = tmp_path / "faults.json"
    write(file, PEER)
    point = FaultInjector(file)
    for receiver in ears:
        point.watch(receiver.sock, lambda: PEER)
    assert [receiver.can_receive for receiver in ears] == [False, False]
    ears[0].sock.close()

    write(file)
    point.reload()
    assert ears[1].can_receive


@pytest.mark.parametrize(
    "content",
    [
        '{"loses": {"127.0.0.1:7001": 101}}',
        '{"late_ms": {"127.0.0.1:7001": -1}}',
        "",
        "[]",
        '{"deaf": []}',
        '{"deaf_to": "127.0.0.1:7001"}',
        '{"deaf_to": [7001]}',
        '{"blocks_s": -1}',
    ],
)
def test_invalid_fault_file_changes_nothing(tmp_path: Path, ears: list[ProbeSocket], content: str) -> None:
    """An invalid fault file is rejected by name at startup and on reload. Existing faults stay in effect."""
    file = tmp_path / "faults.json"
    write(file, PEER)
    point = FaultInjector(file)
    point.watch(ears[0].sock, lambda: PEER)
    file.write_text(content)

    with pytest.raises(FaultInjectionError, match=r"faults\.json"):
        point.reload()
    with pytest.raises(FaultInjectionError, match=r"faults\.json"):
        FaultInjector(file)
    assert (point.config.deaf_to, ears[0].can_receive) == (frozenset((PEER,)), False)
