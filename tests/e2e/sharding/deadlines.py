"""Raises the deadlines of a daemon, so that an overloaded machine does not look like a partition."""

from ..harness.patched_daemon import patched

LONG_DEADLINES = """
from functools import partial
from peernode.protocol import limits
limits.FORWARD_WAIT_S = limits.PRIMARY_STALL_S = 50.0

from peernode.daemon import serve
deadlines = ("silence_s", "stalled_refute_s", "silent_link_close_s", "first_sync_s", "shard_takeover_s")
serve.Config = partial(serve.Config, shard_alone_s=0.2, **dict.fromkeys(deadlines, 50.0))

from peernode.protocol.features.sharding.placement import creation
creation.READY_WAIT_S = 30.0

from peernode.protocol.features.sharding.forwarding.router import ShardRequestRouter
def expire(self, turn, lane, wait_s, original=ShardRequestRouter._expire):
    holders = self._map.holders(lane.shard)
    is_outage = holders and self._map.reachable.isdisjoint(holders)
    original(self, turn, lane, 1.0 if is_outage else wait_s)
ShardRequestRouter._expire = expire
"""
"""Code that imports the daemon, so patches of other limits must precede it.

A stalled member stays reachable. Only a killed one causes an outage, and requests then fail without the long wait.
"""

PATIENT = patched(LONG_DEADLINES)
