"""Expired values are removed from disk and no longer replicated."""

from pathlib import Path

from ...waiting import wait_until
from ..harness.daemons import daemons_in

KEYS, VALUE = 300, b"It was here once. " * 600


def test_expired_values_are_removed_from_disk(tmp_path: Path) -> None:
    """Expiry frees database pages on every node, and a new member receives only tombstones."""
    with daemons_in(tmp_path) as daemons:
        a = daemons("a").start()
        b = daemons("b").start("--seed", a.address)
        with a.connect() as one, b.connect() as other:
            items = {f"k{number}": VALUE for number in range(KEYS)}
            one.put_many(items, ttl=3600, acks=1)
            assert min(node.status()["used_bytes"] for node in (one, other)) > KEYS * len(VALUE)
            one.put_many(items, ttl=1, acks=1)
            one.put("stays", VALUE, acks=1)
            for node in (one, other):
                wait_until(lambda: node.status()["used_bytes"] < KEYS * len(VALUE) / 2)  # noqa: B023
            # The batches expire one after another, so the last one can still be live.
            wait_until(lambda: [item.key for item in other.scan()] == [b"stays"])
            c = daemons("c").start("--seed", a.address)
            with c.connect() as joiner:
                wait_until(lambda: joiner.get_many(["stays"]) and joiner.sync_status()["in_sync"])
                assert joiner.status()["received_bytes"] < KEYS * len(VALUE) / 4
                wait_until(lambda: joiner.status()["digest"] == one.status()["digest"])
