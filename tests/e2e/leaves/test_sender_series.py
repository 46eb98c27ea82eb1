"""A sender on a leaf reuses its keys across restarts while one of two hubs is away."""

import pytest

from peernode.bridges.sql_keep.shared.sent_store import SentStore

from .fleets import Fleet, database, fleet  # noqa: F401 (a fixture)
from .sales import SCHEMA, sell

pytestmark = pytest.mark.long


def test_restarts_share_their_ids_while_a_hub_is_away(fleet: Fleet) -> None:  # noqa: F811
    """Each process sells until it has left its own id. Those of the term are not safe meanwhile."""
    other = fleet.daemons("other").start("--seed", fleet.hub.address)
    fleet.daemons.await_links()
    leaf = fleet.leaf("shop", "write till", till="lww")
    other.kill()
    with leaf.connect() as node:
        fleet.wait_for(
            lambda: (
                [(it["state"], it["compared"]) for it in node.sync_status()["peers"]] == [("alive", False)]
            )
        )
    till, copy = database(fleet.directory / "till.db", SCHEMA), fleet.directory / "copy.db"
    sender, prefixes = fleet.start("shop", "sql", "keep", till, "-k", "till", "--send-only"), []
    fleet.start("hub", "sql", "keep", copy, "-k", "till", "--receive-only")
    with fleet.hub.connect() as node:
        store = SentStore(node, "till")
        for _ in range(2):
            sell(fleet, till, copy, 1)
            fleet.wait_for(lambda: sell(fleet, till, copy, 1) or b"-" in store.editions()[0].id)
            prefixes.append(store.editions()[0].id.partition(b"-")[0])
            assert sender.stop() == 0
            sender.start()
    assert prefixes[0] == prefixes[1] != b"t0"
