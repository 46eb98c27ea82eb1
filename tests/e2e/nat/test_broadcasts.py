"""What an offline site broadcasts reaches the other sites, although it never gets a link to them."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from ...waiting import DEADLINE_S, wait_until
from ..bridges.running import pause_for
from ..harness.nat import Internet

IDLE_BYTES_PER_S = 1000
"""An idle site on a LAN sends and receives less than this."""


@contextmanager
def offline(net: Internet, site: str) -> Iterator[None]:
    """Drop a site's packets during the block, which begins when the site has given up its links."""
    chain = "add chain inet outage drops { type filter hook prerouting priority 0; policy drop; }"
    net.routers[site].run(f"nft 'add table inet outage; {chain}'")
    command = [*net.hosts[site].prefix, "ss", "-Htn", "state", "established"]
    wait_until(lambda: not subprocess.check_output(command))
    yield
    net.routers[site].run("nft delete table inet outage")


def is_idle(net: Internet, site: str) -> bool:
    def total() -> int:
        table = subprocess.check_output([*net.hosts[site].prefix, "grep", "eth0:", "/proc/net/dev"]).split()
        return int(table[1]) + int(table[9])

    before = total()
    pause_for(4)
    return total() - before < 4 * IDLE_BYTES_PER_S


@pytest.mark.long
@pytest.mark.parametrize(("away", "restarts_hub"), [("a", False), ("a", True), ("b", True)])
def test_broadcasts_outlast_an_outage(net: Internet, away: str, restarts_hub: bool) -> None:
    """Events, an invalidation, a revocation and a `forget` on `a` reach `b`, and the links become idle again.

    The site `away` is offline meanwhile.
    """
    for name in ("hub", "a", "b", "stolen", "gone"):
        net.spawn(name)
    net.await_alive()
    for name in ("stolen", "gone"):
        net[name].terminate()
        net.await_states("a", {name: "left"})
    with net["a"].connect() as a, net["b"].connect() as b, b.subscribe("news") as events:
        with offline(net, away):
            b.cache_put("price", "stale")
            for number in range(5):
                a.publish("news", str(number))
            a.cache_invalidate("price")
            revoked = net.daemons.command(
                "revoke", "stolen", "--node", "a", "--key", str(net.home / "cluster.key")
            )
            assert "is stored and keeps spreading" in revoked.stderr
            net.command("forget", "gone", "--node", "a")
            if restarts_hub:
                net["hub"].kill()
                net.respawn("hub")
                net["hub"].await_serving()
        assert [events.hear(DEADLINE_S).data for _ in range(5)] == [b"%d" % it for it in range(5)]
        wait_until(lambda: b.cache_get("price") is None)
        wait_until(lambda: net["b"].state_of("gone") is None)
        wait_until(lambda: any("revoked" in it["why"] for it in b.members() if it["name"] == "stolen"))
    wait_until(lambda: is_idle(net, "b"))
