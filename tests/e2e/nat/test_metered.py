"""What a metered site pays for the failures of other members, and how soon it is back."""

import os
import re
import signal
import subprocess

import pytest

from ...waiting import wait_until
from ..harness.nat import Internet
from ..harness.patched_daemon import patched


def start_site(net: Internet, prefix: tuple[str, ...] = ()) -> None:
    net.start("hub").spawn("a", "--network", "metered", "--log-level", "debug", prefix=prefix)
    net.await_alive()


@pytest.mark.long
@pytest.mark.parametrize("stop", ["kill", "terminate"])
def test_site_returns_to_its_restarted_hub(net: Internet, stop: str) -> None:
    """The hub cannot dial the site, so the site must not treat it as a dead member that will call back."""
    start_site(net)
    getattr(net["hub"], stop)()
    net.await_states("a", {"hub": "dead" if stop == "kill" else "left"})
    wait_until(lambda: net["a"].log.read_text().count("outcome=refused") > 3)
    net.respawn("hub")
    net.await_alive()


@pytest.mark.long
def test_paused_hub_gets_keepalives_at_the_pace_of_pings(net: Internet) -> None:
    """The connection that waits for a paused member would cost 9 MB a day with a TCP keepalive every second."""
    start_site(net, prefix=patched("from peernode.runtime import outbound\noutbound.HANDSHAKE_S = 2.0"))
    os.kill(net["hub"].pid, signal.SIGSTOP)
    net["a"].kill()
    net.respawn("a")

    def keepalive_timers() -> list[str]:
        sockets = subprocess.check_output([*net.hosts["a"].prefix, "ss", "-tno"], text=True)
        return re.findall(r"keepalive,(\w+)", sockets)

    wait_until(lambda: any(re.fullmatch(r"\d\dsec", it) for it in keepalive_timers()))
    os.kill(net["hub"].pid, signal.SIGCONT)
    net.await_alive()
