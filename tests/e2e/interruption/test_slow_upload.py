"""A site uploads a backlog over a slow link, while another one returns with a single write."""

import json
import os

import pytest

from ...waiting import wait_until
from ..harness.daemons import Daemons, cut

pytestmark = pytest.mark.long

BACKLOG = 100


def test_a_slow_site_does_not_hold_up_a_fast_one(daemons: Daemons) -> None:
    """The hub gets a chunk a second from the slow site. It acknowledges the fast site's writes meanwhile."""
    hub, slow, fast = daemons.start(("hub", "slow", "fast"), may_be_cut=True)
    for daemon, *others in ((hub, slow, fast), (slow, hub, fast), (fast, hub, slow)):
        cut(daemon, *others)
    wait_until(lambda: "alive" not in (hub.state_of("slow"), hub.state_of("fast")), 60, "the outage")
    with hub.connect() as center, slow.connect() as uploader, fast.connect() as writer:
        uploader.put_many((f"backlog/{number}", os.urandom(50_000)) for number in range(BACKLOG))
        writer.put("missed", "v")

        def connect(site, *cut_off) -> None:
            faults = {"late_ms": {slow.address: 1000}, "deaf_to": [it.address for it in cut_off]}
            hub.faults.write_text(json.dumps(faults))
            center.call("faults.reload")
            site.terminate()  # it dials at once after a start, and repeats no gossip
            cut(site, slow if site is fast else fast)
            site.start()

        connect(slow, fast)
        wait_until(lambda: center.get("backlog/0"), 60, "the first chunk")
        connect(fast)
        wait_until(lambda: center.get("missed"), 60, "the write of the fast site")
        with fast.connect() as returned:
            returned.put("fresh", "v", acks=1)
        assert center.get(f"backlog/{BACKLOG - 1}") is None
        wait_until(lambda: center.get(f"backlog/{BACKLOG - 1}"), 60, "the rest of the backlog")
