"""Tests of dial scheduling, and that both ends of a node pair keep the same single link in any dial order."""

from random import Random

import pytest

from peernode.protocol.config import Config
from peernode.protocol.core.effects import Dial, DialOutcome, Disconnect
from peernode.protocol.core.turn import Turn
from peernode.protocol.errors import CloseReason
from peernode.protocol.inputs import AddressChanged, DialFailed, Start
from peernode.protocol.lifecycle.known_peers import Join
from peernode.protocol.lifecycle.removal import Revoke
from peernode.protocol.limits import SEEDS_MAX
from peernode.protocol.membership.topology.dial_throttle import DIALS_MAX, GROWTH_QUIET_S
from peernode.protocol.membership.topology.dialer import Dialer
from peernode.protocol.types import CommitNumber, Instant, LinkId, NodeId
from peernode.protocol.versions import PROTOCOL_MAX
from peernode.protocol.wire.hello import EstablishedLink

from ..fixtures.node import Peer, Rig, dialled, effects_of, revocation

LOW, HIGH = NodeId(b"a" * 32), NodeId(b"b" * 32)
BY_LOW, BY_HIGH = LinkId(1), LinkId(2)
ORDERS = ((BY_LOW, BY_HIGH), (BY_HIGH, BY_LOW))
"""Both orders in which the two links of a node pair can come up.

Links are named after the node that dialled. Real link ids are local to each end; these tests use the same at both.
"""


class Endpoint:
    """One node of a pair: its `Dialer` and the links that it has not closed."""

    def __init__(self, me: NodeId, peer: NodeId) -> None:
        self.dialer = Dialer(Config("me", "me:1"), me, Random(1))
        self._me, self._peer = me, peer
        self.open: set[LinkId] = set()

    def up(
        self, link: LinkId, at_s: float = 0.0, run: int = 1, dialler: NodeId | None = None, wall_ms: int = 0
    ) -> Turn:
        turn = Turn(Instant(at_s, 0), CommitNumber(1))
        dialler = dialler or (LOW if link == BY_LOW else HIGH)
        self.open.add(link)
        established = EstablishedLink(
            self._peer, PROTOCOL_MAX, (1, PROTOCOL_MAX), run, 0, False, (wall_ms, b"")
        )
        self.dialer.on_link_up(turn, link, established, "there:1" if dialler == self._me else None)
        self.open -= {effect.link for effect in turn.effects if isinstance(effect, Disconnect)}
        return turn


@pytest.mark.parametrize("at_low", ORDERS)
@pytest.mark.parametrize("at_high", ORDERS)
def test_simultaneous_dials_leave_the_link_of_the_lower_id(
    at_low: tuple[LinkId, ...], at_high: tuple[LinkId, ...]
) -> None:
    """Both ends keep the link dialled by the lower node id, in whichever order the two links come up."""
    low, high = Endpoint(LOW, HIGH), Endpoint(HIGH, LOW)
    for link in at_low:
        low.up(link)
    for link in at_high:
        high.up(link)
    assert low.open == high.open == {BY_LOW}
    assert low.dialer.links() == high.dialer.links() == [BY_LOW]


def test_losing_link_is_closed_as_duplicate() -> None:
    """A redundant link is closed with `DUPLICATE`, so that the peer does not mistake the close for a crash."""
    low = Endpoint(LOW, HIGH)
    low.up(BY_HIGH)
    (disconnect,) = low.up(BY_LOW).effects
    assert isinstance(disconnect, Disconnect)
    assert (disconnect.link, disconnect.reason) == (BY_HIGH, CloseReason.DUPLICATE)


@pytest.mark.parametrize("dialler", [LOW, HIGH])
def test_a_second_dial_of_the_same_end_wins(dialler: NodeId) -> None:
    """A node's second link replaces its first: it would not have redialled if the first were still up."""
    for end in (Endpoint(LOW, HIGH), Endpoint(HIGH, LOW)):
        end.up(LinkId(3), dialler=dialler)
        end.up(again := LinkId(4), dialler=dialler)
        assert end.open == {again}


@pytest.mark.parametrize("dialler", [LOW, HIGH])
def test_both_ends_keep_the_newer_of_two_dials_of_the_same_end(dialler: NodeId) -> None:
    """Both ends keep the newer of two links from one node, even if they see them in different orders.

    This happens when a member is dialled at a seed address and at its own address simultaneously.
    """
    first, second = LinkId(3), LinkId(4)
    for order in ((first, second), (second, first)):
        for end in (Endpoint(LOW, HIGH), Endpoint(HIGH, LOW)):
            for link in order:
                end.up(link, dialler=dialler, wall_ms=link)
            assert end.open == {second}


