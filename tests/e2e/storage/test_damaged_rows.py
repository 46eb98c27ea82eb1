"""Damage to one member's rows costs no intact copy, on real daemons."""

from contextlib import suppress

import pytest

from peernode.client import Client, PeernodeError

from ...soak.store_growth import tombstone_gc_prefix
from ...waiting import wait_until
from ..harness.daemons import Daemons
from ..harness.ordering import await_first_syncs
from ..replication.edited_databases import edit

pytestmark = pytest.mark.long

PURGES_SOON = tombstone_gc_prefix(0, 2.0)
DAMAGES = {"value": "value = x'00'", "writer": "value = x'00', origin = 0, seq = 0, hlc = 0"}


def read(node: Client) -> bytes | str | None:
    with suppress(PeernodeError):
        item = node.get("key")
        return item and item.value
    return "error"


@pytest.mark.parametrize("damage", DAMAGES)
def test_an_older_write_does_not_replace_a_damaged_row(daemons: Daemons, damage: str) -> None:
    """The only member with an intact row misses a purge. The older write's author goes on replicating meanwhile."""
    a = daemons("a").start(prefix=PURGES_SOON)
    b, c = (daemons(name).start("--seed", a.address, prefix=PURGES_SOON) for name in "bc")
    await_first_syncs(a, b, c)
    a.terminate()
    b.terminate()
    with c.connect() as node:
        node.put("key", "old")
    c.terminate()
    b.start("--seed", a.start(prefix=PURGES_SOON).address, prefix=PURGES_SOON)
    with a.connect() as node:
        node.put("key", "new", acks=1)
    a.terminate()
    b.terminate()
    edit(b.directory / "store.sqlite", f"UPDATE entry SET {DAMAGES[damage]} WHERE key = CAST('key' AS BLOB)")

    c.start("--seed", b.start(prefix=PURGES_SOON).address, prefix=PURGES_SOON)
    with b.connect() as damaged, c.connect() as writer:
        writer.put(
            "passing", "value", acks=1
        )  # which the damaged member acknowledges only if its head advances
        shown = read(damaged)
        writer.delete("passing")
        for node in (damaged, writer):
            wait_until(
                lambda node=node: not node.get("passing") and node.status()["markers"] == 0, what="the purge"
            )
        with a.start("--seed", b.address, prefix=PURGES_SOON).connect() as intact:
            wait_until(lambda: read(intact) == read(damaged) == read(writer), 120, "the repair")
            assert read(intact) == b"new"
    assert (
        shown == "error" or damage == "writer"
    )  # without its writer, the row looks like one that all have seen
