"""Tests of how dial outcomes are classified on real sockets. Failure detection depends on them."""

import socket
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
import trio

from peernode.net.address import DialError, connect
from peernode.protocol.core.effects import DialOutcome
from peernode.protocol.errors import CloseReason, ProtocolViolation
from peernode.runtime.outbound import outcome_of

from ...waiting import DEADLINE_S
from .fixed_resolver import FixedResolver

SHORT_S = 0.3
"""The timeout of a dial that is expected to time out."""

LONG_S = 3600.0
"""The timeout of any other dial. A dial that waited for it would fail the test."""


async def failed_dial_outcome(address: str, timeout_s: float = LONG_S) -> DialOutcome:
    """Dial `address`, assert that the dial fails, and return its outcome."""
    with pytest.raises(DialError) as failed:
        await connect(address, timeout_s)
    return failed.value.outcome


@contextmanager
def full_listener() -> Iterator[int]:
    """Yield a port whose backlog is full. The kernel drops further SYNs, which simulates a lost host."""
    with socket.socket() as listener, socket.socket() as first, socket.socket() as second:
        listener.bind(("127.0.0.1", 0))
        listener.listen(0)
        port: int = listener.getsockname()[1]
        for waiting in (first, second):
            waiting.setblocking(False)
            waiting.connect_ex(("127.0.0.1", port))
        yield port


def closed_port() -> int:
    with socket.socket() as once:
        once.bind(("127.0.0.1", 0))
        port: int = once.getsockname()[1]
    return port


@pytest.mark.trio
async def test_a_closed_port_is_refused() -> None:
    """Dialing a port on which no process listens has the outcome `REFUSED`."""
    assert await failed_dial_outcome(f"127.0.0.1:{closed_port()}") is DialOutcome.REFUSED


@pytest.mark.trio
async def test_connect_timeout_is_unreachable() -> None:
    """A dial whose SYN gets no response before the timeout has the outcome `UNREACHABLE`."""
    with full_listener() as port, trio.fail_after(DEADLINE_S):
        assert await failed_dial_outcome(f"127.0.0.1:{port}", SHORT_S) is DialOutcome.UNREACHABLE


@pytest.mark.trio
async def test_a_name_is_refused_only_when_all_its_addresses_refuse() -> None:
    """A dial to a host name is `REFUSED` only if all its routable addresses refuse the connection.

    The member may be listening on an address that timed out.
    """
    port = closed_port()
    with full_listener() as full:
        trio.socket.set_custom_hostname_resolver(FixedResolver(("127.0.0.1", port), ("127.0.0.1", full)))
        assert await failed_dial_outcome("name.invalid:1", SHORT_S) is DialOutcome.UNREACHABLE

    trio.socket.set_custom_hostname_resolver(FixedResolver(("127.0.0.1", port), ("255.255.255.255", port)))
    assert await failed_dial_outcome("name.invalid:1") is DialOutcome.REFUSED

    trio.socket.set_custom_hostname_resolver(FixedResolver(("127.0.0.1", port), ("127.0.0.1", closed_port())))
    assert await failed_dial_outcome("name.invalid:1") is DialOutcome.REFUSED


@pytest.mark.trio
async def test_blackholed_address_does_not_delay_the_others() -> None:
    """All addresses of a host name are dialed concurrently, and the first connection wins."""
    with full_listener() as lost, socket.socket() as listener, trio.fail_after(DEADLINE_S):
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        trio.socket.set_custom_hostname_resolver(FixedResolver(("127.0.0.1", lost), listener.getsockname()))
        with await connect("name.invalid:1", LONG_S) as sock:
            assert sock.getpeername() == listener.getsockname()


@pytest.mark.trio
async def test_remote_address_is_preferred_to_a_local_one() -> None:
    """If a name resolves to this machine and another, the dial prefers the other. It may name all members."""
    with socket.socket() as own, socket.socket() as other, trio.fail_after(DEADLINE_S):
        own.bind(("127.0.0.1", 0))
        other.bind(("127.0.0.2", 0))  # connections there come from 127.0.0.1, as if it were another machine
        own.listen()
        other.listen()
        trio.socket.set_custom_hostname_resolver(FixedResolver(own.getsockname(), other.getsockname()))
        with await connect("name.invalid:1", LONG_S) as sock:
            assert sock.getpeername() == other.getsockname()


@pytest.mark.parametrize(
    ("fault", "outcome"),
    [
        (CloseReason.SELF, DialOutcome.SELF),
        (CloseReason.WRONG_PEER, DialOutcome.UNEXPECTED_PEER),
        (CloseReason.NOT_A_MEMBER, DialOutcome.FAULT),
        (CloseReason.UNSUPPORTED_VERSION, DialOutcome.FAULT),
    ],
)
def test_handshake_failure_maps_to_a_dial_outcome(fault: CloseReason, outcome: DialOutcome) -> None:
    """Reaching the wrong node is distinguished from a rejection, which may come from the intended peer."""
    assert outcome_of(ProtocolViolation(fault, "for a test")) is outcome
