"""Counters after an absence during which tombstones were purged."""

import json
import os

import pytest

from peernode.client import PeernodeError

from ...soak.store_growth import tombstone_gc_prefix
from ...waiting import wait_until
from ..harness.daemons import Daemon, Daemons, cut

pytestmark = pytest.mark.long


LOSES_BATCHES = (
    "from peernode.protocol.replica.replica import Replica; Replica.merge_batch = lambda *_: False"
)
"""After a short partition, TCP or gossip could still deliver a tombstone that its author has purged."""


def start_pair(daemons: Daemons) -> list[Daemon]:
    for name in "ab":
        daemons(name).faults.write_text("{}")
        seed = ("--seed", daemons.all[0].address) if name == "b" else ()
        daemons.all[-1].start(*seed, prefix=tombstone_gc_prefix(0, 4.0, LOSES_BATCHES))
    daemons.await_links()
    return daemons.all


def separate(a: Daemon, b: Daemon) -> None:
    cut(a, b)
    cut(b, a)
    wait_until(lambda: a.state_of("b") != "alive", 60, "the link to be given up")


def test_a_counter_has_no_wrong_sum_after_a_broken_sync(daemons: Daemons) -> None:
    """The row that cancels an increment arrives, and the manifest that removes the counter's base does not."""
    a, b = start_pair(daemons)
    with a.connect() as node, b.connect() as returning:
        returning.put("hits", "100")
        returning.incr("hits", 5)
        returning.incr("idle")
        wait_until(lambda: node.get("idle"))
        separate(a, b)
        node.delete("hits")
        wait_until(lambda: node.status()["markers"] == 0, 60, "the purge")
        node.put_many((f"backlog/{number}", os.urandom(40_000)) for number in range(600))
        cut(a)
        b.faults.write_text(json.dumps({"late_ms": {a.address: 300}}))
        returning.call("faults.reload")
        wait_until(lambda: returning.get("backlog/10"), 60, "a part of the backlog")
        cut(b, a)
        a.kill()
        for operation in (returning.get, returning.incr):
            with pytest.raises(PeernodeError, match="has arrived only in part") as raised:
                operation("hits")
            assert raised.value.code == "unavailable"
        assert returning.incr("idle") == 2
        returning.put("hits", "7")
        assert returning.incr("hits") == 8


def test_a_new_counter_keeps_its_ttl_when_an_earlier_number_returns(daemons: Daemons) -> None:
    """The number was set behind a partition, before a delete whose tombstone is purged."""
    a, b = start_pair(daemons)
    with a.connect() as node, b.connect() as away:
        away.put("limit", "1", acks=1)
        separate(a, b)
        away.put("limit", "40")
        node.delete("limit")
        wait_until(lambda: node.status()["markers"] == 0, 60, "the purge")
        node.incr("limit", ttl=3600)
        cut(a)
        cut(b)
        wait_until(lambda: node.get("limit").value == away.get("limit").value == b"41", 60, "the sync")
        assert all(it.get("limit").expires_in_ms for it in (node, away))
