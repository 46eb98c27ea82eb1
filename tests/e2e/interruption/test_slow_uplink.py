"""A site behind NAT uploads a backlog over a link on which one chunk takes several times the sync timeout."""

import os
from pathlib import Path

import pytest

from ...waiting import wait_until
from ..harness.nat import PUBLIC, internet_in

pytestmark = pytest.mark.long

BACKLOG = 1000


def test_a_slow_upload_advances_and_holds_up_nothing(tmp_path: Path) -> None:
    """No chunk is requested twice. The hub's tokens work elsewhere, it admits a member, and it grants a lock."""
    with internet_in(tmp_path) as net:
        net.start("hub", "a", "b")
        net["a"].terminate()
        net.hosts["a"].run(f"ip route add unreachable {PUBLIC}.0/24")
        net.respawn("a")
        net["a"].await_ready()
        with net["a"].connect() as site:
            site.put_many((f"backlog/{number}", os.urandom(2000)) for number in range(BACKLOG))
        net["a"].terminate()
        net.hosts["a"].run(f"ip route delete unreachable {PUBLIC}.0/24")
        net.hosts["a"].run("tc qdisc add dev eth0 root tbf rate 160kbit burst 8kb latency 400ms")
        net.respawn("a")
        with net["hub"].connect() as hub, net["b"].connect() as other:
            wait_until(lambda: hub.get("backlog/0"), 60, "the first chunk")
            assert other.get("backlog/0", after=hub.token())
            assert hub.get("backlog/0", after=other.token())
            ticket = net.command("--socket", str(net["hub"].directory / "sock"), "invite").split()[-1]
            joiner = net.daemons("c")
            joiner.launch("--ticket", ticket, listen=None, prefix=net.add_site_machine("c").prefix)
            joiner.await_ready()
            net.command("--socket", str(net["hub"].directory / "sock"), "lock", "first", "--", "true")
            wait_until(lambda: hub.get("backlog/200"), 60, "the second chunk")
            assert hub.get(f"backlog/{BACKLOG - 1}") is None
        assert "sync.gave_up" not in net["hub"].log.read_text()
