"""A slow name server delays a dial, but does not make it fail."""

import socket

import pytest
import trio
from trio.testing import MockClock

from peernode.limits import LOOKUPS_MAX
from peernode.net import address, resolver
from peernode.net.address import LookupUnanswered, connect
from peernode.protocol.core.effects import DialOutcome
from peernode.protocol.inputs import DialFailed

from ...unit.fixtures.node import Peer, Rig


class SlowNetwork:
    """A name server that answers after `delay_s`, and a host that listens at `listening`."""

    def __init__(self) -> None:
        self.delay_s, self.answer, self.listening = 5.0, "old", "old"
        self.lookups = 0
        self.confirms_absence = False

    async def look_up(self, host: str, port: int) -> list[resolver.Target]:
        self.lookups += 1
        await trio.sleep(self.delay_s)
        if not self.answer:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, (self.answer, port))]

    async def is_denied(self, name: str) -> bool:
        return self.confirms_absence

    async def connect(self, targets: list[resolver.Target], on_socket: object) -> object:
        if (host := targets[0][1][0]) != self.listening:
            raise address.DialError(DialOutcome.REFUSED, "connection refused")
        return host


@pytest.fixture
def network(monkeypatch: pytest.MonkeyPatch) -> SlowNetwork:
    slow = SlowNetwork()
    monkeypatch.setattr(resolver, "_getaddrinfo", slow.look_up)
    monkeypatch.setattr(resolver, "is_denied", slow.is_denied)
    monkeypatch.setattr(address, "_connect_first", slow.connect)
    return slow


def test_only_the_first_dial_waits(network: SlowNetwork) -> None:
    """The wait counts toward no timeout. Later dials use the last answer, or the new one if that fails."""

    async def main() -> None:
        with trio.fail_after(1.0) as scope:
            await connect("hub:1", 0.5, extends=scope)
        with trio.fail_after(0.5):
            await connect("hub:1", 0.5)
        network.answer = network.listening = "new"
        await connect("hub:1", 0.5)

    trio.run(main, clock=MockClock(autojump_threshold=0))


def test_only_a_name_server_takes_a_peers_address_away(network: SlowNetwork) -> None:
    """With `files dns myhostname`, the C library calls a name unknown during an outage. The peer is still dialed."""
    network.delay_s = 0.0

    async def main() -> None:
        await connect("hub:1")
        network.answer = ""
        assert [await connect("hub:1") for _ in range(2)] == ["old", "old"]
        network.confirms_absence = True
        with pytest.raises(address.DialError, match="cannot resolve hub: Name or service not known"):
            await connect("hub:1")

    trio.run(main, clock=MockClock(autojump_threshold=0))


def test_lookups_in_flight_are_bounded(network: SlowNetwork) -> None:
    """Dials to one name share a lookup, and few names are looked up at a time."""
    network.delay_s = 1000.0

    async def dial(name: str) -> None:
        with pytest.raises(LookupUnanswered):
            await connect(name)

    async def main(names: list[str]) -> None:
        async with trio.open_nursery() as nursery:
            for name in names:
                nursery.start_soon(dial, name)

    for names, lookups in ((["hub:1"] * 100, 1), ([f"hub{it}:1" for it in range(100)], LOOKUPS_MAX)):
        network.lookups = 0
        trio.run(main, names, clock=MockClock(autojump_threshold=0))
        assert network.lookups == lookups


@pytest.mark.parametrize("is_unresolved", [False, True])
def test_unanswered_lookup_is_no_evidence(is_unresolved: bool) -> None:
    """A dial that never reached the network says nothing about the member."""
    rig = Rig().start()
    rig.join(peer := Peer("b"))
    rig.drop_link(peer)
    rig.wait(1.0)
    outcome = DialOutcome.UNRESOLVED if is_unresolved else DialOutcome.UNREACHABLE
    rig.handle(DialFailed(peer.address, peer.node_id, outcome, "test"))
    suspicion = rig.node.components.membership.table.members[peer.node_id].suspicion
    assert suspicion is not None
    assert (suspicion.evidence is None) == is_unresolved