def test_new_link_replaces_silent_link() -> None:
    """A new link replaces a silent one, whichever end dialled. An active link keeps its precedence."""
    low = Endpoint(LOW, HIGH)
    low.up(BY_LOW)
    low.up(BY_HIGH, at_s=1.0)
    assert low.open == {BY_LOW}
    low.up(BY_HIGH, at_s=1.3)
    assert low.open == {BY_HIGH}


def test_a_link_of_a_newer_run_wins_and_one_of_an_older_loses() -> None:
    """The link to a peer's newer run wins, because the process of the older run has exited."""
    low = Endpoint(LOW, HIGH)
    low.up(BY_LOW, run=5)
    low.up(BY_HIGH, run=6)
    assert low.open == {BY_HIGH}
    low.up(BY_LOW, run=5)
    assert low.open == {BY_HIGH}


def test_the_higher_id_leaves_the_lower_one_time_to_dial() -> None:
    """The node with the higher id delays its dial, so that a pair usually needs only one handshake."""
    for me, peer, due_s in ((LOW, HIGH, 10.0), (HIGH, LOW, 10.5)):
        dialer = Endpoint(me, peer).dialer
        dialer.ensure_link(peer, 10.0)
        assert dialer.deadline_s == due_s
        dialer.ensure_link(peer, 10.0, at_once=True)
        assert dialer.deadline_s == 10.0


def test_redial_backoff_is_capped_and_jittered() -> None:
    """Redial delays grow up to a limit, with jitter so that a restarted cluster does not dial in lockstep."""
    rig = Rig()
    rig.handle(Start(("seed:1",)))
    delays = []
    for _ in range(20):
        before_s = rig.now_s
        rig.handle(DialFailed("seed:1", None, DialOutcome.REFUSED, "test"))
        while ("seed:1", None) not in dialled(rig.wait(0.05)):
            pass
        delays.append(rig.now_s - before_s)
    assert delays[0] < 0.25
    assert max(delays) <= rig.node.components.config.redial_max_s + 0.1
    assert len({round(delay, 1) for delay in delays[8:]}) > 6


def test_a_seed_is_not_dialled_while_its_node_is_linked() -> None:
    """A seed is redialled once its link closes. So is our own address, which another node may have by then."""
    rig = Rig()
    assert dialled(rig.handle(Start(("seed:1", "me:1")))) == [("seed:1", None), ("me:1", None)]
    rig.handle(DialFailed("me:1", None, DialOutcome.SELF, "test"))
    rig.link(peer := Peer("b"), dialled="seed:1", seed=True)
    assert effects_of(rig.wait(9), Dial) == []
    assert dialled(rig.drop_link(peer)) == [("seed:1", None), ("me:1", None)]


def test_a_member_at_a_seeds_address_is_dialled_once() -> None:
    """An address of both a seed and a member is dialled once, to avoid duplicate links.

    If that dial fails, the address is dialled as a seed, to find any node that has taken it over.
    """
    rig = Rig().start("seed:1")
    rig.link(peer := Peer("b"), dialled="seed:1", seed=True)
    rig.receive(peer, peer.signed_record(address="seed:1"))
    rig.commit()

    again = Rig(disk=rig.disk, run=2)
    assert dialled(again.handle(Start())) == [("seed:1", peer.node_id)]
    again.dial_fails(peer, DialOutcome.FAULT, "seed:1")
    assert ("seed:1", None) in dialled(again.wait(again.node.components.config.redial_max_s + 0.1))


@pytest.mark.parametrize("has_left", [False, True])
def test_new_node_at_member_address_is_dialled_immediately(has_left: bool) -> None:
    """A different node at a seed's address is dialled at once, even if its predecessor was revoked.

    The reinstalled machine may be the only other member.
    """
    rig = Rig().start("seed:1")
    rig.link(peer := Peer("b"), dialled="seed:1", seed=True)
    rig.receive(peer, peer.signed_record(address="seed:1", left=has_left))
    rig.commit()

    again = Rig(disk=rig.disk, run=2).start()
    again.wait(0.01)
    found = again.dial_fails(peer, DialOutcome.UNEXPECTED_PEER, "seed:1")
    assert dialled(found + again.wait(0.01)) == [("seed:1", None)]

    signed = revocation(peer)
    again.handle(Revoke("expelled", signed.statement, signed.signature))
    again.commit()
    assert dialled(Rig(disk=rig.disk, run=3).handle(Start())) == [("seed:1", None)]


