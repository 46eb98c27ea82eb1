"""A hub reports its absent sites, although it has no majority to declare them dead."""

import pytest

from ...waiting import wait_until
from ..harness.nat import Internet
from ..membership.absences import away
from .outages import outage

pytestmark = pytest.mark.long


def test_two_of_three_shops_are_offline(net: Internet) -> None:
    """The hub and the third shop list both, also after the hub was killed, and each of the two lists only itself."""
    net.start("hub", "a", "b", "c")
    with outage(net.routers["a"]), outage(net.routers["b"]):
        for observer in ("hub", "c"):
            wait_until(lambda it=observer: set(away(net[it], 12_000)) == {"a", "b"}, what="both absences")
        assert set(away(net["a"], 3000)) == {"a"}
        net["hub"].kill()
        net.respawn("hub")
        assert set(away(net["hub"].await_ready(), 1)) == {"a", "b"}
    net.await_alive()
    wait_until(lambda: not any(map(away, net.nodes.values())), what="all returns")
