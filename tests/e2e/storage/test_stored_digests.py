"""A daemon knows its digests and counts as soon as it has started, and still finds rows that the disk has lost."""

from ...waiting import wait_until
from ..harness.daemons import Daemons
from ..harness.patched_daemon import patched
from ..replication.edited_databases import edit

STALLED_SCRUB = """
from peernode.protocol.gc import digest_scrub
from peernode.protocol.replica import digests
digest_scrub.SCRUB_FULL_PACE_ENTRIES_MAX, digest_scrub.SCRUB_PAUSE_S, digests.SCRUB_ROWS_MAX = 0, 1e9, 40
"""
"""Treats every store as large, and pauses its scrub after the first step until something suggests damage."""


def test_counts_are_known_after_a_kill_and_a_loss_is_still_found(daemons: Daemons) -> None:
    """After `kill -9`, the first status has all counts without a scrub. Missing rows speed up the scrub."""
    a = daemons("a").start()
    with a.connect() as node:
        node.call_many(("kv.put", {"key": b"%d" % key, "value": b"v"}) for key in range(100))
        node.delete("7")
        digest = node.status()["digest"]
    a.kill()
    with a.start(prefix=patched(STALLED_SCRUB)).connect() as node:
        status = node.status()
        assert (status["keys"], status["markers"], status["digest"]) == (99, 1, digest)
    a.kill()
    edit(a.directory / "store.sqlite", "DELETE FROM entry WHERE CAST(key AS TEXT) IN ('98', '99')")
    with a.start(prefix=patched(STALLED_SCRUB)).connect() as node:
        wait_until(lambda: "2 keys are gone from the disk" in str(node.health()))
