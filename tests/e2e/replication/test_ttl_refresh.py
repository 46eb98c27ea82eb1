"""TTL refreshes (`touch`) between real daemons."""

from collections.abc import Iterator

import pytest

from peernode.client.errors import PeernodeError

from ...waiting import wait_until
from ..harness.daemons import Daemons
from ..harness.ordering import await_later_time


@pytest.fixture
def pair(daemons: Daemons) -> Iterator[Daemons]:
    a = daemons("a").start()
    daemons("b").start("--seed", a.address)
    yield daemons


def test_touch_on_any_node_changes_only_the_expiry(pair: Daemons) -> None:
    """A refresh on any node keeps the value. The last refresh wins, even if it shortens the TTL."""
    a, b = pair.all
    with a.connect() as on_a, b.connect() as on_b:
        on_a.put("session", "of bob", ttl=60)
        written = on_a.get("session")
        wait_until(lambda: on_b.get("session"))
        assert on_b.touch("session", 3600)
        wait_until(lambda: on_a.get("session").expires_in_ms > 3_000_000)
        refreshed = on_a.get("session")
        assert (refreshed.value, refreshed.modified_ms) == (written.value, written.modified_ms)
        assert on_a.touch("session", 0.2)
        # Each node expires the key by its own clock.
        wait_until(lambda: on_b.get("session") is None and on_a.get("session") is None)
        assert not on_a.touch("session", 10)


def test_touch_does_not_undo_concurrent_delete_or_write(pair: Daemons) -> None:
    """A later TTL refresh on a node that missed a delete or overwrite does not restore the old value."""
    a, b = pair.all
    with a.connect() as on_a, b.connect() as on_b:
        for key in ("deleted", "rewritten"):
            on_a.put(key, "old", ttl=3600)
        wait_until(lambda: on_b.get("rewritten"))
        b.terminate()
        on_a.delete("deleted")
        on_a.put("rewritten", "new")
        a.terminate()
        b.start()
        assert on_b.touch("deleted", 7200) and on_b.touch("rewritten", 7200)
        a.start()
        for node in (on_a, on_b):
            wait_until(lambda n=node: n.get("deleted") is None and n.get("rewritten").value == b"new")


def test_touch_rejects_ephemeral_key(pair: Daemons) -> None:
    """Refreshing the TTL of an ephemeral key fails, and leaves the key unchanged."""
    with pair.all[0].connect() as node:
        node.put("service", "here", while_alive=True)
        with pytest.raises(PeernodeError, match="has no TTL"):
            node.touch("service", 60)
        assert node.get("service").value == b"here"


def test_touching_a_counter_loses_no_increments(pair: Daemons) -> None:
    """When two nodes both increment a counter and set its TTL, the sum and the TTL are kept."""
    a, b = pair.all
    with a.connect() as on_a, b.connect() as on_b:
        for node in (on_a, on_b):
            node.incr("hits")
            assert node.touch("hits", 3600)
        for node in (on_a, on_b):
            node.incr("hits", 10)
        for node, other in ((on_a, on_b), (on_b, on_a)):
            wait_until(lambda n=node: n.get("hits").value == b"22", what="all that was counted")
            await_later_time(node, than=other)  # the expiry may have been set by the other node's clock
            assert 3_500_000 < node.get("hits").expires_in_ms <= 3_600_000
