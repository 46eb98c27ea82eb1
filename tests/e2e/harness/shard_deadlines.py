"""Raises the deadlines of sharding in a daemon, so that a stalled process does not look like a lost replica."""

from .patched_daemon import patched

LONGER_DEADLINES = """
from functools import partial
from peernode.protocol import limits
limits.FORWARD_WAIT_S = 5.0
from peernode.daemon import serve
serve.Config = partial(serve.Config, silence_s=5.0)
"""
"""Code that must run before other patches import the daemon. Outage tests wait these times out."""

TOLERATES_STALLS = patched(LONGER_DEADLINES)
