"""Raises the deadlines of failure detection, for tests that expect exact changes of a member's state."""

from ..harness.patched_daemon import patched

IGNORES_STALLS = patched("""
from functools import partial
from peernode.daemon import serve
serve.Config = partial(serve.Config, stalled_s=50.0, silence_s=50.0, probe_acknowledged_s=50.0)
""")
"""A prefix for a daemon to which a stalled peer stays alive. It still notices a broken link or a closed port."""