def test_departed_member_is_not_dialled_at_address_of_live_member() -> None:
    """A departed member is not dialled while a live member has its address.

    A machine that always starts with a new data directory leaves many such members behind.
    """
    rig, live, departed = Rig().start(), Peer("b"), Peer("c")
    for peer in (live, departed):
        rig.join(peer)
    rig.receive(departed, departed.signed_record(1, left=True, address=live.address))
    assert dialled(rig.drop_link(departed)) == []

    rig.receive(live, live.signed_record(1, left=True))
    assert (live.address, departed.node_id) in dialled(rig.wait(40))


def test_member_at_our_former_address_is_dialled_again() -> None:
    """After this node changes address, it dials a member listed at the old one, which may be isolated there."""
    rig, peer = Rig().start(), Peer("b")
    rig.join(peer)
    rig.receive(peer, peer.signed_record(1, left=True, address=f"{rig.name}:1"))
    assert dialled(rig.drop_link(peer) + rig.wait(40)) == []

    rig.handle(AddressChanged("new:1"))
    assert (f"{rig.name}:1", peer.node_id) in dialled(rig.wait(40))


def test_seeds_are_bounded_and_survive_a_crash() -> None:
    """Seeds are stored, so a node that is killed before its first link still finds its cluster."""
    rig = Rig()
    rig.start("seed:1")
    assert dialled(Rig(disk=rig.disk).handle(Start())) == [("seed:1", None)]
    rig.handle(Join(tuple(f"{n}:1" for n in range(SEEDS_MAX + 9))))
    assert len(rig.node.components.membership.dialer.seeds) == SEEDS_MAX


def test_join_is_dialled_and_remembered_after_many_earlier_ones() -> None:
    """A site is given its hub's address after each move, so an old seed must make room for the new one."""
    rig = Rig()
    rig.start("seed:1")
    for number in range(SEEDS_MAX + 9):
        assert (f"{number}:1", None) in dialled(rig.handle(Join((f"{number}:1",))) + rig.wait(0.01))
    restarted = dialled(Rig(disk=rig.disk).handle(Start(seeds=("seed:1",))))
    assert {("seed:1", None), (f"{SEEDS_MAX + 8}:1", None)} <= set(restarted)
    assert len(restarted) == SEEDS_MAX


def test_public_aliases_of_an_unreached_member_are_dialled_until_replaced() -> None:
    """A private alias may be another machine here. A record without aliases, as after a restart, replaces none."""
    rig, site, hub = Rig().start(), Peer("site"), Peer("hub")
    rig.join(site)
    seeds = rig.node.components.membership.dialer.seeds
    rig.receive(site, hub.signed_record(1, aliases=("203.0.113.1:1", "10.0.0.1:1")))
    assert list(seeds) == ["203.0.113.1:1"]
    rig.receive(site, hub.signed_record(2))
    assert list(seeds) == ["203.0.113.1:1"]
    rig.receive(site, hub.signed_record(3, aliases=("203.0.113.2:1",)))
    assert list(seeds) == ["203.0.113.2:1"]


def rig_with_newcomers(*newcomers: str) -> Rig:
    """Return a node that has learned of `newcomers` over its only link. It has the lowest id, so it dials."""
    rig = Rig("n")
    rig.start().join(through := Peer("p0"))
    rig.receive(through, *(Peer(name).signed_record() for name in newcomers))
    return rig


MANY = [f"p{number}" for number in range(1, 16)]


def test_many_newcomers_are_dialled_after_quiet_period() -> None:
    """Dials wait during a wave of joins, which all-to-all handshakes would slow. A few newcomers do not wait."""
    assert dialled(rig_with_newcomers("p1", "p2").wait(0.01)) == [
        ("p1:1", Peer("p1").node_id),
        ("p2:1", Peer("p2").node_id),
    ]
    rig = rig_with_newcomers(*MANY)
    assert dialled(rig.wait(GROWTH_QUIET_S - 0.01)) == []
    assert len(dialled(rig.wait(0.3))) == DIALS_MAX


def test_newcomers_are_dialled_despite_continuous_joins() -> None:
    """A member in a restart loop cannot postpone the dials to other new members indefinitely."""
    rig = rig_with_newcomers(*MANY)
    found = []
    for run in range(2_000, 2_020):
        rig.receive(Peer("p0"), Peer("p1", run).signed_record())
        found += dialled(rig.wait(GROWTH_QUIET_S - 0.01))
    assert len(found) == DIALS_MAX


def test_queued_dial_starts_when_another_finishes() -> None:
    """Finishing a dial starts the next throttled one, without polling."""
    rig = rig_with_newcomers(*MANY)
    first = dialled(rig.wait(0.75))
    assert len(first) == DIALS_MAX
    rig.link(Peer(first[0][0].partition(":")[0]), first[0][0])
    assert len(dialled(rig.wait(0.001))) == 1
